# The remedies of findings about the tables of users.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load ../lib/life
load ../lib/remedies

@test "a copy is on a dead host" {
    form_cluster on 1 2 3
    on 1 networkdb table put shop config color blue
    die 3
    await_remedy 'copies-missing prune' on 1 '2 of 3'
    eventually on 1 sh -ec "$REMEDY; networkdb status"
}

@test "no other host has room for a copy" {
    form_cluster on 1 2
    configure 2 '{"memory-max": "16M"}'
    on 2 networkdb down
    api 1 PUT networks/large
    fill 1 500
    on 2 networkdb up 3>&-
    await_remedy 'copies-missing memory-max' on 1 '1 of 2'
    on 2 sh -ec "${REMEDY/SIZE/64M}" 3>&-
    patiently on 1 networkdb status
    eventually on 2 networkdb table get large t 500 >/dev/null
}

@test "containers start while a table fills the memory" {
    form_cluster on 1 2
    for host in 1 2; do
        configure "$host" '{"memory-max": "16M"}'
        restart "$host"
    done
    api 1 PUT networks/large
    fails_with 507 fill 1 500
    fails_with 507 api 1 PUT 'networks/large/tables/t/entries/small-[1-500]?raw' --fail-early --data-binary v
    await_remedy 'memory-nearly-full' on 1 'table "t" of network "large"'
    on 1 networkdb network create app --subnet 10.50.0.0/24
    on 2 networkdb service create --network app shop
    for host in 1 2; do
        ip netns add "$HOSTS-c$host"
        on "$host" networkdb attach --network app --name "c$host" --ip "10.50.0.1$host" --netns "/run/netns/$HOSTS-c$host"
    done
    eventually reaches c1 10.50.0.12
}
