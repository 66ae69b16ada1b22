# Isolated networks, with containers of `networkdb attach`. `security/isolated-networks-docker.bats` has the engines.

# bats file_tags=release, also:kernel-suites

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load ../lib/remedies
load access

# A proxy and a database on host 1, and the web servers of two projects on host 2.
projects() {
    edge 2 "$@"
    member 1 proxy 10 --identity edge/proxy
    member 1 db 11 --identity shop/db --allow web:80
    member 2 web 12 --identity shop/web --allow edge/proxy:80
    member 2 blog 13 --identity blog/web
    eventually admitted proxy web 10.50.0.12
    eventually admitted web db 10.50.0.11
}

# bats test_tags=kernel
@test "random projects reach exactly what their labels admit" {
    edge 2 --isolated
    model "${SEED:-1}" "${CHANGES:-3}" 1 2
    eventually on 1 networkdb status
}

@test "watch lists the connections and their labels, and isolation then stops them" {
    projects --isolated=watch
    admitted blog db 10.50.0.11
    admitted proxy blog 10.50.0.13
    inside blog ping -i 0.2 10.50.0.11 >"$BATS_TEST_TMPDIR/pings" 3>&- &
    grows "$BATS_TEST_TMPDIR/pings" 2
    diff - <(on 2 networkdb network refused edge | tr -s ' ') <<'END'
CLIENT SERVER PORT
edge/proxy blog/web 80/tcp
blog/web shop/db 80/tcp

These labels admit all of them. Keep only the entries that you want:
blog/web: networkdb.allow=project,edge/proxy:80
shop/db: networkdb.allow=web:80,blog/web:80
END
    on 2 networkdb network update edge --isolated
    refused blog 10.50.0.11
    gets_no_reply blog 10.50.0.11
    admitted web db 10.50.0.11
    fails_with "give blog/web the label 'networkdb.allow=project,edge/proxy:80'" on 1 networkdb check proxy blog:80
    api 2 PUT endpoints/edge/blog/access --json '{"identity": "blog/web", "allow": "project,edge/proxy:80"}'
    eventually on 1 networkdb check proxy blog:80
    prints_no edge/proxy on 1 networkdb network refused edge
    on 1 curl -s --unix-socket "$AGENT_SOCKET" localhost/metrics | grep '^networkdb_isolation_enforced{.*} 1$'

    # A file without the key leaves the network as it is.
    on 1 networkdb export -o yaml | grep -x '.*isolated: true'
    on 1 networkdb export -o yaml | grep -v isolated | on 1 networkdb apply -
    refused blog 10.50.0.11
    on 1 networkdb export -o yaml | sed 's/isolated: true/isolated: false/' | on 1 networkdb apply -
    admitted blog db 10.50.0.11
    prints_no networkdb-rules in_edge 1 nft list tables
    fails_with 'is not isolated' on 1 networkdb network refused edge
    follow 'access-label-unused' on 1
    eventually on 1 networkdb status --all
}

# bats test_tags=kernel
@test "isolation stops the open connections of a client that admits all, and the streams of a VIP" {
    edge 2
    on 1 networkdb service create --network edge --vip 10.50.0.200 feed
    container 1 edge server --ip 10.50.0.10 --identity shop/db --service feed
    container 2 edge proxy --ip 10.50.0.11 --identity edge/proxy --allow all
    container 2 edge friend --ip 10.50.0.12 --identity shop/web
    inside server python3 "$ACCESS/streams.py" serve 3>&- &
    eventually inside proxy bash -c ': </dev/tcp/10.50.0.200/5432'
    for client in proxy friend; do
        inside $client python3 "$ACCESS/streams.py" 10.50.0.10 10.50.0.200 >"$BATS_TEST_TMPDIR/$client" 3>&- &
    done
    gets() { [ "$(tail -n 1 "$BATS_TEST_TMPDIR/$1")" = "$2" ]; }
    eventually gets proxy 'high-port requests stream tcp'
    on 1 networkdb network update edge --isolated=watch
    eventually on 1 sh -c 'networkdb network refused edge | grep "^edge/proxy  *shop/db  *5432/tcp"'
    on 1 networkdb network refused edge 2>&1 | grep 'has run for .*, and lists nothing older'
    on 1 networkdb network update edge --isolated
    eventually gets proxy nothing
    grows "$BATS_TEST_TMPDIR/friend" 2
    gets friend 'high-port requests stream tcp'
    gets proxy nothing
}

@test "it stays closed without agents, after a flush, and when an address is used again" {
    projects --isolated
    on 1 networkdb down
    on 1 nft flush ruleset
    refused blog 10.50.0.11
    admitted web db 10.50.0.11
    # Host 1 still takes the address for that of shop/web.
    on 2 networkdb detach --network edge web
    member 2 thief 12 --identity blog/thief
    refused thief 10.50.0.11
    refused proxy 10.50.0.12
    on 1 networkdb up 3>&-
    refused thief 10.50.0.11
    eventually admitted blog thief 10.50.0.12

    member 2 again 14 --identity shop/web
    eventually admitted again db 10.50.0.11
    inside again ping -i 0.05 10.50.0.11 >"$BATS_TEST_TMPDIR/pings" 3>&- &
    restart_agent 1 KILL
    eventually on 1 networkdb status
    no_ping_is_lost "$BATS_TEST_TMPDIR/pings"
    # Another program empties the namespaces.
    in_edge 1 nft flush ruleset
    eventually refused proxy 10.50.0.11
    eventually admitted again db 10.50.0.11
}

@test "a container has only its own addresses, and the host needs an entry" {
    projects --isolated
    member 1 all 14 --allow all
    admitted proxy all 10.50.0.14
    # It poses as a client that the database admits, and then as the gateway.
    inside proxy sh -ec 'ip address add 10.50.0.12/24 dev eth0; ip route replace 10.50.0.11 dev eth0 src 10.50.0.12'
    refused proxy 10.50.0.11
    admitted web db 10.50.0.11
    inside proxy sh -ec 'ip address del 10.50.0.12/24 dev eth0; ip route replace 10.50.0.11 via 10.50.0.1 dev eth0'
    refused proxy 10.50.0.11
    inside proxy ip link set eth0 address 02:42:0a:32:00:0b
    gets_no_reply proxy 10.50.0.14
    admitted web db 10.50.0.11

    on 2 networkdb expose edge
    eventually receives all 10.50.0.14/80 on 2
    run -124 on 2 timeout 1.5 bash -c ': </dev/tcp/10.50.0.12/80'
    fails_with 'cannot have both' on 1 networkdb network update edge --multicast
    fails_with '"web:http" in networkdb.allow' container 1 edge wrong --allow web:http
    fails_with '"443" in networkdb.allow' container 1 edge wrong --allow web:80,443
    fails_with '"10.50.0.0/24" in networkdb.allow' container 1 edge wrong --allow 10.50.0.0/24
}

@test "a published port stays public, and a flood of refusals hides no other" {
    edge 2 --isolated
    on 1 networkdb service create --network edge --vip 10.50.0.200 --publish 8080:80 web
    member 2 web 12 --identity shop/web --allow none --service web
    member 2 scanner 13
    member 2 blog 14 --identity blog/web
    eventually receives web 10.77.0.2/8080 on 3
    eventually receives web 10.77.0.3/8080 on 3
    eventually receives web 10.77.0.2/8080 on 1
    admitted web web 10.50.0.200
    inside scanner python3 -c 'import socket
sender = socket.socket(type=socket.SOCK_DGRAM)
for port in range(1, 30000): sender.sendto(b"", ("10.50.0.12", port))'
    refused blog 10.50.0.200
    run -0 on 1 networkdb network refused edge
    grep '^blog/web  *shop/web  *80/tcp$' <<<"$output"
    [ "$(grep -c ^/scanner <<<"$output")" = 16 ]
}

# bats test_tags=kernel
@test "a range admits its ports and no others" {
    edge 2 --isolated
    member 1 server 10 --identity shop/db --allow 'web:4079-8465 *:80 web:65520-65535'
    member 2 web 11 --identity shop/web
    member 2 blog 12 --identity blog/web
    local inner='80 4079 4080 4095 4096 8191 8192 8447 8448 8463 8464 8465 65520 65535' outer='8 81 2048 4078 8466 8704 12288 65519'
    for address in 10.50.0.10 fd50::a; do
        # shellcheck disable=SC2086 # One word for each port.
        eventually answers_at "$inner" web $address $inner $outer
        # shellcheck disable=SC2086 # The same.
        answers_at 80 blog $address $inner $outer
    done
    on 1 networkdb check web server:80
    fails_with "networkdb.allow=web:4079-8465,*:80,web:65520-65535,web:81" on 1 networkdb check web server:81
    fails_with '"web 80" in networkdb.allow' container 1 edge wrong --allow 'web 80'
}

# bats test_tags=kernel
@test "no cached verdict outlasts a revocation, and full caches change no verdict" {
    edge 1 --isolated
    member 1 server 10 --allow all
    member 1 client 11
    member 1 other 12 --allow /server:80
    on 1 nsenter --net="/run/netns/$HOSTS-client" python3 "$ACCESS/verdicts.py" revoke server 10.50.0.10 fd50::a 3>&-
    # A verdict lasts only a second.
    inside client bash -c "until [ -e '$BATS_TEST_TMPDIR/stop' ]; do cat </dev/tcp/10.50.0.10/80 >/dev/null; sleep 0.1; done" 3>&- &
    eventually caches 1 requests4 10.50.0.11
    eventually caches 1 responses4 10.50.0.11
    touch "$BATS_TEST_TMPDIR/stop"

    # The agent would empty the sets after a change by another program.
    local namespace
    exec {namespace}<"/proc/$(agent_on 1)/root$(beside 1 sh -c "echo /run/networkdb/netns/$(network_id edge | cut -c 1-12)*-????????????")"
    on 1 networkdb down
    fill() {
        seq 0 65535 | sed "s/.*/1 . 1 . 192.0.2.1 . 192.0.2.2 . & timeout 1h,/; 1i add element bridge networkdb-rules $1 {
            \$a }" | nsenter --net="/dev/fd/$namespace" nft -f -
    }
    eventually fill requests4
    eventually fill responses4
    admitted client server 10.50.0.10
    admitted server other 10.50.0.12
    refused client 10.50.0.10 81
    refused client 10.50.0.12
    exec {namespace}<&-
}

@test "a container that takes the address of a busy client inherits no verdict" {
    edge 2 --isolated
    on 1 networkdb service create --network edge --vip 10.50.0.200 db
    member 1 near 10 --identity shop/db --service db
    member 2 far 11 --identity shop/db --service db
    member 1 public 12 --allow all
    container 1 edge client --ip 10.50.0.20 --identity shop/web
    ip netns add "$HOSTS-heir"
    # Both connect all the time, so the heir sends as soon as it has an interface.
    for name in client heir; do
        inside $name python3 "$ACCESS/verdicts.py" insist 10.50.0.{10,11,12,200} >"$BATS_TEST_TMPDIR/$name" 3>&- &
    done
    for address in 10.50.0.{10,11,200}; do
        eventually grep -Fx "$address" "$BATS_TEST_TMPDIR/client"
    done
    eventually caches 1 requests4 10.50.0.20
    eventually caches 2 requests4 10.50.0.20
    # Host 2 keeps the record of the client, so only host 1 can stop the heir.
    on 2 networkdb down
    on 1 sh -ec "networkdb detach --network edge client
        networkdb attach --network edge --name heir --netns /run/netns/$HOSTS-heir --ip 10.50.0.20 --identity blog/web"
    grows "$BATS_TEST_TMPDIR/heir" 100
    diff <(echo 10.50.0.12) <(sort -u "$BATS_TEST_TMPDIR/heir")
}

@test "ports without their colon are an error, and admit nobody" {
    edge 1 --isolated
    member 1 server 10 --identity shop/db --allow 'web:80 *:81'
    for label in 'web 8000-8100' 'web 53/udp' 'web *' 'all except web' web:80,8000-8100; do
        fails_with 'in networkdb.allow admits nothing' api 1 PUT endpoints/edge/server/access --json "{\"allow\": \"$label\"}"
    done
}

# bats test_tags=kernel
@test "the list of refusals has no port of a later fragment, and only labels that work" {
    projects --isolated=watch
    on 2 networkdb expose edge
    member 2 jobs 14
    for mode in watch true; do
        on 1 networkdb network update edge --isolated=$mode
        inside blog python3 -c 'import os, socket
for family, address in (socket.AF_INET, "10.50.0.11"), (socket.AF_INET6, "fd50::b"):
    for _ in range(20): socket.socket(family, socket.SOCK_DGRAM).sendto(os.urandom(3000), (address, 12201))'
        run -0 on 1 networkdb network refused edge
        [ "$(grep '^blog/web ' <<<"$output" | tr -s ' ')" = 'blog/web shop/db 12201/udp' ]
    done
    grep -x 'These labels admit all of them.*' <<<"$output"

    # Sixteen entries with this name exceed the limit of a label.
    api 2 PUT endpoints/edge/jobs/access --json "{\"identity\": \"jobs/$(printf %0250d 0)\"}"
    answers_at '' jobs 10.50.0.12 {101..116}
    refused blog "$(on 2 ip -4 -o address | grep -o '10\.50\.0\.[0-9]*' | head -n 1)"
    run -0 on 1 networkdb network refused edge
    grep -x 'These labels admit some of them.*' <<<"$output"
    [ "$(grep networkdb.allow= <<<"$output")" = 'shop/db: networkdb.allow=web:80,blog/web:12201/udp' ]
    grep ' shop/web: no label of at most 4096 bytes .* networkdb.identity' <<<"$output"
    grep ' host: a host has no label' <<<"$output"
}

@test "hosts of the last release and of this one admit the same connections, and an upgrade leaves no gap" {
    released edge 2 --isolated
    local labels=(--identity shop/db --allow 'web:4096-8191,*:81,web:82 job:83,web:80,job:*/udp')
    released member 1 far 10 "${labels[@]}"
    released member 2 near 11 "${labels[@]}"
    released member 2 web 12 --identity shop/web
    released member 2 job 13 --identity shop/job
    # The element of the range has the port 6144.
    is_closed() {
        answers_at '' web "$1" 8 79 83 4095 8192 && answers_at '' job "$1" 8 80 82 6144
    }
    is_open() {
        answers_at '80 81 82 6144' web "$1" 80 81 82 6144 && answers_at '81 83' job "$1" 81 83
    }
    for number in 10 11; do
        eventually is_open 10.50.0.$number
        inside web ping -i 0.02 10.50.0.$number >"$BATS_TEST_TMPDIR/pings$number" 3>&- &
    done
    for host in 2 1; do
        on $host networkdb down
        on $host networkdb up 3>&-
        # The call returns when that agent has written its rules.
        eventually api 2 PUT endpoints/edge/web/access --json '{"identity": "shop/web"}'
        for number in 10 11; do
            eventually is_open 10.50.0.$number
            is_closed 10.50.0.$number
            pings_outlast_upgrade "$BATS_TEST_TMPDIR/pings$number" 50
        done
    done
}
