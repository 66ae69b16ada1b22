# Hosts in unprivileged containers, where the kernel refuses rules that rewrite headers. Host 1 is a machine, and hosts 2 and 3 each have
# a user namespace.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/homes
load ../lib/services

setup() {
    export HOSTS
    declare -gA FIRST=()
    routed_hosts 3
    in_network 1 'ip -6 route add default via fd77::1'
    contain 2
    contain 3
}

teardown() {
    local host
    for host in 1 2 3; do
        [ -n "${BATS_TEST_COMPLETED:-}" ] || on "$host" sh -c 'networkdb status; grep -v audit /var/lib/networkdb/agent.log | tail' || true
    done
    remove_containers
    testkit hosts down "$HOSTS"
}

# Runs a command on a host, in the namespaces of its first process if it has one: on HOST COMMAND...
on() {
    if [ -n "${FIRST[$1]:-}" ]; then
        nsenter --target "${FIRST[$1]}" --user --mount --net --uts "${@:2}"
    else
        testkit hosts exec "$HOSTS" "$1" -- "${@:2}"
    fi
}

# Starts a process with a new user namespace, network namespace and further ones, and sets PID: new_user [FLAG...]
new_user() {
    unshare --user --net "$@" sleep infinity >/dev/null 2>&1 3>&- &
    PID=$!
    disown
    eventually grep -qx sleep "/proc/$PID/comm"
    echo '0 0 65536' >"/proc/$PID/uid_map"
    echo '0 0 65536' >"/proc/$PID/gid_map"
}

# Moves a host into a user namespace: contain HOST
contain() {
    mkdir -p /run/networkdb /run/wireguard /var/lib/networkdb
    new_user --uts --mount --propagation unchanged
    FIRST[$1]=$PID
    in_network "$1" "ip link set eth0 netns $PID"
    ip netns del "tk-$HOSTS-$1"
    ip netns attach "tk-$HOSTS-$1" "$PID"
    on "$1" sh -ec "hostname host$1
        for dir in /run/networkdb /run/wireguard /var/lib/networkdb; do mount -t tmpfs -o mode=755 tmpfs \$dir; done
        ip link set lo up
        ip link set eth0 up
        ip address add ${ADDRESS[$1]}/24 dev eth0
        ip address add fd77::$(($1 + 1))/64 dev eth0 nodad
        ip route add default via 10.77.0.1
        ip route add default via fd77::1
        sysctl -qw net.ipv4.ip_forward=0"
}

# Forms a cluster with the network `app`: start [FLAG OF INIT...]
start() {
    on 1 networkdb init "$@" 3>&-
    join 2
    join 3
    on 1 networkdb network create app --subnet 10.50.0.0/24 --subnet fd50::/64
}

# Attaches a container with a server. That of host 1 has a user namespace of its own: server HOST NAME [FLAG OF ATTACH...]
server() {
    if [ -n "${FIRST[$1]:-}" ]; then
        nsenter --target "${FIRST[$1]}" --user unshare --net sleep infinity >/dev/null 2>&1 3>&- &
        PID=$!
        disown
        eventually grep -qx sleep "/proc/$PID/comm"
    else
        new_user
    fi
    ip netns attach "$HOSTS-$2" "$PID"
    on "$1" networkdb attach --network app --name "$2" --netns "/run/netns/$HOSTS-$2" "${@:3}"
    inside "$2" python3 "$CLIENTS" serve "$2" >/dev/null 2>&1 3>&- &
}

rewrites_headers() {
    on 2 nft --check 'add table ip probe; add chain ip probe it; add rule ip probe it ip ttl set 1' 2>/dev/null
}

needs_refusal() {
    ! rewrites_headers || lacks 'this kernel rewrites headers in user namespaces'
}

all_are_good() {
    on 1 networkdb status && on 2 networkdb status && on 3 networkdb status
}

# Prints the number of packets that the filter of the tunnels has dropped: dropped HOST
dropped() {
    on "$1" nft list counter inet networkdb-tunnels dropped | awk '$1 == "packets" { print $2 }'
}

# Succeeds if that number has a value: has_dropped HOST COUNT
has_dropped() {
    [ "$(dropped "$1")" = "$2" ]
}

# bats test_tags=push
@test "services of an encrypted network work, and their ports see the address of the client" {
    local host protocol
    start
    on 1 networkdb service create --network app --publish 8080:80 --publish 8080:80/udp web
    server 1 web1 --service web
    server 2 web2 --service web
    server 3 client
    # A server that binds to no address would reply from that of another interface. With IPv4, the gateway is one.
    inside web2 sh -ec "ip link add own up type veth peer other; ip address add 2001:db8:2::1/64 dev own nodad; ip link set other up
        ip -6 route add default dev own metric 1"
    eventually served_by web1,web2 "$(on 1 networkdb service ls | grep -o '10\.50\.0\.[0-9]*' | head -n 1)" 80 inside client
    for host in 1 2 3; do
        for protocol in tcp udp; do
            eventually outside_gets "web1 $OUTSIDE,web2 $OUTSIDE" $protocol "${ADDRESS[$host]}" 8080
            eventually outside_gets "web1 $OUTSIDE_V6,web2 $OUTSIDE_V6" $protocol "fd77::$((host + 1))" 8080
        done
    done
    outside_gets "web1 $OUTSIDE,web2 $OUTSIDE" tcp "${ADDRESS[3]}" 8080 /large
    served_by web1,web2 127.0.0.1 8080 on 2
    served_by web1,web2 "${ADDRESS[2]}" 8080 inside web2
    eventually all_are_good
    rewrites_headers || has_note headers-not-rewritten on 2
    is_good_without headers-not-rewritten on 1
}

@test "a neighbour cannot reach an uplink while the rules of the host are missing" {
    local inner
    needs_refusal
    start --encrypted=false
    on 1 networkdb service create --network app --publish 8080:80 web
    server 2 web2 --service web
    eventually outside_gets "web2 $OUTSIDE" tcp "${ADDRESS[2]}" 8080
    inner=$(on 2 nft list map inet networkdb-ingress ports4 | grep -o '169\.254\.[0-9.]*')
    on_switch "ip route add $inner via ${ADDRESS[2]}"
    on 2 networkdb down
    on 2 nft flush ruleset
    [ "$(on_switch "python3 $CLIENTS ask 1 tcp $OUTSIDE $inner 8080")" = TimeoutError ]
    on 2 tc filter delete dev networkdb0 egress
    outside_gets "web2 $OUTSIDE" tcp "$inner" 8080
}

@test "VXLAN passes only between members, and the host reaches an exposed network" {
    local before send='import socket, sys
client = socket.socket(type=socket.SOCK_DGRAM)
client.sendto(bytes([8, 0, 0, 0]) + (int(sys.argv[2]) << 8).to_bytes(4, "big") + bytes(60), (sys.argv[1], 4789))' vni
    needs_refusal
    start --encrypted=false
    server 1 c1 --ip 10.50.0.11
    server 2 c2 --ip 10.50.0.12
    eventually reaches c2 10.50.0.11
    on 2 networkdb expose app
    eventually served_by c1 10.50.0.11 80 on 2
    eventually all_are_good
    vni=$(on 2 find /run/networkdb/netns -type f -exec nsenter --net={} ip link ';' | grep -oPm 1 'vxlan\K\d+')
    before=$(dropped 2)
    ip netns exec "tk-$HOSTS-sw" python3 -c "$send" "${ADDRESS[2]}" "$vni"
    # A datagram with another VNI could hide one with ours.
    inside c2 python3 -c "$send" "${ADDRESS[1]}" 1
    fails_with 'not permitted' on 2 setpriv --reuid 65534 /usr/bin/python3 -c "$send" "${ADDRESS[1]}" 1
    eventually has_dropped 2 $((before + 3))
}

@test "WireGuard sends from an address that the route does not select" {
    on 2 ip address add 10.77.0.50/24 dev eth0
    on 1 networkdb init 3>&-
    on 1 nft 'add table ip own; add chain ip own in { type filter hook input priority 0; }
        add rule ip own in udp dport 4788 ip saddr . udp sport != { 10.77.0.50 . 4788 } drop'
    join 2 --advertise-addr 10.77.0.50
    on 1 networkdb network create app --subnet 10.50.0.0/24
    server 1 c1 --ip 10.50.0.11
    server 2 c2 --ip 10.50.0.12
    eventually reaches c2 10.50.0.11
    eventually on 2 networkdb status
    on 2 nft list table inet networkdb-source
}

@test "hosts behind a NAT work, and name the cause if they need a relay" {
    needs_refusal
    router 1 random
    router 2 random
    move_in 2 1
    move_in 3 2
    start
    server 1 c1 --ip 10.50.0.11
    server 2 c2 --ip 10.50.0.12
    eventually reaches c2 10.50.0.11
    # Host 3 counts as down if host 2 has never heard from it.
    eventually has_finding 'path-needs-relay|host-down' on 2
    [[ $FINDING == *'a privileged container'* ]]
}
