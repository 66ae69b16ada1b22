# Commands that end between two of their steps. strace kills each one at every system call that completes a step, in turn.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/remedies

DIR=/var/lib/networkdb

setup() {
    export HOSTS
    testkit hosts up "$HOSTS" --hosts 3 >/dev/null
}

teardown() {
    [ -n "${BATS_TEST_COMPLETED:-}" ] || for host in 1 2; do
        on $host sh -c "networkdb status; ls $DIR; cat $DIR/agent.json; grep -v diagnostic $DIR/agent.log | tail" || true
    done
    testkit hosts down "$HOSTS"
}

# Runs a command, and kills it before a system call. Fails if it makes fewer: killed_at HOST CALLS NUMBER ARGUMENT...
killed_at() {
    local status=0
    on "$1" strace -o /dev/null -e "trace=$2" -e "inject=$2:signal=KILL:when=$3" networkdb "${@:4}" >/dev/null 3>&- || status=$?
    ((status == 0 || status == 137)) || { echo "networkdb $4 has failed with $status"; exit 1; }
    ((status == 137))
}

# Calls a function with each kind of step and each number, until it sets IS_LAST: each_step CALLS... -- FUNCTION
each_step() {
    local calls number
    for calls in "${@:1:$#-2}"; do
        IS_LAST='' number=0
        while [ -z "$IS_LAST" ]; do
            number=$((number + 1))
            echo "step $number of $calls"
            "${!#}" "$calls" $number
        done
        ((number > 1))
    done
}

# Each file is renamed, and its directory is synced next. The last of those precedes the start of the agent.
FILES=fsync

# Removes the agent of a host with all its files: reset HOST
reset() {
    on "$1" sh -ec "networkdb down; [ ! -e $DIR/agent.json ] || networkdb leave --force; rm -rf $DIR/*" >/dev/null 3>&-
}

# Succeeds if a host has a file that a command has completed: has_begun HOST
has_begun() {
    on "$1" ls $DIR | grep -qv -e '\.new$' -e '\.lock$' -e '^claim'
}

# Starts the agent as systemd does: start_plainly HOST
start_plainly() {
    on "$1" networkdb agent --config $DIR/agent.json >/dev/null 2>&1 3>&- &
    patiently on "$1" networkdb network ls
}

# Succeeds if the running agent has no diagnostic port, and encrypts a new network: is_safe HOST
is_safe() {
    on "$1" networkdb network create probe
    on "$1" networkdb network ls | grep 'probe .* yes'
    on "$1" curl -s --unix-socket "$AGENT_SOCKET" localhost/config | grep '"diagnostic-addr": null'
    on "$1" networkdb network rm probe
}

# bats test_tags=push
@test "an init whose agent does not start leaves an encrypted cluster, and its request ends" {
    on 1 mkdir -p $DIR/state.redb
    fails_with 'the agent has exited' on 1 networkdb init
    on 1 rmdir $DIR/state.redb
    start_plainly 1
    is_safe 1
    patiently prints_no encrypt on 1 sh -c "ls $DIR; cat $DIR/agent.json $DIR/agent.json.backup"
    on 1 curl -sf --unix-socket "$AGENT_SOCKET" -X PUT --json '{"new_networks": false}' localhost/v1/encryption
    on 1 networkdb down
    on 1 networkdb up 3>&- | grep 'is not encrypted'
}

init_ends() {
    killed_at 1 "$1" "$2" init || IS_LAST=1
    if has_begun 1; then
        if [ "$1" = $FILES ] && on 1 test -e $DIR/agent.json -a ! -e $DIR/node.json; then
            start_plainly 1
        else
            prints_no 'up --join' on 1 networkdb up 3>&-
        fi
        is_safe 1
    fi
    on 1 networkdb init 3>&- | grep '^networkdb join'
    is_safe 1
    reset 1
}

@test "init leaves nothing or a safe cluster" {
    each_step $FILES -- init_ends
    # The agent runs, and has got no request.
    init_ends connect 6
}

join_ends() {
    killed_at 2 "$1" "$2" join - <<<"$INVITATION" || IS_LAST=1
    if on 2 test -e $DIR/gossip.key; then
        prints_no 'up --join' on 2 networkdb up 3>&-
        patiently on 2 sh -c 'networkdb status --all | grep "all 2 hosts"'
        is_safe 2
    elif has_begun 2; then
        fails_with 'has not finished' on 2 networkdb up
    fi
    on 2 networkdb join - <<<"$INVITATION" 3>&-
    is_safe 2
    reset 2
    INVITATION=$(on 1 networkdb invite)
}

@test "join leaves nothing or a safe member" {
    INVITATION=$(on 1 networkdb init 3>&- | tail -n 1)
    each_step $FILES -- join_ends
}

# Interrupts the command in STRICTER. Its settings apply together, and the file never claims more than the running agent does.
change_ends() {
    killed_at 1 "$1" "$2" "${STRICTER[@]}" || IS_LAST=1
    local strict='"image-labels": false.*"diagnostic-changes": "socket"' shown
    if shown=$(on 1 curl -sf --unix-socket "$AGENT_SOCKET" localhost/config) && ! on 1 test -e $DIR/agent.json.requested; then
        [[ $shown =~ $strict ]] || prints_no socket on 1 cat $DIR/agent.json
    else
        # The next start: by this program in turn with systemd's way.
        if (($2 % 2)); then on 1 networkdb up 3>&-; else on 1 networkdb down && start_plainly 1; fi
        [[ $(on 1 curl -sf --unix-socket "$AGENT_SOCKET" localhost/config) =~ $strict ]]
        [ "${STRICTER[0]}" = config ] || on 1 sh -c 'networkdb network create probe && networkdb network ls | grep "probe .* yes" && networkdb network rm probe'
    fi
    on 1 networkdb "${STRICTER[@]}" 3>&-
    [[ $(on 1 curl -sf --unix-socket "$AGENT_SOCKET" localhost/config) =~ $strict ]]
    on 1 networkdb up --encrypted=false --image-labels=true --diagnostic-changes root >/dev/null 3>&-
}

@test "up changes all of its settings or none" {
    on 1 networkdb init --encrypted=false --image-labels=true --diagnostic-changes root 3>&-
    STRICTER=(up --encrypted --image-labels=false --diagnostic-changes socket)
    each_step $FILES kill -- change_ends
}

@test "config set changes all of its settings or none" {
    on 1 networkdb init --encrypted=false --image-labels=true --diagnostic-changes root 3>&-
    STRICTER=(config set image-labels=false diagnostic-changes=socket)
    each_step $FILES kill -- change_ends
}

@test "an interrupted request with which the agent does not start is taken back" {
    init_cluster on 1
    killed_at 1 kill 1 config set bind-addr=192.0.2.99
    fails_with 'the agent runs again' on 1 networkdb config set log-level=debug 3>&-
    prints_no 192.0.2.99 on 1 networkdb config get
    on 1 networkdb config set log-level=debug 3>&-
    eventually on 1 networkdb status
}

# Succeeds if hosts 1 and 2 have one key, which is not the given one: have_replaced KEY
have_replaced() {
    local keys
    keys=$(for host in 1 2; do on $host grep -v '^#' $DIR/gossip.key; done | sort -u)
    [[ $keys != "$1" && $keys != *$'\n'* ]]
}

@test "a rotation outlasts its command" {
    on 1 networkdb init 3>&- | on 2 networkdb join - 3>&-
    old=$(on 1 grep -v '^#' $DIR/gossip.key)
    # The command has one step, its request. It dies when the agent has begun.
    # shellcheck disable=SC2016 # The inner shell expands it.
    run -137 on 1 bash -c 'old=$(<"$0"); networkdb key rotate & while [ "$(<"$0")" = "$old" ]; do sleep 0.01; done; kill -KILL $!; wait $!' $DIR/gossip.key
    patiently have_replaced "$old"
    patiently on 1 networkdb status --all
}

@test "a host is not removed without a rotation or a finding" {
    on 1 networkdb init 3>&- | on 2 networkdb join - 3>&-
    for number in 1 2; do
        on 1 networkdb invite | on 3 unshare --uts sh -c "hostname stolen$number; networkdb join -" 3>&-
        old=$(on 1 grep -v '^#' $DIR/gossip.key)
        # The agent dies when it replaces its key file for the first time, or after that.
        on 1 strace -f -o /dev/null -p "$(agent_on 1)" -P $DIR/gossip.new -P $DIR -e trace=fsync \
            -e inject=fsync:signal=KILL:when=$number 2>"$BATS_TEST_TMPDIR/strace$number" 3>&- &
        patiently grep attached "$BATS_TEST_TMPDIR/strace$number"
        run -3 on 1 networkdb key rotate --remove stolen$number
        wait $! || true
        on 1 networkdb up 3>&-
        if ((number == 1)); then
            patiently on 1 sh -c 'networkdb status --all | grep "good: all 3 hosts"'
        else
            await_remedy 'rotation-unfinished' on 1
        fi
        patiently on 1 networkdb key rotate --remove stolen$number
        patiently have_replaced "$old"
        reset 3
    done
}
