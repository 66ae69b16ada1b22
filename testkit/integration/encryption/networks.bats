# Encrypted networks, and the rotation of the gossip key. TESTKIT_STEPS and TESTKIT_SEED select the random steps.

# bats file_tags=release, also:kernel-suites

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load ../lib/encryption
load ../lib/remedies

# Succeeds if the container of host 2 gets a datagram that host 1 sends in plain VXLAN: gets_clear_frame
gets_clear_frame() {
    local vni
    vni=$(on 1 networkdb network inspect app | awk '/VNI:/ { print $2 }')
    on 1 python3 "$BATS_TEST_DIRNAME/../tools/packets.py" vxlan 10.77.0.3 "$vni" 10.50.0.12 "$1"
    # This one follows the same way as the frame would.
    inside c1 bash -c "echo after-$1 >/dev/udp/10.50.0.12/9000"
    eventually grep "after-$1" "$BATS_TEST_TMPDIR/received"
    grep -x "$1" "$BATS_TEST_TMPDIR/received"
}

# bats test_tags=push, kernel
@test "a plain network shows its packets and takes clear frames, and after the conversion it does neither" {
    run -0 plain init_cluster on 1
    [[ $output == *'is not encrypted.'* && $output != *--encrypted* ]]
    join 2
    join 3
    containers 1 2 3
    fails_with 'network update app --encrypted' on 2 networkdb network create --encrypted app
    eventually prints 'in the clear' on 1 networkdb check c1 c2
    inside c2 python3 "$BATS_TEST_DIRNAME/../tools/packets.py" answer c2 9000 >"$BATS_TEST_TMPDIR/received" 2>&1 3>&- &
    eventually grep listening "$BATS_TEST_TMPDIR/received"
    talk 1 2 3
    capture
    eventually exceeds clear 100
    gets_clear_frame plain
    inside c2 sh -c 'sleep 1000 | busybox nc -l -p 7000' >"$BATS_TEST_TMPDIR/stream" 3>&- &
    eventually prints :7000 inside c2 ss -ltn
    inside c1 bash -c 'while echo line; do sleep 0.02; done >/dev/tcp/10.50.0.12/7000' 3>&- &
    grows "$BATS_TEST_TMPDIR/stream"

    on 3 networkdb down
    fails_with 'stays as it is' on 1 networkdb network update app --encrypted
    on 3 networkdb up
    eventually on 1 curl -sf --unix-socket "$AGENT_SOCKET" -X POST 'localhost/v1/definitions/networks/app/encrypt?dry_run=true'
    run -0 on 1 networkdb network update app --encrypted
    [[ $output == *'MTU becomes 1390'*'has confirmed'* ]]
    capture
    works 1 2 3
    grows "$BATS_TEST_TMPDIR/stream" 50
    eventually inside c1 ping -c 1 -W 1 -M 'do' -s 1362 10.50.0.12
    eventually fails_with 'too long' inside c1 ping -c 1 -M 'do' -s 1363 10.50.0.12
    prints '^50000$' in_overlay 2 'unshare --mount sh -c "mount -t sysfs sysfs /sys && cat /sys/class/net/vxlan*/gro_flush_timeout"'
    # The packets of a container without its interface must not take its default route.
    inside c3 ip route del 10.50.0.0/24
    wire_is_clean
    inside c3 ip route add 10.50.0.0/24 dev eth0
    run ! gets_clear_frame encrypted
    grep after-encrypted "$BATS_TEST_TMPDIR/received"
    on 3 networkdb network ls | grep ' app .* yes$'
    eventually prints 'directions, encrypted' on 3 networkdb check c1 c2
}

# bats test_tags=kernel
@test "restarts and rotations lose no packet, end the tokens, and show no key" {
    # An operator's own tunnel may have any port.
    on 3 python3 "$BATS_TEST_DIRNAME/../tools/packets.py" answer other 4788 >"$BATS_TEST_TMPDIR/other" 2>&1 3>&- &
    eventually grep listening "$BATS_TEST_TMPDIR/other"
    init_cluster on 1 | grep 'UDP port 4788'
    join 2
    join 3
    eventually prints 'is encrypted.*UDP port 4787' on 3 networkdb up
    containers 1 2 3
    before=$(on 1 networkdb token)
    capture
    inside c1 ping -i 0.02 10.50.0.12 >"$BATS_TEST_TMPDIR/pings" 3>&- &
    grows "$BATS_TEST_TMPDIR/pings"
    signal 2 KILL '^networkdb agent'
    on 1 sh -c 'networkdb down && networkdb up'
    on 2 networkdb up
    for host in 1 2; do
        eventually prints '(.*has the new key){3}' on $host networkdb key rotate
    done
    no_ping_is_lost "$BATS_TEST_TMPDIR/pings"
    wire_is_clean
    works 1 2 3
    fails_with 'token is no longer valid' on 3 sh -c "$before"

    wireguard=$(in_tunnel 1 "wg show \$DEV private-key")
    # shellcheck disable=SC2016 # The shell of the host expands it.
    on 1 sh -c 'cd "$0"; networkdb support; tar -xzOf networkdb-support-*.tar.gz
        curl -s --unix-socket /run/networkdb/networkdb.sock localhost/config localhost/logs; cat /var/lib/networkdb/agent.log; ps axeww' "$BATS_TEST_TMPDIR" >"$BATS_TEST_TMPDIR/shown"
    grep -aq 'namespaces/\|_wireguard' "$BATS_TEST_TMPDIR/shown"
    for key in "$wireguard" "$(on 1 grep -v '^#' /var/lib/networkdb/gossip.key)"; do
        run -1 grep -ac -e "$key" -e "$(base64 -d <<<"$key" | od -An -tx1 | tr -d ' \n')" "$BATS_TEST_TMPDIR/shown"
    done
}

# bats test_tags=kernel
@test "a removed host reaches nothing, and one that was left out returns with its state" {
    cluster
    fails_with 'cannot remove itself' on 1 networkdb key rotate --remove "$(id_of 1)"
    fails_with 'there is no host' on 1 networkdb key rotate --remove host9
    second=$(id_of 2)
    third=$(id_of 3)
    on 2 networkdb down
    fails_with "$second" on 1 networkdb key rotate --remove "$third"
    # A thief does not let the agent obey.
    signal 3 STOP '^networkdb agent'
    eventually reaches c3 10.50.0.11
    run -0 on 1 networkdb key rotate --remove "$third" --force
    [[ $output == *10.77.0.2*'has the new key'*10.77.0.3*'left out'*10.77.0.4*removed* ]]
    loses_contact c3 10.50.0.11
    loses_contact c2 10.50.0.11
    join 2
    [ "$(id_of 2)" = "$second" ]
    signal 3 CONT '^networkdb agent'
    works 1 2
    prints_no "$third" on 2 networkdb node ls
    gets_no_reply c3 10.50.0.12

    # The host knows of its removal only if that was sent before the host counted as down.
    fails_with 'first run: networkdb leave --force' join 3
    gets_no_reply c3 10.50.0.11
    on 3 networkdb leave --force
    prints_no wireguard on 3 ls /run/networkdb/netns
    join 3
    eventually restore 3
    works 1 2 3
}

# bats test_tags=wireguard-process
@test "a host without WireGuard refuses containers, and a closed port is a finding" {
    needs_wireguard_process
    init_cluster on 1
    join 2
    containers 1 2
    on 3 unshare --mount --propagation slave sh -c "mount -t tmpfs tmpfs /dev/net; $(on 1 networkdb invite)"
    eventually prints 'refuses the containers.*/dev/net/tun cannot be opened' on 3 networkdb up
    ip netns add "$HOSTS-c3"
    fails_with 'app is encrypted, and this host cannot encrypt' on 3 networkdb attach --network app --name c3 --netns "/run/netns/$HOSTS-c3"
    eventually has_finding 'cannot-encrypt: modprobe tun' on 3

    in_network 2 "nft 'add table inet own; add chain inet own in { type filter hook input priority 0; }; add rule inet own in udp dport 4789 drop'"
    works 1 2
    in_network 2 'nft add rule inet own in udp dport 4788 drop'
    eventually has_finding 'firewall-closes-port: 4788/udp' on 2
    in_tunnel 1 "ip link del \$DEV"
    eventually fails_with 'closes 4788/udp' on 1 networkdb check c1 c2
    eventually has_finding 'wireguard-blocked: no WireGuard handshake; UDP port 4788' on 1
}

@test "containers behind 1:1 NAT and on a host with a new address stay encrypted" {
    own_subnet 1
    own_subnet 2
    profile_nat 3
    init_cluster on 1
    join 2
    join 3 "${FLAG[3]}"
    containers 1 2 3
    talk 1 2 3
    capture
    in_network 2 'ip -4 address flush dev eth0; ip address add 10.82.0.22/24 dev eth0; ip route add default via 10.82.0.1'
    eventually prints 10.82.0.22 on 1 networkdb node ls
    works 1 2 3
    wire_is_clean
}

@test "no random step lets a clear packet out" {
    cluster
    random_steps "${TESTKIT_STEPS:-25}"
    wire_is_clean
    echo "# $(cat "$BATS_TEST_TMPDIR/wire")" >&3
}
