# shellcheck shell=bash
# Functions of the tests of services.

CLIENTS=${BASH_SOURCE[0]%/*}/../tools/clients.py

# Attaches a container with a server to a service: replica HOST NETWORK SERVICE NAME [ADDRESS]
replica() {
    ip netns add "$HOSTS-$4"
    on "$1" networkdb attach --network "$2" --service "$3" --name "$4" --netns "/run/netns/$HOSTS-$4" >/dev/null
    SICK=$BATS_TEST_TMPDIR/$4.sick inside "$4" python3 "$CLIENTS" serve "$4" "${@:5}" >/dev/null 2>&1 3>&- &
}

# Succeeds if twelve requests from outside get exactly some answers: outside_gets ANSWERS tcp|udp ADDRESS PORT [PATH]
outside_gets() {
    local source=$OUTSIDE
    [[ $3 != *:* ]] || source=$OUTSIDE_V6
    diff <(tr , '\n' <<<"$1") <(ip netns exec "tk-$HOSTS-sw" python3 "$CLIENTS" ask 12 "$2" "$source" "${@:3}")
}

# Succeeds if twelve requests are answered by exactly some servers: served_by NAMES ADDRESS PORT on HOST, or ... inside NAME
served_by() {
    diff <(tr , '\n' <<<"$1") <("${@:4}" python3 "$CLIENTS" ask 12 tcp any "$2" "$3" | cut -d ' ' -f 1 | uniq)
}

# Succeeds if a name has some addresses in a container: resolves ADDRESSES NAME PID
resolves() {
    local found
    found=$(python3 "${CLIENTS%/*}/ask.py" "$3" UDP A "$2" | tr ' ' '\n' | grep -v '^NO\|^NX' | sort | xargs)
    echo "$2: $found"
    [ "$found" = "$1" ]
}

# Succeeds if a host lists a service with a number of ready containers, such as 1/2: is_listed SERVICE READY RUNNER HOST
is_listed() {
    "$3" "$4" networkdb service ls | grep -E "^$1 .* $2( |$)"
}

# Succeeds if the published port of a host leads to a number of containers: has_targets COUNT HOST
has_targets() {
    [ "$(ask_agent "$2" -s localhost/v1/services | grep -o ':80": *1' | wc -l)" = "$1" ]
}

# Starts requests from outside to a port of some hosts: start_load PORT ADDRESS...
start_load() {
    rm -f "$BATS_TEST_TMPDIR/stop"
    ip netns exec "tk-$HOSTS-sw" python3 "$CLIENTS" load "$BATS_TEST_TMPDIR/stop" any "$@" >"$BATS_TEST_TMPDIR/load" 2>&1 3>&- &
    LOAD=$!
}

# Ends the requests, and succeeds if all were answered.
no_request_failed() {
    touch "$BATS_TEST_TMPDIR/stop"
    wait "$LOAD" || return
    awk '{ all += $1 } END { print "# " all " requests, " NR " different answers"; exit !all }' "$BATS_TEST_TMPDIR/load" >&3 || return
    prints_no Error cat "$BATS_TEST_TMPDIR/load"
}
