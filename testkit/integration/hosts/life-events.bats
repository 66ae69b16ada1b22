# Each event in the life of a cluster, on real agents.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load ../lib/life

# Joins host 3 as a new machine, starts a container there, and terminates it: pass_through NUMBER [FLAG...]
pass_through() {
    on_switch 'ip link set p3 up'
    lease 3 "10.77.0.$((100 + $1))"
    join 3 "${@:2}" 3>&-
    container 3 app "short$1"
    die 3
    ip netns del "$HOSTS-short$1"
    on 3 sh -c "rm -r ${STATE_DIR:?}/*"
}

# Prints the number of free addresses that host 1 counts.
free_addresses() {
    on 1 networkdb network inspect app | grep free:
}

@test "a replaced host does not return after a restart of all agents" {
    cluster
    on 3 sh -c "networkdb down; rm -r ${STATE_DIR:?}/*"
    join 3 3>&-
    eventually are_members 1 2 3
    restart_all 1 2 3
    eventually are_members 1 2 3
    on 1 networkdb key rotate
}

@test "a copy of a running host becomes a member of its own, also with a configured id" {
    init_cluster on 1
    join 2
    containers 1 2
    for id in '' second; do
        if [ -n "$id" ]; then
            on 3 networkdb leave --force
            on 2 sh -c "networkdb detach --network app c2; networkdb down; cd $STATE_DIR; rm key node.json; sed -i '1a \"node-id\": \"$id\",' agent.json"
            on 2 networkdb up 3>&-
            on 2 networkdb attach --network app --name c2 --ip 10.50.0.12 --netns "/run/netns/$HOSTS-c2"
            works 1 2
        fi
        before=$(node_id 2)
        copy_state 2 3
        on 3 networkdb up 3>&-
        eventually are_members 1 2 3
        [ "$(node_id 2)" = "$before" ]
        restart_all 2 3
        eventually are_members 1 2 3
        works 1 2
    done
    node_id 3 | grep second-copy-
}

@test "a copy that knows no member joins its original when it has met it" {
    init_cluster on 1
    copy_state 1 2
    on 2 networkdb up 3>&-
    # The agent may start again before it answers.
    on 2 curl -s -m 5 --unix-socket /run/networkdb/networkdb.sock "http://localhost/join?members=${ADDRESS[1]}" || true
    eventually on 1 sh -c 'networkdb status --all | grep "good: all 2 hosts"'
}

@test "a backup on a new machine is the same host" {
    init_cluster on 1
    join 2
    on 1 networkdb network create app
    id=$(node_id 2)
    die 2
    copy_state 2 3
    on 3 networkdb up 3>&-
    eventually are_members 1 3
    [ "$(node_id 3)" = "$id" ]
    on 3 networkdb network inspect app
}

@test "a snapshot from before a rotation is named as the outdated host" {
    cluster
    on 2 sh -c "networkdb down; cp -a $STATE_DIR $BATS_TEST_TMPDIR/snapshot; networkdb up" 3>&-
    eventually on 1 networkdb key rotate
    on 2 sh -c "networkdb down; cp -a $BATS_TEST_TMPDIR/snapshot/. $STATE_DIR"
    fails_with 'is outdated' on 2 networkdb up 3>&-
    eventually has_only member-key-outdated on 1
    join 2 3>&-
    works 1 2 3
}

@test "after rotations on both sides of a partition, one side takes the token of the other" {
    init_cluster on 1
    join 2
    containers 1 2
    testkit hosts fault add "$HOSTS" 'partition=1|2'
    for host in 1 2; do
        eventually sees 1 down $host
        on $host networkdb key rotate --force
    done
    testkit hosts fault clear "$HOSTS"
    is_decided() { [ "$( (codes_in all on 1; codes_in all on 2) | sort | xargs)" = 'member-key-outdated own-key-outdated' ]; }
    eventually is_decided
    if has_finding own-key-outdated on 2; then
        join_with_token 2
    else
        on 1 sh -c "$(on 2 networkdb token)" 3>&-
    fi
    works 1 2
}

@test "dead hosts are named when they hold a subnet, and one command frees it" {
    init_cluster on 1
    join 2
    on 1 networkdb network create app --subnet 10.50.0.0/26
    container 1 app c1
    before=$(free_addresses)
    for number in 1 2 3 4 5 6; do
        pass_through $number
    done
    eventually has_finding addresses-held on 1
    eventually has_finding hosts-down on 1
    [ "$(free_addresses)" != "$before" ]
    [ "$(on 2 networkdb node prune | grep -c 'is removed')" = 6 ]
    eventually are_members 1 2
    [ "$(free_addresses)" = "$before" ]
}

@test "ephemeral hosts leave nothing after ten minutes, and one that was cut off returns" {
    init_cluster on 1
    join 2 --ephemeral
    containers 1 2
    before=$(free_addresses)
    for number in $(seq "${EPHEMERAL_HOSTS:-3}"); do
        pass_through "$number" --ephemeral
    done
    on_switch 'ip link set p2 nomaster'
    began=$SECONDS
    until are_members 1 >/dev/null 2>&1; do
        ((SECONDS - began < 700))
        sleep 5
    done
    ((SECONDS - began >= 600))
    on_switch 'ip link set p2 master br0'
    eventually are_members 1 2
    works 1 2
    [ "$(free_addresses)" = "$before" ]
}
