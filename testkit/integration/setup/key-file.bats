# `networkdb up --key-file FILE --peer HOST`. TESTKIT_ROUNDS sets the number of simultaneous starts.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/remedies

setup() {
    export HOSTS
    testkit hosts up "$HOSTS" --hosts 3 >/dev/null
    KEY=$BATS_TEST_TMPDIR/key
    (umask 077; networkdb keygen >"$KEY")
    UP=(networkdb up --key-file "$KEY" --peer host1 --peer 'host2,host3')
}

teardown() {
    [ -n "${BATS_TEST_COMPLETED:-}" ] || for host in 1 2 3; do
        on $host sh -c 'networkdb status; grep -v audit /var/lib/networkdb/agent.log | tail -n 15' || true
    done
    testkit hosts down "$HOSTS"
}

# Succeeds if the command reports a change or none: changes true|false HOST [FLAG...]
changes() {
    on "$2" "${UP[@]}" -o json "${@:3}" 3>&- | tee /dev/stderr | python3 -c "import json, sys; assert json.load(sys.stdin)['changed'] == ${1^}"
}

@test "hosts that start at once form one cluster, and create one network" {
    for round in $(seq "${TESTKIT_ROUNDS:-2}"); do
        flags=() pids=()
        ((round % 2)) || flags=(--encrypted)
        for host in 1 2 3; do
            (on $host "${UP[@]}" "${flags[@]}" >&2 && on $host networkdb network create app >"$BATS_TEST_TMPDIR/id$host") 3>&- &
            pids+=($!)
        done
        for pid in "${pids[@]}"; do wait "$pid"; done
        [ "$(sort -u "$BATS_TEST_TMPDIR"/id? | wc -l)" = 1 ]
        eventually on 1 sh -c 'networkdb status --all | grep "good: all 3 hosts"'
        changes false 2 "${flags[@]}"
        testkit hosts down "$HOSTS"
        testkit hosts up "$HOSTS" --hosts 3 >/dev/null
    done
}

@test "hosts that have not joined print no token, and can still join with one" {
    local start=(networkdb up --key-file "$KEY" --peer 'host1,host2,no-such-host')
    on 1 "${start[@]}" 3>&-
    fails_with 'has not joined its cluster' on 1 networkdb token
    on 1 networkdb token --force | grep 'up --join'
    on 2 "${start[@]}" 3>&-
    eventually on 2 sh -c 'networkdb node ls | grep -cw up | grep -x 2'
    on 3 networkdb up --key-file "$KEY" 3>&-
    on 3 networkdb network create app
    on 3 networkdb token | on 2 networkdb up --join - 3>&-
    patiently on 1 sh -c 'networkdb status --all | grep "good: all 3 hosts"'
    on 1 networkdb network inspect app
    on 1 networkdb token | grep 'up --join'
}

@test "the command can be repeated in any order, on a rebuilt host, and after a rotation" {
    fails_with --key-file on 2 networkdb up --peer host1
    prints_no 'up --join' on 3 "${UP[@]}" --encrypted --peer no-such-host 3>&-
    id=$(on 3 networkdb network create app)
    fails_with 'has not reached its cluster' on 3 networkdb key rotate --force
    changes true 1 --encrypted
    changes false 1 --encrypted
    changes true 2 --encrypted
    on 1 sh -c 'networkdb down; rm -r /var/lib/networkdb/*'
    changes true 1 --encrypted
    on 1 networkdb network ls | grep "^$id .* yes"

    eventually on 2 networkdb node prune
    on 2 networkdb key rotate
    rotated=$(on 2 cat /var/lib/networkdb/gossip.key)
    changes false 2 --encrypted
    [ "$(on 2 cat /var/lib/networkdb/gossip.key)" = "$rotated" ]
    on 1 networkdb leave
    fails_with 'its peers refuse it' on 1 "${UP[@]}" --encrypted 3>&-
    echo "$rotated" >"$KEY"
    changes true 1 --encrypted
    patiently on 1 sh -c 'networkdb status --all | grep "good: all 3 hosts"'

    networkdb keygen >"$KEY"
    fails_with 'another key' on 2 "${UP[@]}"
    fails_with 'expected a name or an address' on 2 "${UP[@]}" --peer 'http://host1'
}
