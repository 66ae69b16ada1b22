# No packet of a cluster that encrypts leaves in the clear, or goes to the wrong host.

# bats file_tags=release

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load ../lib/encryption
load ../lib/remedies

# Cuts a host off: cut_off HOST
cut_off() {
    on_switch "ip link set p$1 down"
}

reconnect() {
    on_switch "ip link set p$1 up"
}

# Succeeds if a host has a network, and it is encrypted: is_encrypted NAME HOST
is_encrypted() {
    on "$2" networkdb network ls | grep " $1 .* yes\$"
}

# bats test_tags=push
@test "a host that is cut off creates no plain network in an encrypted cluster" {
    plain init_cluster on 1
    join 2
    on 1 networkdb network create before
    cut_off 2
    cut_off 3
    on 1 networkdb up --encrypted
    run -1 join_with_token 3
    on 3 networkdb network create early
    is_encrypted early 3
    # This host cannot notice that the setting has changed.
    eventually on 2 networkdb network create unaware
    reconnect 2
    reconnect 3
    for host in 1 2 3; do
        eventually is_encrypted early $host
        eventually is_encrypted unaware $host
        on $host networkdb network ls | grep ' before .* no$'
    done

    on 1 networkdb down
    cut_off 1
    on 1 sh -c 'cd /var/lib/networkdb; rm key node.json state.redb'
    on 1 networkdb up 3>&-
    eventually on 1 networkdb network create forgotten
    is_encrypted forgotten 1
}

@test "a container without its route sends nothing in the clear through a bridge that leads to other hosts" {
    in_network 1 'ip link add br-lan up type bridge; ip address flush dev eth0; ip link set eth0 master br-lan
        ip address add 10.77.0.2/24 dev br-lan; ip route replace default via 10.77.0.1'
    cluster
    talk 1 2 3
    capture
    inside c1 ip route del 10.50.0.0/24
    wire_is_clean

    # The same holds for a container on a bridge of any name. Its own subnet stays open, also inside the encrypted one.
    ip netns add "$HOSTS-other"
    in_network 1 "ip link add cni0 up type bridge; ip address add 10.50.0.249/29 dev cni0; sysctl -qw net.ipv4.ip_forward=1
        ip link add guest up master cni0 type veth peer eth0 netns $HOSTS-other"
    inside other sh -ec 'ip address add 10.50.0.250/29 dev eth0; ip link set eth0 up; ip route add default via 10.50.0.249'
    inside other python3 "$WIRE" talk 10.50.0.12 >/dev/null 2>&1 3>&- &
    eventually prints 'oif "cni0" ip daddr 10.50.0.248/29 accept' on 1 nft list table inet networkdb-tunnels
    wire_is_clean
}

@test "a member that claims the tunnel address of another host is a finding, and takes nothing" {
    init_cluster on 1
    join 2
    join 3
    containers 1 2
    configure 3 '{"data-path-addr": "10.77.0.3"}'
    in_network 3 'ip address add 10.77.0.3/32 dev lo; sysctl -qw net.ipv4.conf.all.arp_ignore=1'
    restart 3
    patiently has_finding wireguard-claimed on 1
    reaches c1 10.50.0.12
    on 1 networkdb key rotate --remove "$(id_of 3)"
    works 1 2
}
