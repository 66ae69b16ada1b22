# The address of a host, and the settings that it gets from its cluster. A cluster that encrypts reaches a host with a wrong address through
# WireGuard, so the cases of such addresses have plain ones.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/remedies
load ../lib/profiles
load ../lib/cluster

@test "a host whose address changes while it is down returns with its containers" {
    cluster
    on 1 networkdb down
    lease 1 10.77.0.21
    on 1 networkdb up
    works 1 2 3
}

@test "a balancer that is no longer needed follows a new address too" {
    cluster
    on 1 networkdb network update app --discovery
    # The MAC address of a balancer is derived from the address of its host.
    balancer_mac() { on 1 networkdb table ls app overlay_peer_table | grep "lb-.*$1" | grep -oE '(..:){5}..'; }
    eventually balancer_mac '10\.77\.0\.2\b'
    before=$(balancer_mac '10\.77\.0\.2\b')
    on 1 networkdb network update app --discovery=false
    on 1 networkdb down
    lease 1 10.77.0.21
    on 1 networkdb up
    works 1 2 3
    has_new_mac() { balancer_mac '10\.77\.0\.21' | grep -v "$before"; }
    eventually has_new_mac
}

@test "two hosts exchange their addresses" {
    cluster
    in_network 2 'ip -4 address flush dev eth0'
    lease 3 10.77.0.3
    lease 2 10.77.0.4
    works 1 2 3
}

@test "a host without its address blames no other, and continues when it returns" {
    cluster
    in_network 2 'ip -4 address flush dev eth0'
    eventually has_finding 'address-lost-with-other: 10.77.0.3' on 2
    [ "$(on 2 networkdb status | wc -l)" = 1 ]
    lease 2 10.77.0.3
    works 1 2 3
}

@test "traffic leaves a private network only by the command of the operator" {
    own_subnet 3
    ip -n "tk-$HOSTS-1" link add wg0 type veth peer name wg0 netns "tk-$HOSTS-2"
    for host in 1 2; do
        in_network "$host" "ip address add 10.8.0.$host/24 dev wg0; ip link set wg0 up"
    done
    init_cluster on 1 | grep -F 'It also has 10.8.0.1 (wg0)'
    on 1 networkdb up --advertise-addr 10.8.0.0/24
    join 2 | grep -F 'Its address is 10.8.0.2 (wg0)'
    containers 1 2
    in_network 1 'ip link del wg0'
    for host in 1 2; do
        eventually has_finding "address-lost-with-other: 10.8.0.$host" on "$host"
    done
    follow 'address-lost-with-other' on 1
    follow 'address-lost-with-other' on 2
    # Neither knows the new address of the other.
    join_with_token 2
    works 1 2
}

@test "a configured address that the host loses is replaced, and reported" {
    init_cluster on 1
    join 2 --advertise-addr 10.77.0.3
    containers 1 2
    lease 2 10.77.0.22
    eventually has_finding 'address-replaced: 10.77.0.3' on 2
    eventually reaches c1 10.50.0.12
    follow 'address-replaced' on 2
    works 1 2
}

@test "a host with a fixed address behind a NAT is told so, and joins with the printed command once ports are forwarded" {
    behind_nat 2
    plain init_cluster on 1
    fails_with 'this host is behind a NAT: the others see it at 10.99.0.2' join 2 --advertise-addr 10.82.0.2
    on_switch 'nft add rule ip router in ip daddr 10.99.0.2 dnat to 10.82.0.2'
    follow 'behind-nat' on 2
    containers 1 2
}

@test "containers follow a new public address of a NAT" {
    profile_nat 2
    init_cluster on 1
    join 2 --advertise-addr 10.99.0.2
    containers 1 2
    on_switch "nft 'flush chain ip router in; flush chain ip router out
        add rule ip router in ip daddr 10.99.0.22 dnat to 10.82.0.2; add rule ip router out iifname p2 snat to 10.99.0.22'
        conntrack --flush"
    eventually reaches c1 10.50.0.12
    eventually has_finding 'address-replaced: 10.99.0.2' on 2
    run_remedies on 2
    works 1 2
}

@test "a NAT that only passes gossip is named" {
    behind_nat 2
    plain init_cluster on 1
    join 2 --advertise-addr 10.99.0.2
    on 1 networkdb network create app
    for host in 1 2; do
        on "$host" networkdb run --network app --name "c$host" -- sleep 100 3>&- &
    done
    eventually has_finding 'nat-closed-for-tunnels: 10.99.0.2' on 2
}

@test "a mistyped address is named, and the printed command mends it" {
    plain init_cluster on 1
    fails_with 'the others see this host at 10.77.0.3' join 2 --advertise-addr 10.77.0.33
    follow 'address-not-reached' on 2
    containers 1 2
    fails_with 'no interface "eth7" with an address; it has 10.77.0.3 (eth0)' on 2 networkdb up --advertise-addr eth7
    works 1 2
}

@test "hosts without a default route form a cluster" {
    for host in 1 2 3; do
        in_network "$host" 'ip route del default; ip link add docker0 type bridge; ip address add 172.17.0.1/16 dev docker0'
    done
    cluster
}

@test "a token that a host cannot use is refused at once" {
    in_network 1 'ip link add nat0 type bridge; ip address add 10.0.2.15/24 dev nat0; ip link set nat0 up'
    in_network 2 'ip link add nat0 type bridge; ip address add 10.0.2.15/24 dev nat0; ip link set nat0 up'
    init_cluster on 1 --advertise-addr nat0
    fails_with 'names only addresses of this host' join_with_token 2
    # A member with both versions would take the host.
    in_network 1 'ip address del fd77::2/64 dev eth0'
    on 1 networkdb up --advertise-addr eth0
    profile_ipv6-only 3
    fails_with 'no route to the host at 10.77.0.2' join_with_token 3
    prints_no . on 3 ls -A /var/lib/networkdb
    # Hosts with both versions join over IPv6.
    in_network 1 'ip address add fd77::2/64 dev eth0 nodad'
    on 1 networkdb up --advertise-addr fd77::/64
    join 2
    join 3
    containers 1 2 3
}

@test "only the host that is cut off again and again is named" {
    cluster
    for _ in 1 2 3; do
        on_switch 'ip link set p3 nomaster'
        eventually sees 2 down 3
        eventually sees 1 down 1
        eventually sees 1 down 2
        on_switch 'ip link set p3 master br0'
        for host in 1 2 3; do
            eventually sees 3 alive "$host"
        done
    done
    name=$(on 3 sed -n 's/.*"node_id": *"\([^"]*\)".*/\1/p' /var/lib/networkdb/node.json)
    for host in 1 2; do
        eventually has_finding "member-flapping: ${name:?}" on "$host"
        [ "$(count_in findings flapping on "$host")" = 1 ]
    done
    eventually has_finding own-flapping on 3
    reports_no member-flapping on 3
}

@test "joining hosts learn the settings of the cluster" {
    init_cluster on 1
    on 1 sed -i 's/"bind-port": 7947/"bind-port": 7000, "data-path-port": 4790, "cluster": "blue"/' /var/lib/networkdb/agent.json
    on 1 sh -c 'networkdb down && networkdb up'
    join 2
    on 2 networkdb invite | on 3 networkdb join -
    containers 1 2 3
    on 3 curl -s --unix-socket "$AGENT_SOCKET" localhost/v1/node | grep -F 10.77.0.4:7000
}

@test "up keeps the key, and names a damaged one" {
    cluster
    key=$(on 2 cat /var/lib/networkdb/gossip.key)
    on 2 sh -c 'networkdb down && rm /var/lib/networkdb/agent.json && networkdb up'
    [ "$(on 2 cat /var/lib/networkdb/gossip.key)" = "$key" ]
    works 1 2 3
    on 2 sh -c 'networkdb down && rm /var/lib/networkdb/gossip.key'
    fails_with 'networkdb invite' on 2 networkdb up
    join 2
    works 1 2 3
    on 2 sh -c 'networkdb down && echo short >/var/lib/networkdb/gossip.key'
    fails_with 'if it is damaged, move the file away' on 2 networkdb up
}

@test "gossip and WireGuard leave from the advertised address" {
    for host in 1 2; do
        in_network $host "ip address add 10.77.0.10$host/24 dev eth0
            nft 'add table ip own; add chain ip own in { type filter hook input priority filter; }
                add rule ip own in ip saddr { 10.77.0.2, 10.77.0.3 } th dport { 4788, 4789, 7947 } counter drop'"
    done
    init_cluster on 1 --advertise-addr 10.77.0.101
    join 2 --advertise-addr 10.77.0.102
    containers 1 2
    on 1 networkdb status --all
    on 1 networkdb leave --force
    prints_no networkdb on 1 nft list tables
}

# bats test_tags=push
@test "a host that advertises an address to which the members have no route learns the one that they see" {
    plain init_cluster on 1
    in_network 2 'ip address add 192.168.99.2/32 dev eth0'
    fails_with 'the others see this host at 10.77.0.3' join 2 --advertise-addr 192.168.99.2
}

@test "in a cluster that encrypts, such a host joins through WireGuard, and is not called alone" {
    init_cluster on 1
    in_network 2 'ip address add 192.168.99.2/32 dev eth0'
    run -0 join 2 --advertise-addr 192.168.99.2
    [[ $output != *alone* ]]
    containers 1 2
    has_note host-hidden on 2
}
