# The lasting tasks of an agent, on a host that needs all of them.

# A release cannot run it, because it needs the debug build.
# bats file_tags=nightly, also:newer-dockers

load ../lib/helpers
load ../lib/engine

setup() {
    export HOSTS
    testkit hosts up "$HOSTS" --hosts 1 >/dev/null
    start_engine 1
}

teardown() {
    stop_engines 1
    testkit hosts down "$HOSTS"
}

# Prints the names of all lasting tasks in the source, except that of the WireGuard process.
task_names() {
    (cd "$BATS_TEST_DIRNAME/../../.." &&
        grep -rhPzo '(tasks::spawn|\bnamed|spawn_thread|run_thread)\(\s*"\K[a-z-]+(?=",)' {agent,daemon,diagnostic,libnetwork,networkdb,overlay-sync}/src) |
        tr '\0' '\n' | grep -vx wireguard | sort -u
}

@test "the panic of each lasting task ends the agent with its name" {
    at 1 docker swarm init --advertise-addr 10.77.0.2
    init_cluster at 1
    at 1 networkdb network create --discovery app
    eventually at 1 docker network inspect app
    at 1 docker run -d --network app --stop-signal KILL --label networkdb.service=web --label networkdb.publish=8080:80 box sleep 1000
    eventually at 1 networkdb service inspect web
    mapfile -d '' command <"/proc/$(agent_of 1)/cmdline"
    at 1 networkdb down
    mapfile -t names < <(task_names)
    ((${#names[@]} > 30))
    for name in "${names[@]}"; do
        run at 1 env "NETWORKDB_PANIC_IN=$name" timeout 60 "${command[@]}" 3>&-
        [[ $status == 1 && $output == *"task $name has panicked"* ]] || { echo "$name: status $status: $output" && false; }
    done
}
