# Our part of the firewall of a host. Host 1 is 10.77.0.2.

# bats file_tags=nightly, also:fast-path-mode

load ../lib/helpers
load ../lib/firewall

setup() {
    export HOSTS
    add_hosts
}

teardown() {
    down
}

# Starts a server in a container that answers datagrams with its name: answer NAME PORT
answer() {
    inside "$1" python3 "$PACKETS" answer "$1" "$2" >"$BATS_TEST_TMPDIR/$1" 2>&1 3>&- &
    eventually grep -q listening "$BATS_TEST_TMPDIR/$1"
}

# Succeeds if the last line of a file is a text: ends_with FILE TEXT
ends_with() {
    [ "$(tail -n 1 "$1")" = "$2" ]
}

# Sends VXLAN to host 1, and succeeds if a server has printed it: arrives SERVER VNI ADDRESS TEXT COMMAND_PREFIX...
arrives() {
    "${@:5}" python3 "$PACKETS" vxlan 10.77.0.2 "$2" "$3" "$4" || return
    grep -qx "$4" "$BATS_TEST_TMPDIR/$1"
}

@test "the rules of the operator come first, and a port on loopback stays there" {
    for program in iptables ip6tables; do
        on 1 sh -ec "$program -P FORWARD DROP; $program -N DOCKER-USER; $program -A DOCKER-USER -j RETURN
            $program -I FORWARD -j DOCKER-USER"
    done
    add_lan 1
    start_agent 1
    create 1 app --driver bridge --subnet 192.168.91.0/24 --subnet fd00:91::/64
    container 1 app web --publish 8080:80 --publish 127.0.0.1:8081:80
    serve web
    eventually receives web 10.77.0.2/8080 on 2
    eventually reaches web fd00:70::2

    on 1 iptables -I DOCKER-USER -s 10.77.0.3 -j DROP
    is_closed 10.77.0.2/8080 on 2
    on 1 ip6tables -I DOCKER-USER -d fd00:70::2 -j DROP
    is_unreachable fd00:70::2 inside web
    receives web 10.77.0.2/8080 on 3
    on 1 iptables -A FORWARD -s 10.77.0.4 -j REJECT
    eventually fails_with refused on 3 bash -c ': </dev/tcp/10.77.0.2/8080'
    on 1 networkdb status

    receives web 127.0.0.1/8081 on 1
    inside lan sh -ec 'sysctl -qw net.ipv4.conf.eth0.route_localnet=1; ip route add 127.0.0.1 via 192.168.70.1'
    receives web 192.168.70.1/8080 inside lan
    is_closed 127.0.0.1/8081 inside lan
}

# Moves a port while a client sends to it, on a host that tracks so many other flows: move_port COUNT
move_port() {
    start_agent 1
    create 1 app
    create 1 other
    container 1 other first
    on 1 sysctl -qw net.netfilter.nf_conntrack_udp_timeout=600
    on 1 python3 -c "import socket
client = socket.socket(type=socket.SOCK_DGRAM)
for port in range($1):
    client.sendto(b'', ('127.0.0.9', 10000 + port))"
    answers=$BATS_TEST_TMPDIR/answers
    on 2 python3 "$PACKETS" ask 10.77.0.2 5002 >"$answers" 3>&- &
    eventually ends_with "$answers" none
    container 1 app old --publish 5002:5000/udp
    answer old 5000
    eventually ends_with "$answers" old
    on 1 conntrack -L -p udp | grep 'dport=5002 .* sport=5000 '
    on 1 networkdb detach --network app old
    # A later container gets the same address in the gateway network.
    prints_no 'dport=5002 .* sport=5000 ' on 1 conntrack -L -p udp
    container 1 other bystander
    answer bystander 5000
    grows "$answers" 3
    container 1 app new --publish 5002:5000/udp
    answer new 5000
    eventually ends_with "$answers" new
    prints_no bystander cat "$answers"
    (($(on 1 conntrack --count) >= $1))
}

@test "the flows that a container has opened end with it" {
    start_agent 1
    create 1 app
    container 1 app first
    container 1 app old
    on 1 sysctl -qw net.netfilter.nf_conntrack_udp_timeout=600
    inside first bash -c 'echo >/dev/udp/10.77.0.3/5001'
    inside old bash -c 'echo >/dev/udp/10.77.0.3/5002'
    on 1 conntrack -L -p udp | grep 'dport=5002 '
    on 1 networkdb detach --network app old
    eventually prints_no 'dport=5002 ' on 1 conntrack -L -p udp
    on 1 conntrack -L -p udp | grep 'dport=5001 '
}

@test "a flow that began without our rules starts again when they return" {
    start_agent 1
    create 1 app
    container 1 app client
    on 1 sysctl -qw net.netfilter.nf_conntrack_udp_timeout=600
    inside client bash -c 'echo >/dev/udp/10.77.0.3/5001'
    kill -STOP "$(agent_on 1)"
    on 1 nft 'flush ruleset; table inet other { chain forward { type filter hook forward priority 0; ct state invalid drop; }; }'
    inside client bash -c 'echo >/dev/udp/10.77.0.3/5002'
    on 1 conntrack -L -p udp | grep 'dport=5002 '
    kill -CONT "$(agent_on 1)"
    eventually prints_no 'dport=5002 ' on 1 conntrack -L -p udp
    on 1 conntrack -L -p udp | grep 'dport=5001 '
}

@test "a container inherits no flows from one that an earlier agent has connected" {
    start_agent 1
    create 1 app
    container 1 app old
    on 1 sysctl -qw net.netfilter.nf_conntrack_udp_timeout=600
    container 1 app second
    inside second bash -c 'echo >/dev/udp/10.77.0.3/5002'
    restart_agent 1 KILL
    for name in old second; do eventually on 1 networkdb detach --network app $name; done
    restart_agent 1 KILL
    eventually container 1 app new
    on 1 conntrack -L -p udp | grep 'dport=5002 '
    container 1 app heir
    prints_no 'dport=5002 ' on 1 conntrack -L -p udp
    # For each address of a port, the kernel searches all flows when the container ends.
    prints_no 0 on 1 sh -c 'cat /proc/sys/net/ipv6/conf/nd*/addr_gen_mode'
}

@test "a flow of datagrams follows its published port" {
    move_port 0
}

@test "it also does among so many flows that the kernel selects them" {
    move_port 20000
}

# bats test_tags=push
@test "VXLAN with our VNIs is accepted from members only" {
    plain start_agent 1
    create 1 app --vni 5000
    address=$(container 1 app web)
    answer web 9000
    # An overlay of another program shares the port.
    ip netns add "$HOSTS-swarm"
    on 1 ip link add swarm netns "$HOSTS-swarm" type vxlan id 4097 dstport 4789
    inside swarm sh -ec 'ip address add 10.9.9.1/24 dev swarm; ip link set swarm up; ip route add default dev swarm'
    answer swarm 9000
    start_agent 2
    eventually arrives web 5000 "$address" member on 2

    # The last packet shows that the others had their time.
    only_members_arrive() {
        on 3 python3 "$PACKETS" vxlan 10.77.0.2 5000 "$address" stranger
        eventually arrives swarm 4097 10.9.9.1 "$1" on 3
        on 2 python3 "$PACKETS" vxlan 10.77.0.2 5000 "$address" "$1"
        eventually grep -qx "$1" "$BATS_TEST_TMPDIR/web"
        prints_no stranger cat "$BATS_TEST_TMPDIR/web"
    }
    # Its packets would leave with the address of a member.
    create 2 local --driver bridge
    container 2 local guest
    inside guest python3 "$PACKETS" vxlan 10.77.0.2 5000 "$address" stranger
    create 1 local --driver bridge --subnet 192.168.92.0/24
    container 1 local forger
    inside forger sh -ec 'ip address add 10.77.0.3/32 dev eth0; ip route add 10.77.0.2 via 192.168.92.1 src 10.77.0.3'
    inside forger python3 "$PACKETS" vxlan 10.77.0.2 5000 "$address" stranger
    only_members_arrive running
    on 1 nft list counter inet networkdb-tunnels dropped | grep 'packets 2 '
    on 1 nft flush ruleset
    eventually on 1 nft list table inet networkdb-tunnels
    only_members_arrive reloaded
    for host in 2 1; do
        pid=$(agent_on "$host")
        kill -9 "$pid"
        eventually ended "$pid"
    done
    only_members_arrive stopped
    start_agent 1
    only_members_arrive restarted

    start_agent 2
    eventually on 1 sh -c "networkdb status | grep 'sees 2 hosts'"
    on 2 networkdb leave --force
    eventually prints_no 10.77.0.3 on 1 nft list set inet networkdb-tunnels members4
}

@test "the host routes for nobody else, keeps its IPv6 route, and is as before after leave" {
    add_lan 1
    on 1 sh -ec 'sysctl -qw net.ipv4.conf.all.accept_redirects=0; iptables -N DOCKER-USER; iptables -I FORWARD -j DOCKER-USER
        ip address add fd00:77::2/64 dev eth0 nodad'
    on 2 sh -ec 'ip route add 192.168.70.0/24 via 10.77.0.2; sysctl -qw net.ipv6.conf.eth0.disable_ipv6=0
        ip address add fd00:77::3/64 dev eth0 nodad; ip route add fd00:70::/64 via fd00:77::2'
    learns_route() {
        inside lan python3 "$PACKETS" advertise eth0 || return
        on 1 ip -6 route show default | grep 'proto ra'
    }
    eventually learns_route
    eventually is_settled 1
    before=$(snapshot on 1)

    init_cluster on 1
    on 1 networkdb network create app
    on 1 networkdb run --network app --name out --publish 8080:80 -- ping -c 1 192.168.70.2
    on 1 networkdb network create both --driver bridge --subnet 192.168.91.0/24 --subnet fd00:91::/64
    eventually on 1 networkdb run --network both --name out -- ping -c 1 -W 1 fd00:77::3
    is_unreachable 192.168.70.2 on 2
    is_unreachable fd00:70::2 on 2
    on 1 ip -6 route show default | grep 'proto ra'
    on 1 ip -6 route del default
    eventually learns_route

    on 1 sh -ec 'networkdb down; nft delete table inet networkdb-forwarding; networkdb up'
    eventually on 1 nft list table inet networkdb-forwarding
    is_unreachable 192.168.70.2 on 2
    on 1 networkdb leave --force
    diff <(echo "$before") <(snapshot on 1)
}
