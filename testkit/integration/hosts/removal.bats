# `node rm` keeps a host out, and `leave` keeps the only copy of anything.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load ../lib/life
load ../lib/remedies

# Stops the agent of a host, and removes it on host 1: remove HOST
remove() {
    die "$1"
    eventually on 1 networkdb node rm "${ADDRESS[$1]}"
}

# Connects a host again, and starts its agent: revive HOST
revive() {
    on_switch "ip link set p$1 up"
    # The command fails if it learns of the removal in time.
    on "$1" networkdb up 3>&- || true
}

# Succeeds if host 1 neither lists a host nor sees its container: is_out HOST
is_out() {
    prints_no "${ADDRESS[$1]} " on 1 networkdb node ls && prints_no "^c$1 " on 1 networkdb ps
}

@test "a removed host reads nothing and stays out, until it uses a new invitation" {
    form_cluster on 1 2
    used=$(on 1 networkdb invite)
    on 3 sh -c "$used" 3>&-
    containers 1 2 3
    on 1 networkdb table put app config color blue
    api 3 PUT networks/own
    on_switch 'ip link set p3 down'
    api 3 PUT 'networks/own/tables/config/entries/size?raw' --data-binary 7
    die 3
    eventually warns_of own 3
    on 1 networkdb table put app config color red
    restart_all 1 2
    revive 3
    throughout 10 is_out 3
    eventually has_only host-removed-until-join on 3
    [ "$(on 3 networkdb table get app config color || true)" != red ]
    run ! reaches c3 10.50.0.11
    are_members 1 2
    fails_with 'was removed' on 3 networkdb up 3>&-
    fails_with 'was removed' on 3 networkdb invite
    fails_with 'was removed' on 3 networkdb key rotate --force
    prints_no '^c1 ' on 3 sh -c 'networkdb ps || true'
    fails_with 'was removed' on 3 networkdb node rm "${ADDRESS[1]}"
    fails_with 'was used' on 3 sh -c "$used" 3>&-
    is_out 3

    await_remedy 'host-removed-until-join invite' on 3
    on 3 sh -ec "$(on 2 sh -ec "$REMEDY")" 3>&-
    works 1 2 3
    eventually are_members 1 2 3
    eventually shows_value 3 app color red
    eventually shows_value 1 own size 7
}

# Succeeds if host 1 removes a host, and names a network: warns_of NETWORK HOST
warns_of() {
    on 1 networkdb node rm "${ADDRESS[$2]}" 2>&1 | grep "warning: no other host is attached to network $1,"
}

# Succeeds if a host reads a value: shows_value HOST NETWORK KEY VALUE
shows_value() {
    [ "$(on "$1" networkdb table get "$2" config "$3" --attach)" = "$4" ]
}

@test "a removed host whose agent is down joins with one command, also after a rotation" {
    cluster
    for is_rotated in false true; do
        remove 3
        ! $is_rotated || on 1 networkdb key rotate
        on_switch 'ip link set p3 up'
        join 3
        works 1 2 3
    done
}

@test "automation does not undo a removal, and an ephemeral host returns" {
    (umask 077; networkdb keygen >"$BATS_TEST_TMPDIR/key")
    init=(networkdb init --key-file "$BATS_TEST_TMPDIR/key" --peer "${ADDRESS[1]}")
    on 1 "${init[@]}" 3>&-
    on 2 "${init[@]}" --ephemeral 3>&-
    on 3 "${init[@]}" 3>&-
    containers 1 2 3
    die 2
    die 3
    eventually prunes 2 3
    revive 2
    on_switch 'ip link set p3 up'
    fails_with 'only a new invitation' on 3 "${init[@]}" 3>&-
    works 1 2
    throughout 5 is_out 3
    on 3 networkdb leave --force
    on 3 "${init[@]}" 3>&-
    eventually are_members 1 2 3
}

# Prunes on host 1, and succeeds if some hosts are then out: prunes HOST...
prunes() {
    local host
    on 1 networkdb node prune
    for host; do is_out "$host" || return; done
}

@test "a host that the cluster has replaced by itself returns without an invitation" {
    form_cluster on 1 2
    on 2 networkdb down
    copy_state 2 3
    on 2 sh -c "rm -r ${STATE_DIR:?}/*"
    join 2
    eventually are_members 1 2
    eventually on 1 sh -c 'networkdb table ls _cluster former-members | grep replaced'
    on 1 networkdb node prune
    restart_all 1 2
    on 3 networkdb up 3>&-
    eventually are_members 1 2 3
}

@test "a host that is cut off and removes all others does not break their cluster" {
    form_cluster on 1 2 3
    containers 1 2 3
    on_switch 'ip link set p1 down'
    eventually prunes 2 3
    on_switch 'ip link set p1 up'
    eventually has_finding host-removed-until-join on 2
    eventually has_finding host-removed-until-join on 3
    reaches c2 10.50.0.13
    eventually on 2 networkdb node rm "${ADDRESS[1]}" --force
    works 2 3
}

@test "a rotation names the entries that only the removed host has" {
    form_cluster on 1 2
    api 2 PUT networks/own
    on 1 networkdb key rotate --remove "${ADDRESS[2]}" 2>&1 | grep 'attached to network own,'
}

@test "leave names all that only this host has, and erases it only by force" {
    form_cluster on 1 2 3
    containers 1
    on 1 networkdb service create --network app shop
    on 1 networkdb table put own config size 7
    on 3 networkdb leave
    die 2
    for step in 'the other host is down' 'it is removed'; do
        echo "$step"
        run -1 on 1 networkdb leave
        [[ $output == *'endpoint c1'*'network app, service shop'*'1 lasting entry in network own'*'--force erases them'* ]]
        eventually prunes 2
    done
    on 1 networkdb detach --network app c1
    on 1 networkdb table rm own config size
    fails_with 'network app, service shop' on 1 networkdb leave
    api 1 POST leave | grep 'the networks and services of the cluster'
    on 1 networkdb service rm shop
    on 1 networkdb network rm app
    on 1 networkdb leave
}

@test "a removed host stays out of a cluster with a host of the last release, and returns" {
    init_cluster on 1
    released on 2 sh -c "$(on 1 networkdb invite)" 3>&-
    on 3 sh -c "$(released on 2 networkdb invite)" 3>&-
    containers 1 3
    remove 3
    eventually prints_no "${ADDRESS[3]} " released on 2 networkdb node ls
    # The host reaches only the member with the last release, and must understand its refusal.
    on 1 networkdb down
    revive 3
    eventually has_only host-removed-until-join on 3
    on 1 networkdb up 3>&-
    throughout 10 is_out 3
    prints_no "${ADDRESS[3]} " released on 2 networkdb node ls
    join 3
    works 1 3
    eventually are_members 1 2 3
}
