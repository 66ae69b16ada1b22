# Published ports in the situations of public bug reports, without an engine.

# bats file_tags=nightly, also:fast-path-mode, also:kernel-suites, also:plain

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load ../lib/services
load ../lib/field
load ../lib/remedies

# Forms a cluster with the network `app`, and the service `web` on port 8080.
start() {
    far_machine
    init_cluster on 1
    join 2
    join 3
    on 1 networkdb network create app --subnet 10.50.0.0/24 --subnet fd50::/64
    VIP=$(on 1 networkdb service create --network app -p 8080:80 -p 8080:80/udp web)
}

# Succeeds if exactly some servers answer through a host: through HOST NAMES [PROTOCOL]
through() {
    gives "${2//,/ $FAR,} $FAR" far ask "${3:-tcp}" "$FAR" "${ADDRESS[$1]}" 8080
}

# Waits until a host sends no request to a failed server, and prints how long that takes: recovers CASE HOST NAMES
recovers() {
    local began
    began=$(date +%s%3N)
    eventually gives "${3//,/ * } " answers_through "$2"
    echo "# $1: host $2 avoids it after $(($(date +%s%3N) - began)) ms" >&3
    through "$2" "$3"
}

# Prints the names of the containers to which a host sends new connections: answers_through HOST
answers_through() {
    on "$1" curl -s --unix-socket "$AGENT_SOCKET" localhost/v1/services | python3 -c 'import json, sys
service = next(it for network in json.load(sys.stdin)["networks"] for it in network["services"] if it["name"] == "web")
targets = next(it["targets"] for it in service["frontends"] if it["frontend"] == "0.0.0.0:8080/tcp")
print(*sorted(it["name"] for it in service["members"] if targets.get(it["address"] + ":80")), "")'
}

stop_server() {
    kill_in "$HOSTS-$1" TERM
}

@test "replies return to any address, from any port, over any MTU" {
    start
    backend 3 web a
    for host in 1 2 3; do
        eventually through $host a
        for protocol in tcp udp; do
            gives 'a 10.50.0.[0-9]*' far ask $protocol 10.50.0.200 "${ADDRESS[$host]}" 8080
            eventually gives 'a fd50::*' far ask $protocol fd50::200 fd77::$((host + 1)) 8080
            eventually gives "a $NARROW" far ask $protocol "$NARROW" "${ADDRESS[$host]}" 8080 4000
            eventually gives "a $NARROW_V6" far ask $protocol "$NARROW_V6" fd77::$((host + 1)) 8080 4000
        done
    done
    for protocol in tcp udp; do
        gives "a $FAR" far share $protocol "$FAR" 8080 "${ADDRESS[@]}"
        gives "a $FAR_V6" far share $protocol "$FAR_V6" 8080 fd77::{2..4}
        gives refused on 1 python3 "$FIELD" ask $protocol ::1 ::1 8080
    done
}

@test "new connections avoid a container that cannot answer, whatever the reason" {
    start
    backend 2 web a
    backend 3 web b
    eventually through 1 a,b
    in_network 3 'nft "add table inet cut; add chain inet cut in { type filter hook prerouting priority -400; }
        add rule inet cut in udp dport { 4788, 4789 } drop"'
    recovers 'broken tunnel' 1 a
    in_network 3 'nft delete table inet cut'
    eventually through 1 a,b

    inside b nft 'add table inet cut; add chain inet cut in { type filter hook input priority 0; policy drop; }'
    recovers 'firewall in the container' 1 a
    on 1 networkdb service inspect web | grep 'b on .* does not answer its host'
    inside b nft delete table inet cut
    eventually through 1 a,b

    stop_server b
    recovers 'server has ended' 1 a
    through 1 a udp
    gives 'a *' inside a python3 "$FIELD" ask tcp 0.0.0.0 "$VIP" 80
    inside b python3 "$FIELD" serve b >/dev/null 2>&1 3>&- &
    eventually through 1 a,b

    on 3 networkdb down
    stop_server b
    recovers 'server has ended while its agent is down' 1 a
    inside b python3 "$FIELD" serve b >/dev/null 2>&1 3>&- &
    eventually through 1 a,b
    ip -n "$HOSTS-b" link set eth0 down
    recovers 'interface is down while its agent is' 1 a
}

@test "a client that only waits learns that its container is gone" {
    start
    for host in 1 2 3; do
        configure $host '{"drain-time": 2}'
        restart $host
    done
    on 1 networkdb service update --check tcp:81 web
    backend 3 web a 80 81
    container 1 app client
    eventually through 1 a
    for event in 'fails its check' 'is detached'; do
        eventually through 1 a
        eventually through 3 a
        out=$BATS_TEST_TMPDIR/$event
        mkdir "$out"
        far subscribe "$FAR" "${ADDRESS[1]}" 8080 >"$out/other" 3>&- &
        far subscribe "$FAR" "${ADDRESS[3]}" 8080 >"$out/own" 3>&- &
        far subscribe "$FAR_V6" fd77::2 8080 >"$out/v6" 3>&- &
        inside client python3 "$FIELD" subscribe 0.0.0.0 "$VIP" 80 >"$out/vip" 3>&- &
        for file in other own v6 vip; do eventually grep '^a ' "$out/$file"; done
        if [ "$event" = 'is detached' ]; then
            on 3 networkdb detach --network app a
        else
            on 1 networkdb service update --check tcp:82 web
        fi
        for file in other own v6 vip; do eventually grep ended "$out/$file"; done
        on 1 networkdb service update --check tcp:81 web
    done
}

@test "a port that serves nobody is a finding with its cause, and check follows it" {
    start
    on 1 networkdb service create --network app -p 8204:81 wrong
    on 1 networkdb service create --network app -p 8205:80 --check tcp:81 sick
    has_note 'service-without-containers: web; app' on 2
    eventually on 2 sh -c 'curl -s --unix-socket /run/networkdb/networkdb.sock localhost/metrics | grep -x "networkdb_service_containers{.*service=\"web\".*state=\"ready\"} 0"'
    fails_with 'has no running container' on 1 networkdb check "${ADDRESS[2]}:8080"
    fails_with 'no service publishes port 81/udp' on 1 networkdb check "${ADDRESS[2]}:81/udp"
    fails_with 'is no HOST:PORT' on 1 networkdb check web
    backend 2 wrong w
    backend 2 sick s
    backend 3 web a
    eventually on 1 networkdb check "${ADDRESS[2]}:8080"
    on 1 networkdb check localhost:8080/udp
    patiently has_finding 'port-serves-nobody: 8204/tcp; wrong; app; w does not listen on 81/tcp, but on 80' on 1
    patiently has_finding 'port-serves-nobody: container s; check tcp:81' on 3
    fails_with 'does not listen on 81/tcp' on 1 networkdb check "${ADDRESS[3]}:8204"
    on 1 networkdb service update -p 8204:80 wrong
    on 1 networkdb service update --no-check sick
    for host in 1 2 3; do eventually on $host networkdb status; done
}

@test "a program keeps its port, also if the agent starts first" {
    start
    in_network 2 "exec python3 $CLIENTS serve stub 127.0.0.53 53" >/dev/null 2>&1 3>&- &
    in_network 3 "exec python3 $CLIENTS serve own 0.0.0.0 8090" >/dev/null 2>&1 3>&- &
    own=$!
    eventually served_by stub 127.0.0.53 53 on 2
    eventually served_by own 127.0.0.1 8090 on 3
    on 1 networkdb service update --publish-add 53:80,53:80/udp,8090:80 web 2>&1 | tee "$BATS_TEST_TMPDIR/out"
    grep 'warning: another program has 127.0.0.53:53/tcp on host' "$BATS_TEST_TMPDIR/out"
    grep 'warning: another program has 0.0.0.0:8090/tcp on host' "$BATS_TEST_TMPDIR/out"
    backend 1 web a
    for protocol in tcp udp; do eventually gives "a $FAR" far ask $protocol "$FAR" "${ADDRESS[2]}" 53; done
    served_by stub 127.0.0.53 53 on 2
    eventually on 2 networkdb status
    eventually has_finding 'host-port-taken: 8090/tcp is in use' on 3

    on 3 networkdb down
    pkill -P $own
    on 3 networkdb up 3>&-
    eventually has_finding 'host-port-taken: 8090/tcp is in use' on 3
    in_network 3 "exec python3 $CLIENTS serve own 0.0.0.0 8090" >/dev/null 2>&1 3>&- &
    own=$!
    eventually served_by own 127.0.0.1 8090 on 3
    # The agent looks every 4 s.
    sleep 6
    pkill -P $own
    patiently gives "a $FAR" far ask tcp "$FAR" "${ADDRESS[3]}" 8090
}

@test "a range counts once, and a client can stay with one container" {
    start
    on 1 networkdb service create --network app -p 50000-60000:50000-60000/udp -p 8081:80 --scheduler sh media
    on 2 networkdb service ls | grep -F '8081:80/tcp,50000-60000:50000-60000/udp'
    backend 2 media m1 80 50000 60000
    backend 3 media m2 80 50000 60000
    eventually is_listed media 2/2 on 1
    for port in 50000 60000; do eventually gives "m[12] $FAR" far ask udp "$FAR" "${ADDRESS[1]}" $port; done
    gives 'refused*' far ask udp "$FAR" "${ADDRESS[1]}" 60001
    (($(on 1 nft list ruleset | wc -c) < 50000))
    on 1 curl -s --unix-socket "$AGENT_SOCKET" localhost/v1/services | grep -qF 0.0.0.0:55555/udp
    for host in 2 3; do patiently gives "$(far ask tcp "$FAR" "${ADDRESS[1]}" 8081)" far ask tcp "$FAR" "${ADDRESS[$host]}" 8081; done
    on 1 networkdb export >"$BATS_TEST_TMPDIR/file"
    on 1 networkdb service update --publish-rm 50000/udp --scheduler rr media
    patiently gives "m1 $FAR,m2 $FAR" far ask tcp "$FAR" "${ADDRESS[1]}" 8081
    patiently gives 'refused*' far ask udp "$FAR" "${ADDRESS[1]}" 50000
    on 1 networkdb apply "$BATS_TEST_TMPDIR/file"
    on 1 networkdb export | diff - "$BATS_TEST_TMPDIR/file"
    for host in 1 2 3; do patiently on $host networkdb status; done
}

@test "no request fails while a port leaves and joins a range" {
    start
    on 1 networkdb service create --network app -p 60-400:60-400 many
    replica 2 app many m1
    eventually served_by m1 "${ADDRESS[1]}" 80 on 1
    start_load 80 "${ADDRESS[1]}"
    for _ in 1 2 3 4 5; do
        on 1 networkdb service update --publish-rm 90 many
        on 1 networkdb service update --publish-add 90:90 many
        eventually on 1 sh -c 'nft list ruleset | grep -q "dport 60-400"'
    done
    no_request_failed
}

@test "a freed VIP is the last address to be given away, and returns to its service" {
    init_cluster on 1
    on 1 networkdb network create app --subnet 10.50.0.0/28
    vip=$(on 1 networkdb service create --network app api)
    on 1 networkdb service rm api
    [ "$(on 1 networkdb service create --network app adm)" != "$vip" ]
    [ "$(container 1 app first)" != "$vip" ]
    [ "$(on 1 networkdb service create --network app API)" = "$vip" ]
    on 1 networkdb service rm api
    for count in $(seq 16); do
        given=$(container 1 app "c$count") || break
        last=$given
    done
    [ "$last" = "$vip" ]
}
