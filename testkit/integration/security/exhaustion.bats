# No client uses up what all share, as docs/reference/access.md promises.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/engine
load ../lib/field
load mixed-hosts

# Runs a function of greedy.py in a network namespace: greedy NAMESPACE FUNCTION [ARGUMENT...]
greedy() {
    nsenter --net="/run/netns/$1" python3 - "${@:2}" <"$BATS_TEST_DIRNAME/reachability/greedy.py"
}

# Starts such a function for the rest of the test, and waits until it is ready: start COMMAND_PREFIX... -- FUNCTION [ARGUMENT...]
start() {
    local log=$BATS_TEST_TMPDIR/${#STARTED[@]} prefix=()
    while [ "$1" != -- ]; do
        prefix+=("$1")
        shift
    done
    "${prefix[@]}" /usr/bin/python3 - "${@:2}" <"$BATS_TEST_DIRNAME/reachability/greedy.py" >"$log" 2>&1 3>&- &
    STARTED+=($!)
    eventually grep -q ready "$log"
}

# Attaches a namespace to `app` on host 3: attach NAME [OPTION...]
attach() {
    ip netns add "$HOSTS-$1"
    on 3 networkdb attach --network app --name "$1" --netns "/run/netns/$HOSTS-$1" "${@:2}"
}

@test "ten containers cannot make the shim large, or keep it from answering another one" {
    for number in $(seq 11); do attach "c$number" --alias many; done
    for pid in $(ip netns pids "tk-$HOSTS-3"); do
        [ "$(cat "/proc/$pid/comm")" != networkdb-shim ] || shim=$pid
    done
    echo 'nameserver 127.0.0.53' >"$BATS_TEST_TMPDIR/resolv.conf"
    chmod 644 "$BATS_TEST_TMPDIR/resolv.conf"
    nsenter --mount -t "$shim" mount --bind "$BATS_TEST_TMPDIR/resolv.conf" /etc/resolv.conf
    start nsenter --net="/run/netns/tk-$HOSTS-3" -- silent
    for number in $(seq 10); do start nsenter --net="/run/netns/$HOSTS-c$number" -- flood; done
    for _ in $(seq 15); do
        gives 0 greedy "$HOSTS-c11" ask 127.0.0.11 c1 tcp
        gives 3 greedy "$HOSTS-c11" ask 127.0.0.11 other.example udp
        sleep 1
    done
    # The code of a release takes up to 24 MB of the 64. That of a debug build takes more.
    peak=$(awk '/^VmHWM/ { peak = $2 } /^RssFile/ { print peak - $2 }' "/proc/$shim/status")
    echo "the shim has had at most $peak kB of data"
    ((peak < 40000))
    on 3 curl -s --unix-socket "$AGENT_SOCKET" localhost/metrics | grep 'overloaded"} [1-9]'
    nsenter --mount -t "$shim" umount /etc/resolv.conf
}

@test "neither a container nor an account can use up the name server of an exposed network" {
    attach web
    on 3 networkdb expose app
    start nsenter --net="/run/netns/$HOSTS-web" -- hold 10.50.0.1
    gives 0 greedy "tk-$HOSTS-3" ask 10.50.0.1 web.app.internal tcp
    start nsenter --net="/run/netns/tk-$HOSTS-3" setpriv --reuid 65534 -- hold 10.50.0.1
    gives 0 greedy "tk-$HOSTS-3" ask 10.50.0.1 web.app.internal tcp
    on 3 networkdb unexpose app
}

@test "no client can use up a discovery socket, or redirect its mode" {
    dir=/run/networkdb/discovery/app
    at 1 docker run -d --name web --network app box sleep 600
    start nsenter -t "$(cat "$BATS_FILE_TMPDIR/engine1/pid")" --all -- hold $dir/docker.sock
    eventually gives web at 1 timeout 5 docker -H "unix://$dir/docker.sock" ps --format '{{.Names}}'
    at 1 sh -ec "networkdb down; ln -sf /var/lib/networkdb/gossip.key $dir/docker.sock; networkdb up" 3>&-
    eventually gives '666 socket' at 1 stat -c '%a %F' $dir/docker.sock
    gives 600 at 1 stat -c %a /var/lib/networkdb/gossip.key
}

@test "an account cannot keep the agent from starting" {
    on 3 networkdb down
    fails_with 'Permission denied' on 3 setpriv --reuid 65534 --regid 65534 --clear-groups flock /run/networkdb/netns/agent.lock true
    start nsenter --net="/run/netns/tk-$HOSTS-3" setpriv --reuid 65534 -- squat
    as_host3 'networkdb up' 3>&-
}
