# The outcomes that `good` promises, with Docker. The sweeps in `sweep/` search for further ways to break them.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/engine
load ../lib/stack
load ../lib/profiles
load ../lib/remedies

setup_file() {
    export HOSTS
    routed_hosts 2
    start_engine 1
    start_engine 2
    form_cluster at 1 2
}

teardown_file() {
    stop_cluster
}

setup() {
    net 1 app
    launch 1 web app --publish 8000:80
    eventually works
}

teardown() {
    clear_cluster
}

# Succeeds if `web` reaches the outside, and its port answers.
works() {
    at 1 docker exec web ping -c 1 -W 1 "$OUTSIDE" && on_switch 'busybox nc -w 1 10.77.0.2 8000 </dev/null | grep web'
}

is_broken() {
    ! works
}

is_mended() {
    eventually works
    eventually at 1 networkdb status
}

# bats test_tags=push
@test "Docker's gateway bridge is down, or has lost its address" {
    at 1 ip link set docker_gwbridge down
    is_broken
    follow 'way-link-down' at 1 'container web does not reach the outside'
    is_mended
    at 1 ip -4 address flush dev docker_gwbridge
    is_broken
    follow 'way-without-address' at 1
    is_mended
}

@test "forwarding is turned off, also while the agent turns it on for its own links" {
    local port
    for port in '' --publish=8080:80; do
        at 1 networkdb service create --network app $port "shop${#port}"
        [ -z "$port" ] || eventually at 1 ip link show networkdb0
        at 1 sysctl -w net.ipv4.ip_forward=0
        eventually is_broken
        await_remedy 'way-not-forwarded grep' at 1 net.ipv4.ip_forward
        follow 'way-not-forwarded sysctl -w' at 1
        is_mended
        at 1 networkdb service rm "shop${#port}"
    done
}

@test "a policy rule takes the replies" {
    local subnet
    subnet=$(at 1 docker network inspect -f '{{(index .IPAM.Config 0).Subnet}}' docker_gwbridge)
    at 1 ip route add default via 10.77.0.1 table 100
    at 1 ip rule add to "$subnet" lookup 100
    is_broken
    await_remedy 'way-without-route rule' at 1
    shows "to $subnet lookup 100" at 1
    await_remedy 'way-without-route grep' at 1
    shows rp_filter at 1
    at 1 ip rule delete to "$subnet"
    is_mended
}

@test "a fault without a known cause is a finding" {
    at 1 nft 'add table bridge hidden; add chain bridge hidden in { type filter hook input priority 0; policy drop; }'
    is_broken
    await_remedy 'way-closed link show' at 1
    shows 'table bridge hidden' at 1
    await_remedy 'way-closed grep' at 1
    shows arp_ignore at 1
    at 1 nft delete table bridge hidden
    is_mended
}

@test "a container changes its address on the gateway bridge, or loses that interface" {
    at 1 nsenter --net="$(at 1 docker inspect -f '{{.NetworkSettings.SandboxKey}}' web)" ip link set eth1 address 02:00:00:00:00:09
    is_broken
    follow 'way-closed restart' at 1
    is_mended
    at 1 ip link delete "$(at 1 ls /sys/class/net/docker_gwbridge/brif)"
    is_broken
    follow 'way-disconnected' at 1
    is_mended
}

@test "a rule that drops all is a finding, and rules for some ports and clients are none" {
    at 1 iptables -I DOCKER-USER -j DROP
    is_broken
    await_remedy 'way-filtered' at 1 'rule 1; DOCKER-USER'
    shows '^1 .* DROP' at 1
    at 1 sh -ec 'iptables -D DOCKER-USER 1
        iptables -I DOCKER-USER -p tcp --dport 25 -j DROP
        iptables -I DOCKER-USER -i eth0 -m conntrack --ctstate NEW ! -s 10.77.0.1 -j DROP
        iptables -t raw -I PREROUTING -d 192.0.2.0/24 -j DROP'
    is_mended
    stays_good
    at 1 sh -ec 'iptables -D DOCKER-USER 1; iptables -D DOCKER-USER 1; iptables -t raw -D PREROUTING 1'
}

# Succeeds if host 1 is good for longer than a closed way needs to become a finding.
stays_good() {
    for _ in $(seq 13); do
        at 1 networkdb status
        sleep 1
    done
}

@test "Docker's rules for addresses are flushed" {
    at 1 iptables-save -t nat >"$BATS_TEST_TMPDIR/nat"
    at 1 iptables -t nat -F POSTROUTING
    is_broken
    await_remedy 'way-not-translated' at 1
    at 1 iptables-restore <"$BATS_TEST_TMPDIR/nat"
    is_mended
}

@test "a Docker without rules has only a note" {
    stop_docker 1 TERM
    at 1 iptables -t nat -F
    start_docker 1 --iptables=false
    at 1 docker start web
    await_remedy 'docker-rules-missing' at 1
    stays_good
    stop_docker 1 TERM
    start_docker 1
}

@test "no test packet leaves the host" {
    on_switch "nft 'add table ip seen; add counter ip seen probes
        add chain ip seen in { type filter hook prerouting priority raw; }; add rule ip seen in ip protocol 253 counter name probes'"
    local before
    before=$(at 1 nstat -asz IpInHdrErrors | awk 'NR == 2 { print $2 }')
    at 1 networkdb status
    (($(at 1 nstat -asz IpInHdrErrors | awk 'NR == 2 { print $2 }') > before))
    at 1 nft 'add table ip hops; add chain ip hops in { type filter hook prerouting priority mangle; }; add rule ip hops in ip ttl set 64'
    stays_good
    at 1 nft delete table ip hops
    on_switch 'nft list counter ip seen probes' | grep 'packets 0 '
}

@test "a service without ports has lost its only server, whose namespace has gone" {
    at 1 docker run -d --name base --network app --stop-signal KILL box sleep 1000
    launch 1 task container:base --label networkdb.service=shared
    eventually answers 1 web task shared
    at 1 docker restart base
    await_remedy 'service-not-ready' at 1 'service shared'
    shows 'listens on no port' at 1
    follow 'container-lost-namespace' at 1 'container task'
    eventually answers 1 web task shared
    all_is_good
}

@test "a container that could not start again runs when the cause has ended" {
    mkdir "$BATS_TEST_TMPDIR/data"
    launch 1 db app --restart always --mount "type=bind,source=$BATS_TEST_TMPDIR/data,target=/data"
    rmdir "$BATS_TEST_TMPDIR/data"
    kill -9 "$(at 1 docker inspect -f '{{.State.Pid}}' db)"
    eventually has_finding 'container-not-started: db' at 1
    mkdir "$BATS_TEST_TMPDIR/data"
    eventually answers 1 web db
    all_is_good
    rmdir "$BATS_TEST_TMPDIR/data"
    kill -9 "$(at 1 docker inspect -f '{{.State.Pid}}' db)"
    follow 'container-not-started update' at 1
    all_is_good
}

@test "a start that fails after the container has joined its network is repeated with pauses, and reported" {
    mkdir "$BATS_TEST_TMPDIR/app"
    printf '#!/bin/sh\nexec sleep 1000\n' >"$BATS_TEST_TMPDIR/app/run"
    chmod 755 "$BATS_TEST_TMPDIR/app/run"
    at 1 docker run -d --name db --network app --restart always --volume "$BATS_TEST_TMPDIR/app:/app" box /app/run
    chmod 644 "$BATS_TEST_TMPDIR/app/run"
    since=$EPOCHSECONDS
    kill -9 "$(at 1 docker inspect -f '{{.State.Pid}}' db)"
    eventually has_finding 'container-not-started: db' at 1
    # The pause doubles from 50 ms to 5 s. Each attempt joins the network.
    sleep 15
    attempts=$(at 1 docker events --since "$since" --until "$EPOCHSECONDS" --filter type=network --filter event=connect | grep -c name=app)
    echo "$attempts attempts in $((EPOCHSECONDS - since)) s"
    ((attempts <= 10 + (EPOCHSECONDS - since) / 5))
    chmod 755 "$BATS_TEST_TMPDIR/app/run"
    all_is_good
}

@test "a container that was stopped stays stopped after a start by mistake" {
    launch 1 old app --restart unless-stopped --publish 9000:80
    at 1 docker stop old
    launch 1 new app --publish 9000:80
    fails_with 'already allocated' at 1 docker start old
    stays_good
    at 1 docker stop new
    stays_good
    at 1 docker start new
}

@test "an outdated rule takes a published port" {
    at 1 iptables -t nat -I DOCKER -p tcp --dport 8000 -j DNAT --to-destination 172.18.9.9:80
    is_broken
    await_remedy 'way-not-translated' at 1 'port 8000/tcp'
    at 1 iptables -t nat -D DOCKER 1
    is_mended
}

@test "a bridge with a name of its own is the way out, and loses its address" {
    at 1 docker network create --opt com.docker.network.bridge.name=lan0 front
    at 1 docker network connect front web
    eventually works
    at 1 ip -4 address flush dev lan0
    is_broken
    follow 'way-without-address' at 1 lan0
    is_mended
}

@test "a later bridge takes the subnet of a network" {
    at 1 networkdb network create mail --subnet 172.28.0.0/24
    everywhere mail
    at 2 docker network create --subnet 172.28.0.0/16 later
    follow 'bridge-overlaps' at 2 'later; docker'
    eventually is_good_without bridge-overlaps at 2
}

@test "a test packet that differs from real traffic blames nothing" {
    at 1 docker network create --subnet 192.0.2.0/24 --gateway 192.0.2.254 examples
    at 1 nft 'add table bridge usual; add chain bridge usual in { type filter hook input priority 0; }
        add rule bridge usual in ip protocol != { tcp, udp, icmp } drop'
    works
    stays_good
    at 1 nft delete table bridge usual
}
