# Faults of encryption, and its advice.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load ../lib/encryption

setup() {
    export HOSTS
    routed_hosts 4
}

@test "random steps on a plain network show its packets" {
    plain cluster
    random_steps 25
    exceeds clear 100
    echo "# $(cat "$BATS_TEST_TMPDIR/wire")" >&3
}

@test "hosts with IPv6 only encrypt, and a public address gets advice" {
    for host in 1 2 3; do
        in_network $host "ip -4 address flush dev eth0; sysctl -qw net.ipv6.conf.eth0.disable_ipv6=0
            ip address add 2001:db8::$host/64 dev eth0 nodad"
    done
    plain init_cluster on 1 --advertise-addr 2001:db8::1 | grep 'is public.* networkdb up --encrypted'
    on 1 networkdb up --encrypted
    join 2
    join 3
    containers 1 2 3
    talk 1 2 3
    capture
    inside c1 ping -c 1 -W 5 -M 'do' -s 1310 10.50.0.12
    fails_with 'too long' inside c1 ping -c 1 -M 'do' -s 1311 10.50.0.12
    inside c1 ping -i 0.005 10.50.0.12 >"$BATS_TEST_TMPDIR/pings" 3>&- &
    grows "$BATS_TEST_TMPDIR/pings" 400
    no_ping_is_lost "$BATS_TEST_TMPDIR/pings"
    in_tunnel 2 'ip -6 route flush table all'
    works 1 2 3
    wire_is_clean
}

# Succeeds if the device of a host has some peers: has_peers HOST COUNT
has_peers() {
    [ "$(in_tunnel "$1" "wg show \$DEV peers" | wc -l)" = "$2" ]
}

@test "tunnels follow another VXLAN port, wrong endpoints, another namespace, a smaller MTU, and a host with a new key" {
    init_cluster on 1 --data-path-port 4777
    cluster
    for host in 1 2; do
        in_tunnel $host "wg show \$DEV peers | xargs -I KEY wg set \$DEV peer KEY endpoint 10.77.0.$((4 - host)):21771"
    done
    works 1 2 3
    # shellcheck disable=SC2016 # The shell of the host expands it.
    with_mounts 1 'file=$(echo _wireguard-????????????); umount "$file"; unshare --net="$file" true'
    eventually in_tunnel 1 true
    works 1 2 3

    in_network 2 'ip link set eth0 mtu 1400'
    eventually has_finding 'mtu-too-large: network update app --mtu 1278' on 1
    on 1 networkdb network update app --mtu 1278
    eventually inside c1 ping -c 1 -W 1 -M 'do' -s 1250 10.50.0.12

    on 3 networkdb detach --network app c3
    on 3 sh -c 'networkdb down; cd /var/lib/networkdb; rm key node.json state.redb'
    join 3
    eventually restore 3
    eventually reaches c1 10.50.0.13
    has_peers 1 2
    on 3 networkdb leave --force
    eventually has_peers 1 1
}

@test "each fault of the device is repaired by itself, and a host that obeys is removed" {
    cluster
    for kind in $(seq 10 21); do
        [ "$kind" != 16 ] || ! has_kernel_wireguard || continue
        echo "kind $kind"
        take_step "$kind" 2
        works 1 2 3
    done
    on 1 networkdb key rotate --remove "$(id_of 3)"
    gets_no_reply c3 10.50.0.11
    eventually has_finding host-removed on 3
    eventually sees 2 alive 1
    works 1 2
}
