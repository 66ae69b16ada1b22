# The guards of containers outlast a flush of the firewall, and return when another program removes them. The tests build on each other.
# shellcheck disable=SC2016 # Inner shells expand the commands.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/engine
load ../lib/rules

setup_file() {
    export HOSTS
    routed_hosts 1
    start_engine 1
    init_cluster at 1
    at 1 networkdb network create app --subnet 10.50.0.0/24
    eventually at 1 docker network inspect app
    at 1 docker run -d --name web --network app -p 8080:80 box sh -c 'echo web >/index.html; httpd -f -h /'
    at 1 sh -c 'ip netns add own; networkdb attach --network app --name own --netns /run/netns/own'
}

teardown() {
    [ -n "${BATS_TEST_COMPLETED:-}" ] || at 1 sh -c 'networkdb status; tail -n 5 /var/lib/networkdb/agent.log' || true
}

teardown_file() {
    stop_engines 1
    testkit hosts down "$HOSTS"
}

# Prints the filters of all links of the host, each with its link.
filters() {
    at 1 sh -c 'for link in $(ls /sys/class/net); do tc filter show dev $link ingress | sed -n "/bytecode/s/^/$link /p"; done'
}

has_filters() {
    [ "$(filters)" = "$1" ]
}

# Succeeds if the ports of containers have so many filters: has_port_filters COUNT
has_port_filters() {
    [ "$(filters | grep -cvE '^(docker|br-)')" = "$1" ]
}

# Pings an address from a new container of Docker's default bridge: ping_from_bridge ADDRESS
ping_from_bridge() {
    at 1 docker run --rm box ping -c 1 -W 2 "$1"
}

@test "filters that another program removes return as they were" {
    eventually has_port_filters 4
    # The three bridges get their filters a moment after the ports.
    guards_bridges() { [ "$(filters | grep -cE '^(docker|br-)')" = 3 ]; }
    eventually guards_bridges
    before=$(filters)
    for link in $(cut -d ' ' -f 1 <<<"$before" | uniq); do
        at 1 tc qdisc del dev "$link" clsact
        eventually has_filters "$before"
        at 1 tc filter del dev "$link" ingress pref 28261
        eventually has_filters "$before"
    done
    eventually at 1 networkdb status
}

@test "a filter that cannot return is reported" {
    eventually has_port_filters 4
    before=$(filters)
    port=$(grep -m 1 -o '^veth[^ ]*' <<<"$before")
    # The kernel adds no filter through a link whose filters are in a shared block.
    at 1 sh -c 'kill -STOP "$1"; tc qdisc del dev "$0" clsact
        tc qdisc add dev "$0" ingress_block 7 clsact; kill -CONT "$1"' "$port" "$(agent_of 1)"
    eventually has_finding 'rules-not-written: gateway bridges' at 1
    at 1 tc qdisc del dev "$port" clsact
    eventually has_filters "$before"
    eventually at 1 networkdb status
}

@test "the guard of an exposed network returns" {
    at 1 networkdb expose app
    open_overlay 1
    in_overlay nft delete table bridge networkdb-exposed
    # The agent inspects a network every 30 s.
    eventually --within 60 in_overlay nft list table bridge networkdb-exposed
    at 1 networkdb unexpose app
}

@test "the ports of a bridge with icc=false are isolated again" {
    at 1 sh -c 'networkdb network create --driver bridge --icc=false apart; ip netns add one; networkdb attach --network apart --name one --netns /run/netns/one'
    at 1 sysctl -w net.bridge.bridge-nf-call-iptables=0
    is_isolated() { at 1 bridge -d link | grep -q 'isolated on'; }
    eventually --within 60 is_isolated
    at 1 sh -c 'sysctl -w net.bridge.bridge-nf-call-iptables=1; networkdb detach --network apart one; networkdb network rm apart'
}

@test "a container of the default bridge reaches published ports, with and without br_netfilter" {
    # Docker 28 translates these packets, as these rules do. Earlier versions pass them to a proxy.
    at 1 sh -c 'iptables -t nat -D DOCKER -i docker0 -j RETURN; iptables -I DOCKER-USER -j ACCEPT'
    at 1 docker run -d --name other box sh -c 'echo other >/index.html; httpd -f -h /'
    other=$(at 1 docker inspect -f '{{.NetworkSettings.IPAddress}}' other)
    for value in 0 1; do
        at 1 sysctl -w net.bridge.bridge-nf-call-iptables=$value
        [ "$(at 1 timeout 20 docker exec other wget -qO- http://10.77.0.2:8080)" = web ]
        [ "$(at 1 timeout 20 docker exec web wget -qO- "http://$other")" = other ]
    done
}

@test "it reaches no container of ours after a flush while the agent is stopped" {
    web=$(at 1 docker network inspect docker_gwbridge | grep -m 1 -oP '"IPv4Address": "\K[^/]+')
    own=$(at 1 ip -n own -4 route get 192.0.2.1 | grep -oP 'src \K\S+')
    at 1 sh -c 'networkdb down; nft flush ruleset'
    for value in 0 1; do
        at 1 sysctl -w net.bridge.bridge-nf-call-iptables=$value
        for address in "$web" "$own"; do
            at 1 ping -c 1 -W 5 "$address"
            fails_with '0 packets received' ping_from_bridge "$address"
        done
    done
    ping_from_bridge "${web%.*}.1"
}

@test "the bridges of Docker keep nothing when the host leaves" {
    at 1 networkdb up 3>&-
    at 1 sh -c 'docker rm -f web; networkdb detach --network app own; networkdb leave --force'
    prints_no clsact at 1 tc qdisc show
    prints_no networkdb at 1 nft list tables
}
