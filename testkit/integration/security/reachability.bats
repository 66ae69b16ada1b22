# The table "Who reaches what" of docs/reference/access.md holds in each state of the hosts.

# bats file_tags=release

load ../lib/helpers
load ../lib/profiles
load ../lib/engine
load ../lib/system
load ../lib/podman
load reachability

# bats test_tags=kernel
@test "the table holds while the agents run" {
    all_is_well
}

@test "the table holds while the agents are stopped" {
    all_is_well
    on_members 'networkdb down'
    table_holds guarded
}

# bats test_tags=push
@test "the table holds after a flush of the firewall" {
    on_members 'networkdb up >/dev/null; nft flush ruleset'
    all_is_well
    has_note 'docker-rules-missing: systemctl restart docker' in_system 1
    prints_no docker in_system 2 networkdb status
}

@test "only the marked cells change after a flush while the agents are stopped" {
    on_members 'networkdb down; nft flush ruleset'
    table_holds unguarded
    # Another program translates the sources of forwarded packets, as Docker does after its restart.
    on_members "nft 'add table inet other; add chain inet other out { type nat hook postrouting priority srcnat; }
        add rule inet other out meta iif != 0 masquerade'"
    table_holds unguarded
    on_members 'networkdb up >/dev/null'
    all_is_well
}

@test "the table holds after a reboot" {
    for host in 1 2; do
        reboot $host
        eventually in_system $host sh -c "${ENGINES[host]} start plain$host plain${host}b secret$host inner$host shown$host apart$host apart${host}b"
    done
    all_is_well
}
