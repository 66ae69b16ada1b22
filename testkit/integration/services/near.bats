# Services with the scheduler `near`. Hosts 1 and 2 share a site, and hosts 3 and 4 are 100 ms away.

# bats file_tags=nightly, also:kernel-suites

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load ../lib/services
load ../lib/remedies

setup() {
    export HOSTS
    routed_hosts 4
}

# Forms the cluster, with a container of the service `web` on each host but the first: sites [OPTION...]
sites() {
    local host
    testkit hosts fault add "$HOSTS" hosts=3,4 delay=50ms jitter=10ms
    init_cluster on 1 "$@"
    for host in 2 3 4; do join $host; done
    on 1 networkdb network create app --subnet 10.50.0.0/24
    VIP=$(on 1 networkdb service create --network app -p 8080:80 --scheduler near web)
    container 1 app client
    for host in 2 3 4; do replica $host app web w$host; done
    eventually is_listed web 3/3 on 1
}

# Succeeds if host 1 uses exactly some containers, for the VIP and for the port: uses NAMES
uses() {
    on 1 networkdb service inspect web | awk '/used by this host/ { print $2 }' | sort | diff - <(tr , '\n' <<<"$1") &&
        served_by "$1" "$VIP" 80 inside client && served_by "$1" "${ADDRESS[1]}" 8080 on 1
}

# Succeeds if the name of all containers begins with one in each of ten answers: is_first NAME
is_first() {
    local own
    own=$(inside "$1" ip -4 -br address | grep -o '10\.50\.0\.[0-9]*')
    diff <(echo "3 $own") <(inside client python3 -c '
import socket, struct
for number in range(10):
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(2)
        query = struct.pack("!6H", number, 256, 1, 0, 0, 0) + b"\5tasks\3web\0\0\1\0\1"
        client.sendto(query, ("127.0.0.11", 53))
        reply = client.recv(512)
        print(reply[7], socket.inet_ntoa(reply[len(query) + 12:][:4]))' | sort -u)
}

# Waits until host 1 uses some containers, and fails if it has sent requests to a dead one for more than 10 s: moves_to NAMES
moves_to() {
    local began=$SECONDS
    eventually prints_no 'w2 .*used' on 1 networkdb service inspect web
    echo "# moved after $((SECONDS - began)) s" >&3
    ((SECONDS - began <= 10))
    eventually uses "$1"
}

follows_the_nearest() {
    sites "$@"
    eventually uses w2
    eventually is_first w2
    start_load 8080 "${ADDRESS[1]}" "${ADDRESS[2]}"
    sleep 15
    no_request_failed
    prints_no 'w[34]' cat "$BATS_TEST_TMPDIR/load"

    inside client python3 "$CLIENTS" hold "$BATS_TEST_TMPDIR/go" "$VIP" 80 >"$BATS_TEST_TMPDIR/held" 3>&- &
    eventually grep open "$BATS_TEST_TMPDIR/held"
    replica 1 app web w1
    eventually uses w1
    touch "$BATS_TEST_TMPDIR/go"
    eventually grep '^w2' "$BATS_TEST_TMPDIR/held"
    on 1 networkdb detach --network app w1
    eventually uses w2

    on_switch 'ip link set p2 nomaster'
    moves_to w3,w4
    on_switch 'ip link set p2 master br0'
    eventually uses w2
    kill_in "$HOSTS-w2" TERM
    moves_to w3,w4
    inside w2 python3 "$CLIENTS" serve w2 >/dev/null 2>&1 3>&- &
    eventually uses w2
}

@test "requests stay at their site, leave it while its containers are dead, and return" {
    follows_the_nearest
}

@test "the same holds for the fast path" {
    follows_the_nearest --fast-path
}

@test "no request leaves the site while its agents restart, or after a reload of the firewall" {
    sites
    eventually uses w2
    start_load 8080 "${ADDRESS[1]}" "${ADDRESS[2]}"
    for host in 1 2; do
        on $host networkdb down
        sleep 5
        on $host networkdb up
        sleep 5
        eventually uses w2
    done
    no_request_failed
    prints_no 'w[34]' cat "$BATS_TEST_TMPDIR/load"
    on 1 nft flush ruleset
    eventually uses w2
}

@test "inspect says why it marks no container while the data path hangs" {
    local programs=$BATS_TEST_TMPDIR/programs
    mkdir "$programs"
    on 1 sh -ec "mount --bind $programs /usr/local/sbin; networkdb init"
    on 1 networkdb network create app
    on 1 networkdb service create --network app --scheduler near web
    replica 1 app web w1
    eventually on 1 sh -c 'networkdb service inspect web | grep "used by this host"'
    printf '#!/bin/sh\nexec /bin/sleep 60\n' | install /dev/stdin "$programs/nft"
    on 1 networkdb service create --network app other
    eventually on 1 sh -c 'networkdb service inspect web | grep "warning: .* its data path has not answered"'
    rm "$programs/nft"
    eventually on 1 sh -c 'networkdb service inspect web | grep "used by this host"'
}

@test "the scheduler survives export and apply, and an update ends it" {
    sites
    on 1 networkdb export >"$BATS_TEST_TMPDIR/file"
    grep '"scheduler": "near"' "$BATS_TEST_TMPDIR/file"
    on 1 networkdb service update --alias-add www web
    eventually uses w2
    on 1 networkdb service update --scheduler rr web
    eventually served_by w2,w3,w4 "$VIP" 80 inside client
    on 1 networkdb apply "$BATS_TEST_TMPDIR/file"
    eventually uses w2
}
