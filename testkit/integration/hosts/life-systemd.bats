# Copies, power cuts and programs that hang, on hosts where systemd starts the agents. The tests build on each other.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/engine
load ../lib/system
load ../lib/podman
load ../lib/remedies

setup_file() {
    export HOSTS
    testkit hosts up "$HOSTS" --hosts 4 >/dev/null
    for host in 1 2; do
        prepare_system $host
        boot $host
        copy_program $host
    done
    form_cluster in_system 1 2
    in_system 1 networkdb network create app
}

teardown() {
    [ -n "${BATS_TEST_COMPLETED:-}" ] || for host in 1 2 3 4; do
        in_system $host sh -c 'networkdb status; journalctl -n 15 -u networkdb' || true
    done
}

teardown_file() {
    remove_systems 1 2 3 4
    testkit hosts down "$HOSTS"
}

# Gives a host that does not run the disk of host 2: copy_image HOST
copy_image() {
    prepare_system "$1"
    system_files 2 tar -c usr/local/bin/networkdb var/lib/networkdb etc/systemd/system etc/passwd etc/group etc/machine-id |
        system_files "$1" tar -x
}

identity() {
    in_system "$1" grep node_id /var/lib/networkdb/node.json
}

# Succeeds if a number of hosts are well: are_well COUNT
are_well() {
    in_system 1 networkdb status --all | grep "good: all $1 hosts"
}

# Succeeds if a program on a host reaches one on host 1: reaches_first HOST
reaches_first() {
    in_system "$1" networkdb run --network app --name "client$RANDOM" -- ping -c 1 -W 1 first
}

@test "a copy that boots while its original is off does not lock it out" {
    original=$(identity 2)
    in_system 2 sync
    power_off 2
    copy_image 3
    copy_image 4
    boot 3
    patiently are_well 2
    boot 2
    patiently are_well 3
    [ "$(identity 2)" = "$original" ]
}

@test "a copy that boots beside its original becomes a member" {
    original=$(identity 2)
    boot 4
    patiently are_well 4
    power_off 2
    boot 2
    patiently are_well 4
    [ "$(identity 2)" = "$original" ]
    in_system 1 systemd-run networkdb run --network app --name first -- sleep 1000
    for host in 2 3 4; do patiently reaches_first $host; done
}

# bats test_tags=wireguard-process
@test "the WireGuard process is replaced if it hangs" {
    needs_wireguard_process
    in_system 1 systemctl kill --signal STOP networkdb-wg
    fails_with '1 packets transmitted, 0 received' reaches_first 2
    patiently reaches_first 2
    patiently are_well 4
}

# bats test_tags=wireguard-process
@test "the WireGuard process returns without the agent" {
    needs_wireguard_process
    in_system 1 systemctl kill --signal STOP networkdb
    for signal in KILL TERM; do
        tunnel=$(in_system 1 systemctl show -P MainPID networkdb-wg)
        in_system 1 systemctl kill --signal $signal networkdb-wg
        eventually in_system 1 test ! -e "/proc/$tunnel"
        eventually reaches_first 2
    done
    in_system 1 systemctl kill --signal CONT networkdb
    patiently are_well 4
}

# bats test_tags=wireguard-process
@test "the WireGuard process keeps its user after a restart of its socket, and outlives a start from an equal program" {
    needs_wireguard_process
    in_system 1 systemctl restart networkdb-wg.socket
    patiently reaches_first 2
    tunnel=$(in_system 1 systemctl show -P MainPID networkdb-wg)
    is_locked_out "$tunnel" in_system 1
    # shellcheck disable=SC2016 # The shell of the host expands it.
    in_system 1 sh -ec 'cp "$(command -v networkdb)" /root/copy; networkdb down; /root/copy up'
    patiently are_well 4
    [ "$(in_system 1 systemctl show -P MainPID networkdb-wg)" = "$tunnel" ]
}

@test "hosts that do not return after a power cut are named, and one command removes them" {
    for host in 1 2 3 4; do power_off $host; done
    boot 1
    boot 2
    patiently has_finding 'down: host3' in_system 2
    patiently has_finding 'down: host4' in_system 2
    in_system 2 networkdb node prune
    patiently are_well 2
    in_system 1 networkdb key rotate
    in_system 1 networkdb network create after
}
