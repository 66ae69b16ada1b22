# Commands that change one host at the same time.
# shellcheck disable=SC2016 # Inner shells expand the commands.

# bats file_tags=nightly

load ../lib/helpers

setup() {
    export HOSTS
    testkit hosts up "$HOSTS" --hosts 1 >/dev/null
}

teardown() {
    testkit hosts down "$HOSTS"
}

# Runs commands of networkdb on host 1 at the same time, and fails if one of them fails: together 'ARGS'...
together() {
    local args pid pids=() failed=0
    for args; do
        on 1 sh -c "networkdb $args" 3>&- &
        pids+=($!)
    done
    for pid in "${pids[@]}"; do
        wait "$pid" || failed=1
    done
    return $failed
}

@test "concurrent commands take turns, and each of their changes holds" {
    together init init init
    together 'config set memory-max 2G' 'config set log-level debug' 'config set hostname alpha' 'config unset image-labels' \
        'up --relay=false' 'key rotate' 'key rotate'
    on 1 cat /var/lib/networkdb/agent.json |
        jq -e '."memory-max" == "2147483648" and ."log-level" == "debug" and .hostname == "alpha" and .relay == false and ."image-labels" == null'
    on 1 cmp /var/lib/networkdb/agent.json /var/lib/networkdb/agent.json.backup
    eventually on 1 networkdb status

    # Either order is right, but not a mixture of both.
    together leave 'config set log-level info' || true
    [ -z "$(on 1 ls -A /var/lib/networkdb)" ]
    on 1 test ! -e /run/networkdb.lock
}
