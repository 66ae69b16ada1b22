# The start of a container causes work only for that container, and leaves nothing open in the agent.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/engine
load ../lib/rules

setup_file() {
    export HOSTS
    routed_hosts 1
    start_engine 1
    init_cluster at 1
    for network in app jobs; do
        at 1 networkdb network create $network --encrypted=false
        eventually at 1 docker network inspect $network
    done
    at 1 docker run -d --name web --network app box sleep 1d
}

teardown_file() {
    stop_engines 1
    testkit hosts down "$HOSTS"
}

# Runs a container, and fails if a system call of the agent matches a pattern: runs_without NETWORK CALLS PATTERN
runs_without() {
    local trace=$BATS_TEST_TMPDIR/trace tracer status=0
    : >"$trace.log"
    strace -f -o "$trace" -e "trace=$2,connect" -p "$(agent_of 1)" 2>"$trace.log" 3>&- &
    tracer=$!
    eventually grep -q attached "$trace.log" && at 1 docker run --rm --network "$1" box sleep 1 || status=1
    sleep 1
    kill $tracer
    wait $tracer || true
    ((status == 0)) && grep -q docker.sock "$trace" && ! grep "$3" "$trace"
}

# Succeeds if the port of a container's first interface has the filter of sources: is_pinned CONTAINER
is_pinned() {
    local port
    port=$(at 1 ip -j link | jq -r ".[] | select(.ifindex == $(at 1 docker exec "$1" cat /sys/class/net/eth0/iflink)).ifname")
    at 1 tc filter show dev "$port" ingress | grep 'pref 28260'
}

# Fails if the agent has a namespace open: has_closed NAMESPACE
has_closed() {
    local open
    open=$(readlink "/proc/$(agent_of 1)"/fd/* | grep '^net:') && [[ $open != *"$1"* ]]
}

@test "no container causes a pass over the links and rules of the host" {
    # Each pass reads this setting. The kernel reports new bridges for some seconds.
    eventually runs_without bridge openat conf/all/forwarding
    eventually runs_without app openat conf/all/forwarding
}

@test "a recurring job runs no program" {
    eventually runs_without jobs execve execve
}

@test "each container of another driver on the gateway bridge gets its filter" {
    for name in one two three; do
        at 1 docker run -d --name $name --network docker_gwbridge box sleep 1d
        eventually is_pinned $name
    done
    at 1 docker restart -t 0 one
    eventually is_pinned one
}

@test "the agent closes the namespace of a container that runs, and of one that has ended" {
    at 1 docker run -d --name new --network app box sleep 1d
    for command in 'exec new' 'run --rm --network app box'; do
        namespace=$(at 1 sh -c "docker $command sh -c 'readlink /proc/self/ns/net'")
        eventually has_closed "$namespace"
    done
}
