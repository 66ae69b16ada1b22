# Hosts whose state directory is damaged, full or copied. Each test follows the advice that it gets.

# bats file_tags=nightly

load ../lib/helpers

S=/var/lib/networkdb

setup() {
    export HOSTS
    testkit hosts up "$HOSTS" --hosts 3 >/dev/null
}

teardown() {
    remove_containers
    testkit hosts down "$HOSTS"
}

# Makes a cluster of hosts 1 and 2, with the container `web` on the first. That host has no members in its settings. The optional
# command enters it: start_cluster [COMMAND...]
start_cluster() {
    (($#)) || set -- on 1
    "$@" networkdb init 3>&-
    "$@" networkdb invite | on 2 networkdb join - 3>&-
    on 1 networkdb network create app
    container 1 app web
    eventually finds_web 2
}

# Succeeds if a container of a host reaches `web`: finds_web HOST
finds_web() {
    on "$1" networkdb run --network app --name "client$1" -- ping -c 1 -W 1 web
}

# Succeeds if hosts have no finding, and see each other: are_good HOST...
are_good() {
    local host status
    for host in "$@"; do
        status=$(on "$host" networkdb status)
        echo "$status"
        [[ $status == "good: "*" sees $# "* ]] || return
    done
}

# Prints the id and the key of a host's node: identity HOST
identity() {
    on "$1" sh -c "grep node_id $S/node.json; sha256sum <$S/key"
}

@test "a host resumes without node.json, and after a damaged one is moved away" {
    start_cluster
    before=$(identity 1)
    on 1 networkdb down
    on 1 truncate -s 9 $S/node.json
    fails_with 'node.json: EOF' on 1 networkdb up
    fails_with 'move the file away' on 1 networkdb up
    on 1 mv $S/node.json $S/damaged
    on 1 networkdb up 3>&-
    [ "$(identity 1)" = "$before" ]
    eventually are_good 1 2
    finds_web 2
}

@test "a host is a new node of its cluster after a damaged key is moved away" {
    start_cluster
    on 1 networkdb detach --network app web
    for lost in key 'key node.json' 'node.json state.redb' state.redb; do
        on 1 networkdb down
        for file in $lost; do
            on 1 sh -c "echo damaged >$S/$file"
        done
        for _ in $lost; do
            run ! on 1 networkdb up
            [[ $output =~ ($S/[a-z.]+).*move\ the\ file\ away ]]
            on 1 rm "${BASH_REMATCH[1]}"
        done
        on 1 networkdb up 3>&-
        if [ "$lost" = key ]; then
            eventually has_finding node-key-lost on 1
            on 1 sh -c 'networkdb down && networkdb up' 3>&-
        fi
        eventually are_good 1 2
        # Without its state the host starts alone, and gets the definitions a moment after it has met the other.
        eventually on 1 networkdb network inspect app
        container 1 app web
        eventually finds_web 2
        on 1 networkdb detach --network app web
    done
}

# Runs a command on host 1, where its state directory is a small tmpfs. Each `on` has mounts of its own: on_small COMMAND...
on_small() {
    nsenter --target "$(cat "$BATS_TEST_TMPDIR/pid")" --mount --net --uts -- "$@"
}

@test "the agent starts on a full disk, and names it until there is room" {
    on 1 sh -ec "mkdir -p $S; mount -t tmpfs -o size=4m,mode=700 tmpfs $S
        echo \$\$ >'$BATS_TEST_TMPDIR/pid'; exec sleep infinity" >/dev/null 2>&1 3>&- &
    eventually test -s "$BATS_TEST_TMPDIR/pid"
    [ "$(on_small stat -f -c %T $S)" = tmpfs ]
    start_cluster on_small
    on_small networkdb down
    # Without the logs, no room becomes free at the start.
    on_small sh -c "rm $S/agent.log*; ! head -c 5M /dev/zero >$S/filler"
    on_small networkdb up 3>&-
    eventually has_finding 'state-not-stored: No space left' on 1
    eventually finds_web 2
    on_small rm $S/filler
    eventually are_good 1 2
    on_small networkdb down
    on_small networkdb up 3>&-
    eventually are_good 1 2
    finds_web 2
}

@test "a member without a port is tried at the own port, and then at the default one" {
    local host ports=(- 7947 7947 7946)
    for host in 1 2 3; do
        on "$host" networkdb agent --insecure-gossip --bind-port "${ports[host]}" --network-diagnostic-port 2000 >/dev/null 2>&1 3>&- &
        eventually on "$host" networkdb network ls --agent "$AGENT"
    done
    # As dockerd on a host of a swarm.
    on 2 python3 -c 'import socket, sys
server = socket.create_server(("", 7946))
print("listens", flush=True)
server.accept()
print("dialled", flush=True)' >"$BATS_TEST_TMPDIR/docker" 3>&- &
    eventually grep listens "$BATS_TEST_TMPDIR/docker"
    [ "$(on 1 curl -s "$AGENT/join?members=host2")" = OK ]
    [ "$(on 2 curl -s "$AGENT/join?members=host3")" = OK ]
    eventually are_good 1 2 3
    prints_no dialled cat "$BATS_TEST_TMPDIR/docker"
}
