# The names of containers whose agent is stopped.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster

# Succeeds if a container finds `c2`: finds_c2 NAME
finds_c2() {
    inside "$1" python3 "$BATS_TEST_DIRNAME/../tools/ask.py" self UDP A c2 | grep -F 10.50.0.12
}

@test "names of a stopped agent stay on a host that attaches later, and end with its host" {
    start_name_server
    init_cluster on 1
    join 2
    join 3
    containers 1 2
    on 2 networkdb down
    container 3 app c3
    throughout 8 finds_c2 c3
    on_switch 'ip link set p2 nomaster'
    run ! throughout 8 finds_c2 c3
}

@test "names of a stopped agent outlast a restart of the only other host of the network" {
    start_name_server
    init_cluster on 1
    join 2
    containers 1 2
    on 2 networkdb down
    on 1 sh -c 'networkdb down; networkdb up' 3>&-
    throughout 70 finds_c2 c1
    reaches c1 10.50.0.12
}
