# How an agent reports what does not work: the panic of a task, and the codes and the end of findings.

load helpers
load profiles
load cluster
load services

# Prints the names of all lasting tasks in the source.
task_names() {
    (cd "$BATS_TEST_DIRNAME/../.." &&
        grep -rhPzo '(tasks::spawn|\bnamed|spawn_thread|run_thread)\(\s*"\K[a-z-]+(?=",)' {agent,diagnostic,libnetwork,networkdb,overlay-sync}/src) |
        tr '\0' '\n' | sort -u
}

# Succeeds if the findings of a host have exactly some codes: has_codes HOST [CODE...]
has_codes() {
    local found
    found=$(on "$1" curl -s localhost:2000/v1/status | grep -oP '"code": *"\K[^"]+' | sort -u | xargs)
    echo "codes: $found"
    [ "$found" = "${*:2}" ]
}

@test "the panic of each lasting task ends the agent with its name" {
    on 1 networkdb up
    on 1 networkdb network create app --subnet 10.50.0.0/24
    on 1 networkdb service create --network app --publish 8080:80 web
    replica 1 app web web1
    eventually is_listed web 1/1 on 1
    for pid in $(ip netns pids "tk-$HOSTS-1"); do
        ! grep -qzx agent "/proc/$pid/cmdline" || mapfile -d '' command <"/proc/$pid/cmdline"
    done
    on 1 networkdb down
    # The agent takes Docker's calls only while a Docker seems to run.
    on 1 sh -c 'sleep 300 >/dev/null 2>&1 3>&- & echo $! >/run/docker.pid; touch /run/docker.sock'
    mapfile -t names < <(task_names)
    ((${#names[@]} > 25))
    for name in "${names[@]}"; do
        run on 1 env "NETWORKDB_PANIC_IN=$name" timeout 20 "${command[@]}" 3>&-
        [[ $status == 1 && $output == *"task $name has panicked"* ]] || {
            echo "$name: status $status: $output"
            false
        }
    done
}

@test "a finding has a code in the API, for the cluster and in the metrics, and ends with its cause" {
    cluster
    in_network 2 'nft "add table inet own; add chain inet own input { type filter hook input priority 0; }; add rule inet own input udp dport 4789 drop"'
    eventually has_codes 2 firewall-closes-port tunnel-blocked
    eventually has_codes 1 tunnel-blocked
    on 2 curl -s localhost:2000/metrics | grep -x 'networkdb_faults{code="firewall-closes-port"} 1'
    run on 2 networkdb status -o json
    [[ $output == *'"code": "firewall-closes-port"'* ]]
    run on 1 networkdb status --all -o json
    [[ $output == *'"code": "firewall-closes-port"'* ]]

    in_network 2 'nft delete table inet own'
    opened=$SECONDS
    eventually has_codes 2
    eventually has_codes 1
    echo "# the findings have ended after $((SECONDS - opened)) s" >&3
    on 2 curl -s localhost:2000/metrics | prints_no '^networkdb_faults' cat
}
