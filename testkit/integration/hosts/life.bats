# Hosts that die, are replaced or copied, or miss a rotation of the key. The slow cases are in `hosts/life-events.bats`.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load ../lib/life

@test "a dead host stays down over restarts, and any member removes it" {
    plain cluster
    die 3
    restart_all 1 2
    eventually has_finding host-down on 1
    on 1 networkdb network inspect app | grep -E 'held: +[0-9]+ addresses'
    fails_with 'is up' on 2 networkdb node rm "${ADDRESS[1]}"
    [ "$(on 2 networkdb node rm "${ADDRESS[3]}")" = "${ADDRESS[3]} is removed" ]
    on 1 networkdb up --encrypted 3>&-
    on 1 networkdb network create after
    eventually are_members 1 2
    prints_no held: on 1 networkdb network inspect app
}

@test "a copy that starts first gives the identity back, and becomes a member of its own" {
    init_cluster on 1
    join 2
    containers 1 2
    id=$(node_id 2)
    on 2 networkdb down
    copy_state 2 3
    on 3 networkdb up 3>&-
    eventually are_members 1 3
    on 2 networkdb up 3>&-
    eventually are_members 1 2 3
    [ "$(node_id 2)" = "$id" ]
    works 1 2
}

@test "a host that has missed a rotation is one finding, and prints no token" {
    cluster
    on 2 networkdb down
    eventually sees 1 down 1
    on 1 networkdb key rotate --force | grep "${ADDRESS[2]} .* left out"
    fails_with 'is outdated' on 2 networkdb up 3>&-
    fails_with 'is outdated' on 2 networkdb token
    on 2 networkdb token --force | grep 'up --join'
    eventually has_only own-key-outdated on 2
    eventually has_only member-key-outdated on 1
    join 2 3>&-
    works 1 2 3
}

@test "a lone host keeps its networks without its key, and says when it has lost them" {
    init_cluster on 1
    on 1 networkdb network create app
    on 1 sh -c "networkdb down; rm $STATE_DIR/key; networkdb up" 3>&-
    on 1 networkdb network inspect app
    eventually has_finding node-key-lost on 1
    on 1 sh -c "networkdb down; rm $STATE_DIR/state.redb; networkdb up" 3>&-
    eventually has_finding tables-lost on 1
    fails_with 'has not reached its cluster' on 1 networkdb key rotate
    on 1 networkdb up --encrypted=false
    eventually on 1 networkdb status
}
