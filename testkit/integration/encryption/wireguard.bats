# The first handshake of WireGuard between two hosts, and the life of the WireGuard process.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load ../lib/encryption

# Drops the first handshake that a host receives, and notes whether the next one arrives before WireGuard repeats one by itself, which it
# does after 5 s. That leaves both hosts as two handshakes do that cross: lose_first_handshake HOST
lose_first_handshake() {
    on "$1" nft -f - <<'END'
table inet fault {
    set seen { type ipv4_addr; flags dynamic; }
    set recent { type ipv4_addr; flags dynamic, timeout; timeout 4800ms; }
    chain input {
        type filter hook input priority -400
        udp dport 4788 @th,64,8 1 ip saddr != @seen add @seen { ip saddr } add @recent { ip saddr } drop
        udp dport 4788 @th,64,8 1 ip saddr @recent counter
    }
}
END
}

@test "hosts whose first handshakes fail do not wait for WireGuard's next attempt, and check blames no port" {
    form_cluster on 1 2
    for host in 1 2; do lose_first_handshake $host; done
    on 1 networkdb network create app
    for host in 1 2; do container $host app c$host; done
    eventually on 1 sh -c 'networkdb ps | grep c2'
    on 1 networkdb check c1 c2
    on 2 nft list table inet fault | grep 'counter packets [1-9]'
    eventually on 1 networkdb status --all
}

# Prints the id of a host's WireGuard process: tunnel_of HOST
tunnel_of() {
    processes "$1" '^networkdb wireguard'
}

# Succeeds if a host has a WireGuard process, and another one than before: is_replaced HOST PID
is_replaced() {
    local pid
    pid=$(tunnel_of "$1") && [ "$pid" != "$2" ]
}

# bats test_tags=wireguard-process, push
@test "the process has no privileges, outlives the agent, and is replaced if it is killed or hangs" {
    needs_wireguard_process
    cluster
    talk 1 2 3
    capture
    tunnel=$(tunnel_of 2)
    grep -x 'CapPrm:.0*' "/proc/$tunnel/status"
    [ "$(ps -o user= "$tunnel")" = nobody ]

    inside c1 ping -i 0.02 10.50.0.12 >"$BATS_TEST_TMPDIR/pings" 3>&- &
    grows "$BATS_TEST_TMPDIR/pings"
    restart_agent 2 KILL
    works 1 2 3
    no_ping_is_lost "$BATS_TEST_TMPDIR/pings"
    [ "$(tunnel_of 2)" = "$tunnel" ]

    for signal in KILL STOP; do
        tunnel=$(tunnel_of 2)
        kill -$signal "$tunnel"
        eventually is_replaced 2 "$tunnel"
        works 1 2 3
    done
    wire_is_clean
    on 2 networkdb leave --force
    eventually fails_with '' tunnel_of 2
}

# bats test_tags=wireguard-process
@test "nothing leaves in the clear if the process ends while its agent is down" {
    needs_wireguard_process
    cluster
    talk 1 2 3
    capture
    on 2 networkdb down
    kill -KILL "$(tunnel_of 2)"
    loses_contact c2 10.50.0.11
    wire_is_clean
    on 2 networkdb up 3>&-
    works 1 2 3
}

# bats test_tags=wireguard-process
@test "the process answers from the address to which a peer has sent" {
    needs_wireguard_process
    cluster
    for host in 1 2; do on $host networkdb down; done
    for host in 1 2; do in_network $host 'nft flush ruleset'; done
    in_network 2 'ip address add 10.77.0.99/24 dev eth0'
    in_network 1 "nft 'add table ip seen; add chain ip seen in { type filter hook input priority -400; }
        add rule ip seen in udp dport 4788 ip saddr 10.77.0.99 counter'"
    in_tunnel 1 "wg set \$DEV peer \$(wg show \$DEV endpoints | awk '/10.77.0.3:/ { print \$1 }') endpoint 10.77.0.99:4788"
    eventually reaches c1 10.50.0.12
    in_network 1 'nft list table ip seen' | grep 'packets [1-9]'
    in_network 2 'ip address del 10.77.0.99/24 dev eth0'
    reaches c2 10.50.0.11
}
