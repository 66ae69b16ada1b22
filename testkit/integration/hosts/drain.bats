# `node drain` and `node resume`. RELEASED names the directory with the program of the last release.

# bats file_tags=nightly, also:fast-path-mode, also:kernel-suites

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load ../lib/services
load ../lib/remedies

# Forms a cluster whose service `web` has the replicas w2 and w3, and a client on host 1.
start() {
    named_cluster 3
    on 1 networkdb network create app --subnet 10.50.0.0/24
    vip=$(on 1 networkdb service create --network app --publish 8080:80 web)
    replica 2 app web w2
    replica 3 app web w3
    container 1 app client
    inside client sleep 1000 3>&- &
    eventually served_by w2,w3 "$vip" 80 inside client
}

address_of() {
    on 1 networkdb ps | awk -v name="$1" '$1 == name { print $4 }'
}

# Succeeds if a command prints a line that matches a pattern of `grep -E`: shows PATTERN COMMAND...
shows() {
    "${@:2}" 2>&1 | tee /dev/stderr | grep -E -- "$1"
}

metrics() {
    ask_agent "$1" -s localhost/metrics | grep -E '^networkdb_(host_state|service_containers|node_info)'
}

# bats test_tags=kernel
@test "a drained host gets no new connections by VIP, port or name, and open ones continue" {
    start
    on 1 networkdb node drain host3
    inside client python3 "$CLIENTS" hold "$BATS_TEST_TMPDIR/go" "$vip" 80 >"$BATS_TEST_TMPDIR/held" 3>&- &
    eventually grep open "$BATS_TEST_TMPDIR/held"
    on 1 networkdb node resume host3
    eventually is_listed web 2/2 on 1

    [ "$(on 3 networkdb node drain host2)" = 'host2 is drained' ]
    eventually served_by w3 "$vip" 80 inside client
    eventually served_by w3 10.77.0.3 8080 on 1
    eventually resolves "$(address_of w3)" tasks.web "$(ip netns pids "$HOSTS-client" | head -n 1)"
    touch "$BATS_TEST_TMPDIR/go"
    eventually grep '^w2 ' "$BATS_TEST_TMPDIR/held"

    is_listed web 1/2 on 1
    shows '^w2 .* web +drained ' on 1 networkdb ps
    shows 'w2 on host2, .*, drained$' on 1 networkdb service inspect web
    shows '^host2 .* up,drained ' on 1 networkdb node ls
    shows 'service_containers.*service="web",state="drained"} 1' metrics 1
    FILTER='--host host2' has_event 'host-drained: host3; host2' on 1
    FILTER='--host 10.77.0.3' has_event 'host-drained: host3; host2' on 1

    restart_agent 2 KILL
    replica 2 app web late
    eventually is_listed web 1/3 on 1
    throughout 5 served_by w3 "$vip" 80 inside client
    follow 'host-drained' on 1
    eventually served_by late,w2,w3 "$vip" 80 inside client
}

@test "the last ready container needs --force, also if two hosts are drained at once" {
    start
    fails_with 'no host "nowhere" is known' on 1 networkdb node drain nowhere
    shows 'in no service.*: client' on 1 networkdb node drain host1
    testkit hosts fault add "$HOSTS" delay=200ms hosts=3
    on 2 networkdb node drain host2 3>&- &
    first=$!
    on 3 networkdb node drain host3 || true
    wait $first || true
    testkit hosts fault clear "$HOSTS"
    run -1 is_listed web 0/2 on 1
    sleep 3
    [ "$(count_in events container-unready on 1)" -le 1 ]
    on 1 networkdb node resume host2
    on 1 networkdb node resume host3
    eventually is_listed web 2/2 on 1

    on 1 networkdb node drain host2
    fails_with 'host3 has the last ready container of service web of network app' on 1 networkdb node drain host3
    served_by w3 "$vip" 80 inside client
    shows 'no ready container is left in service web' on 1 networkdb node drain --force host3
    eventually served_by ConnectionRefusedError "$vip" 80 inside client
    fails_with 'is on a drained host' on 1 networkdb check client web:80
}

@test "a container that answers only on some ports is no replacement" {
    start
    on 1 networkdb service create --network app --publish 8084:80 --publish 8085:81 both
    replica 2 app both whole
    inside whole python3 -m http.server 81 >/dev/null 2>&1 3>&- &
    replica 3 app both half
    eventually --within 90 shows '^half .* both +failing ' on 1 networkdb ps
    eventually shows '^whole .* both +ready ' on 1 networkdb ps
    fails_with 'host2 has the last ready container of service both' on 1 networkdb node drain host2
    on 1 networkdb node drain host3
}

@test "the last container needs --force while its agent is down, and serves until the agent starts" {
    start
    on 1 networkdb node drain host2
    # The other hosts get the list of its containers after 2 s.
    sleep 4
    on 3 networkdb down
    eventually shows '^host3 .* down' on 1 networkdb node ls
    fails_with 'host3 is down, but had the last container of service web' on 1 networkdb node drain host3
    on 1 networkdb node drain --force host3
    throughout 10 served_by w3 "$vip" 80 inside client
    prints_no 'has no ready container' on 1 networkdb events
}

@test "a drained host that is down is a note, until it is resumed or removed" {
    start
    on 1 networkdb node drain host3
    # A host publishes the list of its containers some seconds late.
    eventually on 1 sh -c 'networkdb table ls _cluster containers -o json | grep -q w3'
    on 3 networkdb down
    await_remedy 'drained-host-down' on 1
    throughout 20 on 1 networkdb status --all
    shows 'good: 2 of 3 hosts are well' on 2 networkdb status --all
    shows 'host_state.*name="host3".*state="drained"} 1' metrics 1

    shows 'host3 has not confirmed' on 1 networkdb node resume host3
    eventually has_finding agent-stopped on 1
    on 1 networkdb node drain host3
    eventually on 1 networkdb status
    as_named 3 networkdb up
    eventually served_by w2 "$vip" 80 inside client

    on 3 networkdb down
    eventually on 1 networkdb node rm --force host3
    eventually prints_no drained on 1 networkdb status --all
    eventually prints_no '^networkdb_host_state' metrics 1
}

@test "hosts of the last release and of this one read the states of each other, and drain each other" {
    [ -n "${RELEASED:-}" ] || lacks 'RELEASED is not set'
    named_cluster 2
    released join 3
    on 1 networkdb network create app
    on 1 networkdb service create --network app --check http:80/health web
    touch "$BATS_TEST_TMPDIR/w2.sick"
    replica 2 app web w2
    released replica 3 app web w3
    eventually shows '^w2 .* web +not-ready ' on 1 networkdb ps
    eventually shows '^w3 .* web +ready ' on 1 networkdb ps
    shows '^w2 .* web +not-ready ' released on 3 networkdb ps
    eventually on 1 networkdb status --all

    on 1 networkdb node drain --force "${ADDRESS[3]}"
    eventually shows '^w3 .* web +drained ' on 1 networkdb ps
    released on 3 networkdb node drain --force host2
    eventually shows '^w2 .* web +drained ' released on 3 networkdb ps
}
