# Hosts get a path through VPNs, firewalls, forwarded ports and narrow lines.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load ../lib/encryption
load ../lib/life
load ../lib/homes
load ../lib/nat
load mesh

@test "a home with a VPN for all traffic runs containers" {
    mixed_hosts server home
    vpn 2 1420
    named_init 1
    named_join 2
    containers 1 2
    [ "$(mtu_of 2)" = 1278 ]
    transfers 1 2
    transfers 2 1
}

@test "a VPN that comes later lowers the MTU, and new containers start after a restart" {
    mixed_cluster server home
    containers 1 2
    vpn 2 1300
    eventually prints 1166 mtu_of 2
    restart_all 2
    on 2 networkdb run --network app --name new -- true
    works 1 2
    transfers 1 2
}

@test "a VPN that the packets for the server do not take costs no MTU" {
    mixed_hosts server home
    vpn 2 1300
    in_network 2 'ip route add 10.77.0.0/24 via 192.168.1.1'
    named_init 1
    named_join 2
    containers 1 2
    [ "$(mtu_of 2)" = 1358 ]
    transfers 2 1
}

@test "the MTU follows a rule for routes" {
    mixed_hosts server home
    vpn 2 1420
    in_network 2 'ip rule delete not fwmark 51820 table 51820'
    named_init 1
    named_join 2
    containers 1 2
    [ "$(mtu_of 2)" = 1358 ]
    in_network 2 'ip rule add priority 32765 table 51820'
    eventually prints 1278 mtu_of 2
    works 1 2
}

@test "the neighbour of a host with forwarded ports joins over the LAN" {
    mixed_hosts home neighbour plain
    forward 1
    named_init 1 --advertise-addr 10.77.0.101
    named_join 2
    named_join 3
    containers 1 2 3
    eventually have_path 1 2 direct
    # The router must not give the forwarded port to the neighbour.
    redial 1 10.77.0.101
    prints :14788 on 2 ss -Hlun
    works 1 2 3
    eventually have_path 1 3 direct
    on_router 1 'ip link set wan down'
    transfers 2 1
}

@test "a home follows the name of a router that forwards ports" {
    mixed_hosts home neighbour home
    forward 1
    name_is 10.77.0.101
    named_init 1 --advertise-addr 10.77.0.101
    named_join 2
    on 1 cat "$STATE_DIR"/gossip.key | (umask 077 && cat >"$BATS_TEST_TMPDIR/key")
    keyed_up 3 --peer "$NAME"
    containers 1 2 3
    redial 1 10.77.0.111
    name_is 10.77.0.111
    works 1 2 3
}

@test "a cloud server without the flag takes a home, and its token leads to it from then on" {
    mixed_hosts home home home
    in_network 1 'ip address flush dev eth0; ip address add 192.168.7.10/24 dev eth0'
    on_router 1 'ip address add 192.168.7.1/24 dev lan'
    in_network 1 'ip route replace default via 192.168.7.1'
    forward 1 192.168.7.10
    keyed_up 1 --encrypted --peer 192.168.7.10
    keyed_up 2 --peer 10.77.0.101
    eventually sees 2 alive 1
    named_join_with_token 3
    containers 1 2 3
}

@test "a host with forwarded ports and a neighbour takes the new address of its router" {
    mixed_hosts home neighbour plain
    forward 1
    named_init 1 --advertise-addr 10.77.0.101
    named_join 2
    named_join 3
    containers 1 2 3
    redial 1 10.77.0.111
    eventually --within 60 prints 10.77.0.111 advertised 1
    eventually transfers 3 1
    eventually transfers 3 2
    has_finding 'address-replaced: networkdb up --advertise-addr 10.77.0.111' on 1
    named_up 1 --advertise-addr 10.77.0.111
    works 1 2 3
}

@test "a neighbour uses the LAN although the router returns its packets" {
    mixed_hosts home neighbour
    forward 1
    on_router 1 "ip address add 198.18.0.1/32 dev lo
        nft 'add rule ip home ports ip daddr 198.18.0.1 dnat to 192.168.1.10; add rule ip home out ct status dnat masquerade'"
    named_init 1 --advertise-addr 198.18.0.1
    named_join 2
    eventually prints 240.0 advertised 2
    eventually are_members 1 2
    containers 1 2
    on_router 1 'sysctl -qw net.ipv4.ip_forward=0; ip address delete 198.18.0.1/32 dev lo'
    transfers 2 1
}

@test "a host with IPv6 behind a router that only filters needs no change" {
    mixed_hosts ipv6-only ipv6-only
    on_switch "ip link set p2 nomaster; sysctl -qw net.ipv6.conf.p2.disable_ipv6=0 net.ipv6.conf.all.forwarding=1
        ip address add 2001:db8:2::1/64 dev p2 nodad
        nft 'add table ip6 home; add chain ip6 home through { type filter hook forward priority filter; }
            add rule ip6 home through oifname p2 ct state new drop'"
    in_network 2 'ip address flush dev eth0 scope global; ip address add 2001:db8:2::2/64 dev eth0 nodad; ip -6 route replace default via 2001:db8:2::1'
    named_init 1
    named_join 2
    containers 1 2
    commands_work 1
}

# bats test_tags=kernel
@test "a member with a public address turns a VPN on and off" {
    mixed_cluster server public
    containers 1 2
    vpn 2 1500
    eventually has_note host-hidden on 2
    works 1 2
    commands_work 1
    in_network 2 'ip link delete wg0'
    eventually is_good_without host-hidden on 2
    works 1 2
    [ "$(advertised 2)" = 198.18.2.2 ]
}

@test "two members get firewalls later, and stay hidden over a restart" {
    mixed_cluster server public public
    containers 1 2 3
    filter 2
    filter 3
    on_switch 'conntrack --flush 2>/dev/null'
    for host in 2 3; do eventually --within 60 has_note host-hidden on $host; done
    commands_work 2
    restart_all 2 3
    works 1 2 3
    commands_work 3
}

@test "a host whose router has lost its forwarded ports keeps a path" {
    mixed_hosts server home
    forward 2
    named_init 1
    named_join 2 --advertise-addr 10.77.0.102
    containers 1 2
    on_router 2 'nft flush chain ip home ports; conntrack --flush 2>/dev/null'
    eventually --within 60 has_note host-hidden on 2
    works 1 2
    commands_work 1
}

# Creates a further network with more services than one packet holds: many_services MTU
many_services() {
    on 1 networkdb network create more --mtu "$1"
    for service in {1..20}; do on 1 networkdb service create --network more "service$service"; done
}

# Joins a home with a narrow line to a cluster with many services: joins_over_line BYTES MTU JOIN
joins_over_line() {
    mixed_hosts server home
    narrow 2 "$1"
    named_init 1
    on 1 networkdb network create app --subnet 10.50.0.0/24 --mtu "$2"
    many_services "$2"
    "$3" 2
    add_container 1
    add_container 2
    works 1 2
    transfers 1 2
    on 2 networkdb service create --network app last
    commands_work 1
}

@test "gossip passes a line that loses packets above 1,400 bytes" {
    joins_over_line 1400 1200 named_join
}

@test "gossip passes a line that loses packets above 800 bytes" {
    # The answer to an invitation is larger than that, and takes no tunnel. `join` then advises a token.
    joins_over_line 800 640 named_join_with_token
}

@test "gossip passes a narrow line outside of the tunnels" {
    mixed_hosts plain home
    forward 2
    narrow 2 1300
    plain named_init 1
    on 1 networkdb network create app --subnet 10.50.0.0/24 --mtu 1200
    on_router 2 'nft add rule ip home ports iifname wan udp dport 4789 dnat to 192.168.1.10'
    many_services 1200
    named_join 2 --advertise-addr 10.77.0.102
    add_container 1
    add_container 2
    works 1 2
    transfers 1 2
}

@test "a server with only the two ports of the manual is good" {
    mixed_hosts server home
    in_network 1 "nft 'add table inet own; add chain inet own in { type filter hook input priority 0; }
        add rule inet own in iifname eth0 tcp dport 7947 accept; add rule inet own in iifname eth0 udp dport 4788 accept
        add rule inet own in ct state established,related accept; add rule inet own in iifname eth0 drop'"
    named_init 1 -o json | grep '"findings": \[\]'
    named_join 2
    on 1 networkdb status
    containers 1 2
}
