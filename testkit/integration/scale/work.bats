# Work of real agents that no change has asked for.

# bats file_tags=nightly

load ../lib/helpers

teardown() {
    down
}

# Prints a counter of a host: counter HOST NAME
counter() {
    on "$1" curl -sf --unix-socket "$AGENT_SOCKET" localhost/metrics | awk -v name="networkdb_$2_total" '$1 == name { print $2 }' | grep .
}

@test "a new host announces itself a few times, and not once for each member" {
    testkit hosts up "$HOSTS" --hosts 16 >/dev/null
    init_cluster on 1
    for host in $(seq 2 16); do
        ((host != 13)) || before=$(counter 2 cluster_events_redundant)
        join "$host"
    done
    eventually on 1 networkdb status --all
    repeated=$(($(counter 2 cluster_events_redundant) - before))
    echo "# a member has got $repeated records of four new hosts again" >&3
    ((repeated <= 4 * 3))
}

@test "an idle agent causes no notification about links and addresses" {
    up 1
    create 1 app
    container 1 app web
    eventually on 1 networkdb status
    # The kernel reports new links for some seconds. The agent inspects its networks every 30 s.
    sleep 10
    run -124 on 1 timeout 35 ip -4 monitor link address
    [ -z "$output" ]
}
