# Hosts behind a NAT, and relays. nat/relays.bats has more routers and faults.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load ../lib/encryption
load ../lib/homes
load ../lib/nat

# bats test_tags=push
@test "two homes join with the printed command, and talk directly or through the server" {
    mixed_hosts server home home
    named_init 1
    prints 'behind a NAT .* through WireGuard, at 240\.0\.' named_join 2
    # The invitation of a host at home names the server.
    as_named 3 sh -c "$(on 2 networkdb invite)"
    containers 1 2 3
    eventually have_path 2 3 direct
    talk 1 2 3
    capture

    gap 2 3 cut_off 10.77.0.102 10.77.0.103
    eventually have_path 2 3 'via host1'
    transfers 2 3
    prints 'encrypted, via host1' on 2 networkdb check c2 c3
    prints 'c1 .*c2 .*c3 ' on 3 networkdb ps
    on 3 networkdb key rotate
    on 2 networkdb network create second
    eventually on 2 networkdb status --all

    # The kernels relay, and an agent that starts keeps the path.
    inside c2 ping -i 0.05 10.50.0.13 >"$BATS_TEST_TMPDIR/pings" 3>&- &
    for host in 1 2 3; do on $host networkdb down; done
    grows "$BATS_TEST_TMPDIR/pings"
    for host in 3 2 1; do named_up $host; done
    works 1 2 3
    no_ping_is_lost "$BATS_TEST_TMPDIR/pings"

    gap 2 3 redial 2 10.77.0.112
    eventually have_path 2 3 direct
    wire_is_clean
}
