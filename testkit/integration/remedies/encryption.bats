# The remedies of findings about WireGuard and the gossip key.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load ../lib/encryption
load ../lib/remedies

KEYS=/var/lib/networkdb/gossip.key

# Succeeds if host 1 has the old and the new key of a rotation.
has_two_keys() {
    (($(on 1 grep -c '^[^#]' $KEYS) > 1))
}

# Kills the agent of host 1 during a rotation, and starts another one. Fails if the rotation was faster.
interrupt_rotation() {
    local agent
    agent=$(agent_on 1)
    on 1 timeout 30 sh -c "networkdb key rotate & until [ \$(grep -c '^[^#]' $KEYS) -gt 1 ]; do sleep 0.01; done; kill -KILL $agent; wait" 3>&-
    eventually ended "$agent" || return
    on 1 networkdb up 3>&- || return
    has_two_keys
}

@test "a rotation of the key is interrupted" {
    pair
    earlier=$(on 1 networkdb token)
    patiently interrupt_rotation
    follow 'rotation-unfinished' on 1
    works 1 2
    run ! has_two_keys
    fails_with 'uses a gossip key that this one does not have' on 3 sh -c "$earlier"
}

@test "a host joins while a rotation of the key is not finished" {
    pair
    patiently interrupt_rotation
    on 3 sh -c "$(on 1 networkdb invite)" 3>&-
    follow 'rotation-unfinished' on 3
    eventually on 3 networkdb status --all
    run ! has_two_keys
}

# bats test_tags=wireguard-process
@test "the module for TUN devices is not loaded" {
    needs_wireguard_process
    stand_in modprobe <<<'[ "$*" = tun ]; umount /dev/net'
    own_mounts 'mount -t tmpfs tmpfs /dev/net'
    init_cluster on 1
    mounted 2 sh -c "$(on 1 networkdb invite)" 3>&-
    on 1 networkdb network create first
    follow 'cannot-encrypt' mounted 2 '/dev/net/tun cannot be opened'
    eventually on 2 networkdb status
    containers 1 2
}

@test "another program has the port of WireGuard" {
    init_cluster on 1
    on 2 python3 "$BATS_TEST_DIRNAME/../tools/packets.py" answer other 4790 >"$BATS_TEST_TMPDIR/other" 2>&1 3>&- &
    eventually grep listening "$BATS_TEST_TMPDIR/other"
    join 2
    configure 2 '{"wireguard-port": 4790}'
    restart 2
    on 1 networkdb network create first
    follow 'cannot-encrypt' on 2 'another program has its UDP port 4790'
    containers 1 2
}
