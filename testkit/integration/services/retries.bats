# A connection that a replica refuses gets a second attempt. A result such as `a/2` names the server that has answered, and counts the SYNs.
#
# The replicas keep port 80 open, so they stay ready for the VIP when they close port 81.

# bats file_tags=nightly

# The fast path selects a replica without the balancer. One case turns it on.
unset TESTKIT_FAST_PATH

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load ../lib/engine
load ../lib/remedies
load ../lib/services
load ../security/access

RETRIES=$BATS_TEST_DIRNAME/retries.py
VIP=10.50.0.200
# The replicas a and b have answered each connection, at its first or second SYN.
A_OR_B='[ab]/[12]( [ab]/[12])*'

# Attaches a server to the service `web`: server HOST NAME [FLAG...]
server() {
    container "$1" edge "$2" --service web "${@:3}"
    inside "$2" python3 "$RETRIES" serve "$2" 80 81 3>&- &
}

# Starts the service with a replica on each of three hosts, and a client on the first: web [FLAG...]
web() {
    on 1 networkdb service create --network edge --vip $VIP -p 8080:80 "$@" web
    server 1 a --identity shop/web
    server 2 b --identity shop/web
    server 3 c --identity shop/web
    container 1 edge client --ip 10.50.0.100 --identity shop/client
    eventually is_listed web 3/3 on 1
}

# Closes port 81 of some replicas: close_port NAME...
close_port() {
    local name
    for name; do
        kill_in "$HOSTS-$name" USR1
        eventually prints_no ':81 ' inside "$name" ss -ltn
    done
}

# Makes a replica refuse the clients from outside, but not its health checks: refuse_clients NAME
refuse_clients() {
    inside "$1" nft -f - <<END
table inet test {
    chain input {
        type filter hook input priority 0
        ip saddr 10.77.0.0/24 tcp dport 80 reject with tcp reset
        ip6 saddr fd77::/64 tcp dport 80 reject with tcp reset
    }
}
END
}

from_client() { inside client python3 "$RETRIES" "$@"; }
from_outside() { ip netns exec "tk-$HOSTS-sw" python3 "$RETRIES" "$@"; }

# Succeeds if the sorted results of some connections match a pattern: meets PATTERN from_client|from_outside COUNT ADDRESS PORT [RATE]
meets() {
    local results
    results=$("$2" ask "${@:3}") || return
    echo "$results"
    [[ $results =~ ^$1$ ]]
}

has_ipvs() {
    on 1 curl -s --unix-socket "$AGENT_SOCKET" "localhost/v1/services/$(network_id edge)" | grep -q '"balancer": *"ipvs"'
}

# Succeeds if 500 connections a second reach the replicas a and b, and some have needed another attempt. Only IPVS may need a third.
none_is_refused() {
    local again=2
    ! has_ipvs || again='[2-9]'
    meets "a/1(( a/$again)+ b/1( b/$again)*| b/1( b/$again)+)" "$1" 500 "$2" "$3" 500
}

# bats test_tags=push,kernel
@test "a connection that one replica refuses reaches another, through the VIP and a published port" {
    edge 3
    web
    eventually meets 'a/1 b/1 c/1' from_client 6 $VIP 81
    for address in 10.77.0.2 10.77.0.4 fd77::2; do
        eventually meets 'a/1 b/1 c/1' from_outside 6 "$address" 8080
    done
    close_port c
    refuse_clients c
    none_is_refused from_client $VIP 81
    for address in 10.77.0.2 10.77.0.4 fd77::2; do
        none_is_refused from_outside "$address" 8080
    done
    # IPVS forgets the first attempt after 10 s.
    from_client hold 12 $VIP 81
}

@test "a port that all replicas have closed is refused after one more SYN" {
    edge 3
    web
    eventually meets 'a/1 b/1 c/1' from_client 6 $VIP 81
    meets ECONNREFUSED/2 from_client 200 $VIP 82 500
    # A NAT gives the second attempt another port.
    inside client nft 'add table ip test; add chain ip test out { type nat hook postrouting priority 100; }; add rule ip test out tcp dport 82 masquerade fully-random'
    meets ECONNREFUSED/2 from_client 20 $VIP 82
    [ "$(inside client python3 "$CLIENTS" ask 3 udp any $VIP 82)" = ConnectionRefusedError ]
}

@test "a service with one replica, or with the scheduler sh, refuses the first SYN" {
    edge 3
    web --scheduler sh
    eventually meets '[abc]/1' from_client 6 $VIP 81
    meets ECONNREFUSED/1 from_client 6 $VIP 82
    on 1 networkdb service update --scheduler rr web
    eventually meets ECONNREFUSED/2 from_client 6 $VIP 82
    on 2 networkdb detach --network edge b
    on 3 networkdb detach --network edge c
    eventually meets a/1 from_client 6 $VIP 81
    meets ECONNREFUSED/1 from_client 6 $VIP 82
}

@test "with nftables, a far replica gets what the only near one refuses" {
    edge 3
    on 1 networkdb config set load-balancer nftables 3>&-
    web --scheduler near
    eventually meets a/1 from_client 6 $VIP 81
    close_port a
    eventually meets '[bc]/2' from_client 100 $VIP 81 500
    # Neither change alters the targets that get first attempts.
    on 2 networkdb detach --network edge b
    eventually meets c/2 from_client 6 $VIP 81
    on 3 networkdb detach --network edge c
    eventually meets ECONNREFUSED/1 from_client 6 $VIP 81
}

# bats test_tags=kernel
@test "an isolated network gives a second attempt only to the clients that it admits" {
    edge 3 --isolated
    web
    container 1 edge stranger --identity blog/web
    eventually meets 'a/1 b/1 c/1' from_client 6 $VIP 81
    close_port a
    eventually meets '[bc]/[12]( [bc]/[12])+' from_client 6 $VIP 81
    [ "$(inside stranger python3 "$CLIENTS" ask 1 tcp any $VIP 81)" = TimeoutError ]
}

@test "check and the health checks see a replica that refuses" {
    edge 3
    web
    eventually on 1 networkdb check client web:81
    # Only the connections through the VIP fail.
    inside c nft "add table ip test; add chain ip test input { type filter hook input priority 0; }; add rule ip test input ip saddr != 10.50.0.100 tcp dport 81 reject with tcp reset"
    meets "$A_OR_B" from_client 6 $VIP 81
    fails_with "reaches the containers, but not their virtual IP $VIP" on 1 networkdb check client web:81
    inside c nft flush ruleset
    close_port c
    fails_with 'c does not listen on 81' on 1 networkdb check client web:81
    on 1 networkdb service update --check tcp:81 web
    eventually is_listed web 2/3 on 1
    eventually meets 'a/1 b/1' from_client 6 $VIP 81
}

@test "a full set lets refusals pass, and altered spares are repaired" {
    edge 3
    web
    eventually meets 'a/1 b/1 c/1' from_client 6 $VIP 81
    close_port c
    in_edge 1 nft flush map inet networkdb-sources retrying-vips4
    eventually meets "$A_OR_B" from_client 6 $VIP 81
    in_edge 1 nft flush set inet networkdb-sources hidden
    seq 65536 | sed 's/$/ timeout 1h/' | xargs -d '\n' -n 512 | sed 's/h /h, /g; s/.*/add element inet networkdb-sources hidden { & }/' | in_edge 1 nft -f -
    meets 'ECONNREFUSED/1 a/1 b/1' from_client 6 $VIP 81
}

# bats test_tags=kernel
@test "an upgrade from the last release keeps the second attempt, and loses no connection" {
    released edge 3
    released web
    eventually meets 'a/1 b/1 c/1' from_client 6 $VIP 81
    close_port c
    (until [ -e "$BATS_TEST_TMPDIR/stop" ]; do from_client ask 100 $VIP 80 200 2>/dev/null; done) >"$BATS_TEST_TMPDIR/results" 3>&- &
    sender=$!
    on 1 networkdb down
    on 1 networkdb up 3>&-
    eventually meets ECONNREFUSED/2 from_client 3 $VIP 82
    eventually meets "$A_OR_B" from_client 12 $VIP 81
    touch "$BATS_TEST_TMPDIR/stop"
    wait $sender
    diff <(echo 'a/1 b/1 c/1') <(sort -u "$BATS_TEST_TMPDIR/results")
    # The spares that the last release has chosen are replaced.
    on 1 networkdb detach --network edge a
    eventually meets '(b/1 )?b/2' from_client 12 $VIP 81
}

@test "the fast path gives a connection to a VIP no second attempt" {
    export HAS_GROUPS=1
    TESTKIT_FAST_PATH=1 edge 1
    on 1 networkdb service create --network edge --vip $VIP web
    for name in a b; do server 1 $name; done
    container 1 edge client
    inside client sleep 600 3>&- &
    eventually meets 'a/1 b/1' from_client 12 $VIP 81
    close_port b
    eventually meets 'ECONNREFUSED/1 a/1' from_client 12 $VIP 81
}

@test "a container that has died leaves its service before Docker describes it" {
    local refused=$BATS_TEST_TMPDIR/refused
    : >"$refused"
    start_engine 1
    at 1 python3 "$BATS_TEST_DIRNAME/../tools/authorizer.py" /run/docker/plugins/policy.sock "$refused" >/dev/null 2>&1 3>&- &
    eventually at 1 test -S /run/docker/plugins/policy.sock
    stop_docker 1 TERM
    start_docker 1 --authorization-plugin policy
    init_cluster at 1
    at 1 networkdb network create app
    eventually at 1 docker network inspect app
    # The end of a sidecar removes no interface, so only its event shows it.
    at 1 docker run -d --name owner --network app box httpd -f
    at 1 docker run -d --name sidecar --network container:owner --label networkdb.service=web box sleep 600
    eventually is_listed web 1/1 at 1
    pid=$(at 1 docker inspect -f '{{.State.Pid}}' sidecar)
    echo 'GET .*/containers/[^/]+/json' >"$refused"
    kill -KILL "$pid"
    eventually is_listed web 0/1 at 1
    : >"$refused"
    at 1 docker start sidecar
    eventually is_listed web 1/1 at 1
    stop_engines 1
}
