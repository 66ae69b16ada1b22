# `networkdb events` on three hosts.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load ../lib/life
load ../lib/encryption
load ../lib/remedies

EVENTS=/var/lib/networkdb/events.jsonl

# Prints the events on a host without their times: story HOST [FLAG...]
story() {
    local printed
    printed=$(on "$1" networkdb events "${@:2}") || return
    tail -n +2 <<<"$printed" | cut -c 18- | tr -s ' '
}

# Succeeds if each pattern of `select_in` matches exactly one event on a host: lists HOST PATTERN...
lists() {
    local pattern
    for pattern in "${@:2}"; do
        [ "$(count_in events "$pattern" on "$1")" = 1 ] || { story "$1"; echo "not once: $pattern"; return 1; }
    done
}

# The same for the cases about the printed lines, each of which a pattern of `grep -E` matches as a whole: tells HOST PATTERN...
tells() {
    local printed pattern
    printed=$(story "$1") || return
    echo "$printed"
    for pattern in "${@:2}"; do
        [ "$(grep -cxE -- "$pattern" <<<"$printed")" = 1 ] || { echo "not once: $pattern"; return 1; }
    done
}

# Prints the kind, the words and the count of the events on a host. A busy machine can cause findings, so it omits them: changes HOST
changes() {
    local selected
    selected=$(select_in events any on "$1") &&
        jq -r 'select(.kind | startswith("finding-") | not) | "\(.kind): \(.words) \(.repeats.count // 1)"' <<<"$selected"
}

# Stops and starts the agent of a host, and keeps its name: named_restart HOST
named_restart() {
    on "$1" networkdb down
    as_named "$1" networkdb up
}

# Ends the programs of a host at once, and disconnects it: crash HOST
crash() {
    on_switch "ip link set p$1 down"
    signal "$1" KILL '^networkdb (agent|shim|wireguard)'
}

@test "the containers of a host are still named after it has died, was removed and was replaced" {
    plain named_cluster 3
    on 3 networkdb network create app --subnet 10.50.0.0/24
    on 1 networkdb service create --network app wiki
    container 1 app c1
    container 2 app db
    container 2 app wiki-web-1 --service wiki
    serve wiki-web-1
    eventually sh -c "testkit hosts exec $HOSTS 3 -- networkdb service ls | grep 1/1"
    eventually sh -c "testkit hosts exec $HOSTS 1 -- networkdb service ls | grep 1/1"
    # The other hosts get the list of its containers after 2 s.
    sleep 4
    crash 2
    eventually --within 60 tells 3 'host2 went down; it last listed db, wiki-web-1' '- service wiki in app has no ready container'
    run -0 --separate-stderr on 3 networkdb events
    # shellcheck disable=SC2154 # `run` sets it.
    [[ $stderr == 'networkdb: warning: host "host2" is down, so events that only it has seen are missing'* ]]

    on 1 networkdb node rm host2
    ip netns del "$HOSTS-db"
    on 2 sh -c "networkdb datapath cleanup; rm -r $STATE_DIR/*"
    on_switch 'ip link set p2 up'
    in_network 2 'ip route replace default via 10.77.0.1'
    as_named 2 sh -c "$(on 1 networkdb invite)"
    named_restart 1
    named_restart 3
    for host in 1 2 3; do
        eventually tells $host 'host1 created the cluster' 'host3 joined' 'host3 created network app' 'host1 created service wiki in app' \
            'host2 went down; it last listed db, wiki-web-1' 'host1 removed host2' 'host1 admitted host3 from (10.77.0.4|fd77::4) with an invitation'
        [ "$(story $host | grep -c '^host2 joined$')" = 2 ]
        prints_no 'was removed|left' story $host
    done
    # The command would also read the named namespaces of all other tests.
    on 3 unshare --mount sh -c "mount -t tmpfs tmpfs /run/netns && networkdb support --output '$BATS_TEST_TMPDIR/support.tar.gz'" || [ $? = 1 ]
    tar -xzOf "$BATS_TEST_TMPDIR/support.tar.gz" --wildcards '*/agent/events.json' | grep 'it last listed db, wiki-web-1'
}

@test "containers of a stopped agent answer until their host fails, and a service names its ready container" {
    plain named_cluster 3
    on 1 networkdb network create app
    on 1 networkdb service create --network app wiki
    container 1 app c1
    container 2 app old --service wiki
    serve old
    eventually lists 1 'container-ready: host2; old; wiki; app'
    # The other hosts get the list of its containers after 2 s.
    sleep 4
    on 2 networkdb down
    eventually --within 60 lists 1 'host-down: host2; still answer; old'
    on_switch 'ip link set p2 down'
    eventually --within 90 lists 1 'host-containers: host2; no longer' 'service-unready: wiki; app; no ready container'
    container 1 app new --service wiki
    serve new
    eventually lists 1 'service-ready: wiki; app; after; new on host1'
    FILTER='--service wiki' has_event 'container-ready: new; wiki; app' on 1
    FILTER='--service wiki' lacks_event 'host-down|network-created' on 1
}

@test "a restart invents nothing, a missed change keeps its interval, and a quiet cluster writes nothing" {
    plain named_cluster 2
    on 1 networkdb network create app
    eventually lists 2 'network-created: host1; app' 'host-joined: host2'
    before=$(changes 2)
    on 1 networkdb down
    on 2 networkdb down
    # The kernel has another id after a reboot.
    on 2 sed -i -E 's/("boot",\{"value":")[^"]*/\1earlier/' $EVENTS
    as_named 1 networkdb up
    as_named 2 networkdb up
    eventually lists 2 'host-returned: host2; reboot'
    eventually on 1 networkdb status
    [ "$(changes 2 | grep -v '^host-returned: host2 .*reboot 1$')" = "$before" ]

    on 2 networkdb down
    eventually --within 60 lists 1 'host-down: host2'
    on 1 networkdb network update app --mtu 1300
    as_named 2 networkdb up
    eventually tells 2 'host1 changed network app: MTU .* -> 1300' 'host2 returned after [0-9]+ s'
    on 1 networkdb down
    tells 2 'host1 changed network app: MTU .* -> 1300 \(at some time since .*\)'
    as_named 1 networkdb up

    # All that a start can cause is recorded within a minute.
    sleep 65
    eventually on 1 networkdb status --all
    before=$(story 1; on 1 stat -c '%i %y' $EVENTS; on 2 stat -c '%i %y' $EVENTS)
    sleep 30
    [ "$(story 1; on 1 stat -c '%i %y' $EVENTS; on 2 stat -c '%i %y' $EVENTS)" = "$before" ]
}

@test "a damaged file and a full disk cost only events" {
    plain named_cluster 1
    on 1 networkdb network create first
    on 1 networkdb network create second
    eventually lists 1 'network-created: host1; first' 'network-created: host1; second'
    on 1 networkdb down
    on 1 sed -i 's/created_network.*first.*/\x00\xff/' $EVENTS
    as_named 1 networkdb up
    [ "$(changes 1 | grep -v ^invitation- | cut -d ' ' -f 1,2 | xargs)" = 'host-joined: host1 network-created: host1' ]
    lists 1 'network-created: host1; second'
    on 1 networkdb events 2>&1 | grep 'may be missing: it has dropped 1 damaged lines'
    eventually on 1 networkdb status

    own_mounts "mkdir -p $STATE_DIR; mount -t tmpfs -o size=4m,mode=700 tmpfs $STATE_DIR"
    mounted 2 sh -c "$(on 1 networkdb invite)" 3>&-
    eventually mounted 2 test -s $EVENTS
    mounted 2 sh -c "! head -c 5M /dev/zero >$STATE_DIR/filler"
    # The last page of the file has room for some events.
    for number in $(seq 20); do
        on 1 networkdb service create --network second "web$number" >/dev/null
    done
    eventually sh -c "testkit hosts exec $HOSTS 1 -- networkdb events 2>&1 | grep 'keeps new events only in memory: .*No space left'"
    mounted 2 rm "$STATE_DIR/filler"
    eventually mounted 2 grep 'created_service.*web20' $EVENTS
    eventually prints_no 'in memory' sh -c "testkit hosts exec $HOSTS 1 -- networkdb events 2>&1 >/dev/null"
    eventually --within 60 on 1 networkdb status --all
}

@test "--follow prints each event once, and --since takes the forms of docker events" {
    plain named_cluster 2
    on 1 networkdb network create early
    eventually lists 2 'network-created: host1; early'
    sleep 2
    middle=$EPOCHSECONDS
    # Two of the forms below name the time half a second later.
    sleep 1
    on 2 networkdb events --follow --since "$middle" -o json >"$BATS_TEST_TMPDIR/followed" 3>&- &
    on 1 networkdb network create late
    on 1 networkdb network update late --mtu 1300
    on 1 networkdb network rm late
    eventually grep network-removed "$BATS_TEST_TMPDIR/followed"
    sleep 5
    [ "$(grep -o 'network-[a-z]*' "$BATS_TEST_TMPDIR/followed" | xargs)" = 'network-created network-changed network-removed' ]

    export TZ=EAST-2
    for form in "$middle" "$middle.5" %FT%T %FT%T.5 %FT%T%:z; do
        [[ $form != %* ]] || form=$(date -d "@$middle" "+$form")
        FILTER="--since $form" lacks_event 'any: early' on 1
        FILTER="--since $form" lists 1 'network-removed: late'
    done
    for form in 1h30m 0.5h 7d 0 %F %F%:z %FT%H %FT%H:%M; do
        [[ $form != %* ]] || form=$(date -d '10 minutes ago' "+$form")
        FILTER="--since $form" has_event 'network-created: early' on 1
    done
    FILTER="--since $(date -u -d '10 minutes ago' +%FT%TZ)" has_event 'network-created: early' on 1
    FILTER='--since 500ms' lacks_event 'network-[a-z]*' on 1
    on 1 networkdb events --since "$middle" | grep -E "^($(date -d "@$middle" '+%b %e %H')|$(date '+%b %e %H')):.*removed network late"
    run -2 on 1 networkdb events --since yesterday
    [ "$(story 1 --until "$middle" --follow | grep -o 'network [a-z]*')" = 'network early' ]
    fails_with 'before the start' on 1 networkdb events --until 2d
    [ "$(story 1 --host host2 | cut -d ' ' -f 1 | sort -u)" = host2 ]
}

@test "--follow exits with its reader, reports a full disk, and outlasts a restart of the agent" {
    plain named_cluster 1
    on 1 networkdb network create early
    on 1 timeout 30 bash -o pipefail -c 'networkdb events --follow | grep -m 1 early'
    for flag in --follow --output=json; do
        fails_with 'No space left' on 1 timeout 30 sh -c "networkdb events $flag >/dev/full"
    done
    followed=$BATS_TEST_TMPDIR/followed
    on 1 networkdb events --follow >"$followed" 2>&1 3>&- &
    eventually grep 'network early' "$followed"
    on 1 networkdb down
    eventually grep 'will resume when the agent answers' "$followed"
    as_named 1 networkdb up
    on 1 networkdb network create late
    eventually grep 'network late' "$followed"
    [ "$(grep -c 'network early' "$followed")" = 1 ]
}

@test "a host that was cut off brings its events to --follow, and its view of the others never counts" {
    plain named_cluster 3
    followed=$BATS_TEST_TMPDIR/followed
    on 1 networkdb events --follow -o json >"$followed" 3>&- &
    # A runner that answers with the events that the follower has printed.
    follower() { jq -s . "$followed"; }
    eventually lists 3 'host-joined: host2' 'host-joined: host3'
    on_switch 'ip link set p3 down'
    eventually --within 60 lists 3 'host-down: host1' 'host-down: host2'
    on 3 networkdb invite --uses 7
    # An ordinary request of the follower reaches back two minutes.
    sleep 130
    on_switch 'ip link set p3 up'
    eventually --within 60 has_event 'invitation-issued: host3; 7' follower
    eventually has_event 'host-returned: host3' follower
    for host in 1 2; do lacks_event "host-down|host-returned: host$host" follower; done
    [ "$(count_in events 'host-down: host3' follower)" = 1 ]

    on 2 networkdb leave
    eventually lists 1 'host-left: host2' 'host-down: host3'
    for host in 1 2; do lacks_event "host-down|host-returned: host$host" on 1; done
}

@test "a summary of repetitions hides no other change" {
    plain named_cluster 2
    on 1 networkdb network create app
    for number in $(seq 7); do
        on 1 networkdb network update app --label "build=$number"
        sleep 1
    done
    on 2 networkdb network update app --isolated
    eventually tells 1 'host1 changed network app: label build \(6 times until .*\)' 'host2 changed network app: isolated \(not set\) -> true'
}

@test "foreign text stays text, and no event has a secret" {
    named_cluster 2
    invitation=$(on 1 networkdb invite)
    token=$(on 1 networkdb token)
    keys=$(on 1 grep -v '^#' "$STATE_DIR/gossip.key")
    configure 2 '{"hostname": "<b>\u001b[31m\nJan  4 03:12:40  host1  left"}'
    restart 2
    on 2 networkdb network create app --label password=hunter2
    on 2 networkdb network update app --label password=hunter3
    on 2 networkdb key rotate
    eventually tells 1 '"<b>.*" created network app' '"<b>.*" changed network app: label password' '"<b>.*" rotated the gossip key'
    prints_no $'\e|^Jan  4 03:12:40|key was rotated' on 1 networkdb events
    all=$(on 1 networkdb events -o json; on 1 cat $EVENTS; on 2 cat $EVENTS)
    keys+=" $(on 1 grep -v '^#' "$STATE_DIR/gossip.key")"
    for secret in hunter "${invitation##* }" "${token##* }" $keys; do
        [[ $all != *"${secret:0:24}"* ]]
    done
    [ "$(on 1 stat -c %a $EVENTS)" = 600 ]
    on 2 networkdb leave
    eventually tells 1 '"<b>.*" left'
    on 2 test ! -e $EVENTS
}

@test "a host of the last release shares its events, and keeps them in its upgrade" {
    plain named_cluster 2
    command=$(on 1 networkdb invite)
    released as_named 3 sh -c "$command"
    released on 3 networkdb network create old
    eventually tells 1 'host3 joined' 'host3 created network old'
    eventually released tells 3 'host3 joined' 'host3 created network old'
    run -0 --separate-stderr on 2 networkdb events
    [ -z "$stderr" ]

    named_restart 3
    eventually tells 1 'host3 changed from release .*'
    on 1 networkdb down
    on 2 networkdb down
    eventually tells 3 'host3 created network old'
}
