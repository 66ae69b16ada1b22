# Services of `networkdb service`, on three hosts with a router and a client outside.

# bats file_tags=release, also:fast-path-mode, also:kernel-suites, also:plain

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load ../lib/services

# Forms a cluster with the network `app`. Reverse path filters are strict, as on many servers.
start() {
    local host
    for host in 1 2 3; do
        in_network $host 'ip -6 route add default via fd77::1; sysctl -qw net.ipv4.conf.all.rp_filter=1'
    done
    init_cluster on 1
    join 2
    join 3
    on 1 networkdb network create app --subnet 10.50.0.0/24 "$@"
}

pid_in() {
    ip netns pids "$HOSTS-$1" | head -n 1
}

traces() {
    in_network 3 'nft list tables | sed /tunnels/d; ip -br link; sysctl -n net.ipv4.ip_forward'
}

is_as() {
    diff <(echo "$1") <(traces)
}

all_are_good() {
    local host
    for host in 1 2 3; do
        eventually on $host networkdb status
    done
}

# bats test_tags=kernel
@test "containers see the client behind a port of any host" {
    start --subnet fd50::/64
    vip=$(on 3 networkdb service create --network app --publish 8080:80 -p 8053:80/udp --alias www web)
    eventually outside_gets ConnectionRefusedError tcp 10.77.0.4 8080
    replica 1 app web a
    replica 2 app web b
    eventually is_listed web 2/2 on 3
    for host in 1 2 3; do
        for target in "$OUTSIDE 10.77.0.$((host + 1))" "$OUTSIDE_V6 fd77::$((host + 1))"; do
            read -r client address <<<"$target"
            eventually outside_gets "a $client,b $client" tcp "$address" 8080
            outside_gets "a $client,b $client" tcp "$address" 8080 /large
            outside_gets "a $client,b $client" udp "$address" 8053
        done
        served_by a,b 127.0.0.1 8080 on $host
        served_by a,b 10.77.0.2 8080 on $host
        served_by a,b "10.77.0.$((host + 1))" 8080 inside a
    done
    served_by a,b "$vip" 80 inside a
    resolves "$vip" web "$(pid_in a)"
    resolves "$vip" www "$(pid_in a)"
    addresses=$(on 1 networkdb service inspect web | grep -o ', 10\.50[0-9.]*' | cut -c 3- | sort | xargs)
    resolves "$addresses" tasks.web "$(pid_in b)"
    resolves "$addresses" tasks.www "$(pid_in b)"
    all_are_good
    on 3 ssd app | grep -x 'service web... OK'

    start_load 8080 10.77.0.2 10.77.0.3 10.77.0.4 fd77::4
    for host in 1 2 3; do
        on $host sh -c 'networkdb down && networkdb up' >/dev/null
    done
    all_are_good
    no_request_failed

    in_network 3 'nft flush ruleset'
    # shellcheck disable=SC2016 # The host expands it.
    nsenter --mount --target "$(agent_on 1)" sh -c 'nsenter --net="$(echo /run/networkdb/netns/[!_]*-????????????)" nft flush ruleset'
    eventually outside_gets "a $OUTSIDE,b $OUTSIDE" tcp 10.77.0.4 8080
}

# bats test_tags=kernel
@test "only containers that pass the check get requests" {
    start
    vip=$(on 1 networkdb service create --network app -p 8080:80 --check http:80/health web)
    replica 1 app web a
    replica 2 app web b
    replica 3 app web hidden 127.0.0.1
    eventually is_listed web 2/3 on 1
    eventually served_by a,b 10.77.0.4 8080 on 1
    touch "$BATS_TEST_TMPDIR/b.sick"
    eventually served_by a 10.77.0.4 8080 on 1
    on 3 networkdb service inspect web | grep 'b on .*not-ready'
    touch "$BATS_TEST_TMPDIR/a.sick"
    eventually served_by ConnectionRefusedError "$vip" 80 inside a
    resolves "$vip" web "$(pid_in a)"
    resolves '' tasks.web "$(pid_in a)"
    on 2 networkdb service update --check tcp:80 web
    eventually served_by a,b "$vip" 80 inside a
}

@test "networks publish ports side by side, and leave nothing behind" {
    start
    before=$(traces)
    on 1 networkdb network create other --subnet 10.51.0.0/24
    on 1 networkdb service create --network app -p 8080:80 web
    fails_with 'service web publishes port 8080/tcp' on 2 networkdb service create --network other -p 8080:81 api
    fails_with 'exists with other settings' on 2 networkdb service create --network app web
    in_network 3 "exec python3 $CLIENTS serve squatter 0.0.0.0 9090" >/dev/null 2>&1 3>&- &
    eventually served_by squatter 10.77.0.4 9090 on 3
    on 2 networkdb service create --network other -p 9090:80 api
    replica 1 app web a
    replica 2 other api b
    for address in 10.77.0.2 10.77.0.3; do
        eventually outside_gets "a $OUTSIDE" tcp $address 8080
        eventually outside_gets "b $OUTSIDE" tcp $address 9090
    done
    eventually has_finding 'host-port-taken: api; other; 9090/tcp' on 3
    outside_gets "a $OUTSIDE" tcp 10.77.0.4 8080
    run_remedies on 3
    all_are_good
    fails_with 'service web publishes port 8080/tcp' on 2 networkdb service update --publish-add 8080:80 api
    on 2 networkdb service update --publish-add 9091:80 api
    eventually outside_gets "b $OUTSIDE" tcp 10.77.0.4 9091

    fails_with 'service db is not defined' on 1 networkdb run --network app --name c --service db -- true
    on 1 networkdb detach --network app a
    on 2 networkdb detach --network other b
    on 1 networkdb service rm web api
    on 1 networkdb network rm app other
    eventually is_as "$before"
}

# bats test_tags=kernel
@test "a UDP client that keeps its socket follows the containers" {
    local answers=$BATS_TEST_TMPDIR/answers
    start
    on 1 networkdb service create --network app -p 8053:80/udp web
    eventually outside_gets ConnectionRefusedError udp 10.77.0.4 8053
    on_switch "exec python3 $BATS_TEST_DIRNAME/../tools/packets.py ask 10.77.0.4 8053" >"$answers" 2>&1 3>&- &
    grows "$answers" 3
    replica 1 app web a
    eventually grep '^a ' "$answers"
    replica 2 app web b
    on 1 networkdb detach --network app a
    eventually grep '^b ' "$answers"
}

@test "a host that is cut off serves with its own containers" {
    start
    on 1 networkdb service create --network app -p 8080:80 web
    replica 1 app web a
    replica 2 app web b
    eventually served_by a,b 127.0.0.1 8080 on 1
    eventually served_by a,b 127.0.0.1 8080 on 3
    on_switch 'ip link set p1 nomaster'
    eventually has_targets 1 1
    served_by a 127.0.0.1 8080 on 1
    eventually served_by b 127.0.0.1 8080 on 3
    on_switch 'ip link set p1 master br0'
    eventually served_by a,b 127.0.0.1 8080 on 1
}

@test "a port with an address is open only there" {
    start
    in_network 3 'ip address add 192.168.7.3/24 dev eth0'
    on_switch 'ip route add 192.168.7.3 via 10.77.0.4; ip route add 169.254.192.0/18 via 10.77.0.4'
    on 1 networkdb service create --network app -p 5432:80 db
    replica 1 app db a
    eventually outside_gets "a $OUTSIDE" tcp 10.77.0.4 5432
    on 1 networkdb service update -p 127.0.0.1:5432:80 -p 192.168.0.0/16:5432:80 db
    eventually outside_gets ConnectionRefusedError tcp 10.77.0.4 5432
    start_load 5432 10.77.0.4
    on 3 sh -c 'networkdb down && networkdb up' >/dev/null
    in_network 3 'nft flush ruleset'
    eventually outside_gets "a $OUTSIDE" tcp 192.168.7.3 5432
    served_by a 127.0.0.1 5432 on 3
    touch "$BATS_TEST_TMPDIR/stop"
    wait "$LOAD"
    prints_no " a " cat "$BATS_TEST_TMPDIR/load"
    fails_with TimeoutError on_switch "python3 $CLIENTS ask 1 tcp any 169.254.254.2 5432; false"
    on 1 networkdb service update --publish-rm 127.0.0.1:5432 db
    eventually served_by ConnectionRefusedError 127.0.0.1 5432 on 3
    fails_with 'no subnet with the IP version' on 1 networkdb service update --publish-add '[fd77::/64]:80:80' db
    all_are_good
}

# Makes a container keep the entries of its neighbour caches for an hour: keep_neighbours NAME
keep_neighbours() {
    inside "$1" sysctl -qw net.ipv{4,6}.neigh.eth0.base_reachable_time_ms=3600000
}

@test "containers learn the MAC addresses of a host with a new address at once" {
    start --subnet fd50::/64
    vip=$(on 1 networkdb service create --network app --publish 8080:80 web)
    replica 1 app web a
    replica 2 app web b
    keep_neighbours a
    keep_neighbours b
    host_2_balances() {
        eventually served_by a,b "$vip" 80 inside b
        eventually served_by a,b 127.0.0.1 8080 on 2
        eventually outside_gets "a $OUTSIDE_V6,b $OUTSIDE_V6" tcp fd77::3 8080
    }
    host_2_balances
    in_network 2 'ip -4 address flush dev eth0; ip address add 10.77.0.22/24 dev eth0; ip route add default via 10.77.0.1'
    eventually on 1 sh -c 'networkdb node ls | grep -F 10.77.0.22'
    host_2_balances
    all_are_good
}

@test "containers reach an address at once when it passes between containers and services" {
    local host address=10.50.0.77
    start --subnet fd50::/64
    container 1 app client
    keep_neighbours client
    on 1 networkdb service create --network app lasting
    for host in 1 2 1; do
        container $host app old --ip $address
        inside old python3 "$CLIENTS" serve old >/dev/null 2>&1 3>&- &
        eventually served_by old $address 80 inside client
        on $host networkdb detach --network app old
        ip netns pids "$HOSTS-old" | xargs kill

        eventually on 1 networkdb service create --network app --vip $address web
        replica 3 app web new
        eventually served_by new $address 80 inside client
        on 3 networkdb detach --network app new
        ip netns pids "$HOSTS-new" | xargs kill
        ip netns del "$HOSTS-new"
        on 1 networkdb service rm --network app web
        eventually prints_no web on 2 networkdb service ls
    done
    all_are_good
}
