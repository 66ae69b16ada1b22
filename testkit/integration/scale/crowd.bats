# A hundred agents on loopback, which is above the size for direct pushes. RELEASED names the directory with `networkdb` of the last
# release; the new one is in the PATH.

# bats file_tags=nightly, alone

load ../lib/helpers

NODES=100

setup() {
    cd "$BATS_TEST_TMPDIR" || return
    NAMESPACE=tk-crowd$$
    ip netns add "$NAMESPACE"
    ip -n "$NAMESPACE" link set lo up
    (umask 077 && networkdb keygen >key)
}

teardown() {
    ip netns pids "$NAMESPACE" | xargs --no-run-if-empty kill -KILL
    ip netns del "$NAMESPACE"
}

# start NODE PROGRAM
start() {
    nsenter --net="/run/netns/$NAMESPACE" "$2" agent --node-id "n$1" --bind-addr 127.0.0.1 --bind-port $((7000 + $1)) --join 127.0.0.1:7001 --key-file key \
        --state-dir "state$1" --network app --diagnostic-socket "$PWD/$1.sock" >/dev/null 2>>"$1.log" 3>&- &
    echo $! >"$1.pid"
    disown
}

# call NODE PATH [ARGUMENT...]
call() {
    curl --silent --show-error --fail --max-time 60 --unix-socket "$1.sock" "http://localhost$2" "${@:3}"
}

# Succeeds if some nodes list a number of nodes in the network: know COUNT NODE...
know() {
    local node
    for node in "${@:2}"; do
        [ "$(call "$node" '/networkpeers?nid=app' | grep -c -- '->')" = "$1" ] || return
    done
}

# Lets each of some nodes write three keys: write ROUND NODE...
write() {
    local node
    for node in "${@:2}"; do
        call "$node" "/v1/networks/app/tables/t/entries/$1-$node-[1-3]?raw" -X PUT --data-binary "v$node" >/dev/null
        printf "$1-$node-%s\n" 1 2 3 >>written
    done
}

all_have_all_keys() {
    local node
    for node in $(seq $NODES); do
        call "$node" '/v1/networks/app/tables/t/entries?limit=1000' | jq -r '.entries[].key' | sort | diff - <(sort written) || return
    done
}

# Prints the writes that all nodes have received in pushes.
copies() {
    for node in $(seq $NODES); do
        call "$node" /metrics
    done | awk '$1 == "networkdb_events_received_total" { sum += $2 } END { print sum }'
}

@test "a cluster loses no write while 50 nodes are upgraded from the last release, and uses trees" {
    local node before
    for node in $(seq $NODES); do
        if ((node % 2)); then start "$node" networkdb; else start "$node" "$RELEASED/networkdb"; fi
        eventually --within 60 know "$node" "$node"
    done
    eventually --within 60 know $NODES $(seq $NODES)
    write mixed $(seq $NODES)
    eventually --within 60 all_have_all_keys

    for node in $(seq 2 2 $NODES); do
        kill "$(<"$node.pid")"
        write "without$node" $((node - 1))
        eventually ended "$(<"$node.pid")"
        start "$node" networkdb
        eventually --within 60 know $NODES "$node"
        write upgraded "$node"
    done
    eventually --within 60 know $NODES $(seq $NODES)
    eventually --within 60 all_have_all_keys

    before=$(copies)
    write new $(seq 10)
    eventually --within 60 all_have_all_keys
    (($(copies) - before <= 30 * (NODES - 1) * 5 / 2 && $(copies) - before >= 30 * (NODES - 1)))
}

# Prints the microseconds that a command takes on the first node. It must get the answers of all nodes: time_of COMMAND
time_of() {
    local start=${EPOCHREALTIME/./}
    networkdb "$1" --agent "$PWD/1.sock" >"$1.printed" 2>"$1.warnings" && [ ! -s "$1.warnings" ] && echo $((${EPOCHREALTIME/./} - start))
}

@test "events takes at most twice as long as ps" {
    local node command
    for node in $(seq $NODES); do
        start "$node" networkdb
        eventually --within 60 know "$node" "$node"
    done
    eventually --within 60 know $NODES $(seq $NODES)
    eventually --within 60 time_of ps
    eventually --within 60 time_of events
    [ "$(grep -c ' joined$' events.printed)" = $((NODES - 1)) ]
    # After a pause, the agent has closed its connections to the others.
    for _ in 1 2 3 4 5; do
        for command in ps events; do
            sleep 6
            time_of $command >>$command.times
        done
    done
    ps=$(sort -n ps.times | head -n 1) events=$(sort -n events.times | head -n 1)
    echo "# among $NODES hosts: ps $ps us, events $events us" >&3
    ((events <= 2 * ps))
}
