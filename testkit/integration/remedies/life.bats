# The remedies for hosts that are off, were rebuilt, have moved, or have missed a rotation. No command of them may create a second cluster.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load ../lib/remedies

S=/var/lib/networkdb

# Takes the agent, the state and the container from a host, as a new installation does: rebuild HOST
rebuild() {
    on "$1" sh -ec "networkdb down; networkdb datapath cleanup; find $S -mindepth 1 -delete"
    ip netns delete "$HOSTS-c$1"
}

# Gives a host that has joined again a container, and waits until all work: returns HOST HOSTS...
returns() {
    eventually container "$1" app "c$1" --ip "10.50.0.1$1"
    works "${@:2}"
    prints_no ' down ' on 1 networkdb node ls
}

# Runs the command of the last step on one host, and the one that it prints on another: invite FROM TO
invite() {
    [ "$REMEDY" = 'networkdb invite' ]
    on "$2" sh -ec "$(on "$1" sh -ec "$REMEDY")" 3>&-
}

# Runs a command with a terminal: at_terminal HOST COMMAND
at_terminal() {
    on "$1" script --quiet --command "$2" /dev/null </dev/null | tr -d '\r'
}

# Cuts the cable of a host, or with `up` restores it: cable HOST [up]
cable() {
    on_switch "ip link set p$1 ${2:-down}"
}

@test "an outage says since when it lasts and what the host ran, also after a restart" {
    cluster
    on 3 networkdb network create alone
    container 3 alone db
    eventually on 1 sh -c 'networkdb table ls _cluster containers | grep -q db'
    rows=$(on 1 networkdb ps | wc -l)
    # A shutdown ends the containers first.
    on 3 networkdb detach --network alone db
    sleep 4
    cable 3
    ALL=1 await_remedy 'host-down ping' on 1 'down for'
    since=$(on 1 networkdb node ls -o json | grep down_since)
    for host in 1 2; do restart "$host"; done
    [ "$(on 2 networkdb node ls -o json | grep down_since)" = "$since" ]
    [ "$(on 1 networkdb ps 2>"$BATS_TEST_TMPDIR/errors" | wc -l)" = $((rows - 2)) ]
    on 1 networkdb ps --network alone 2>&1 | grep "It last ran db$"
    grep -E '\(down for [0-9]+ s\)\. It last ran c3, db$' "$BATS_TEST_TMPDIR/errors"
    at_terminal 1 'networkdb ps' | grep -E '^db .* alone .* last known'
    at_terminal 1 'networkdb node ls' | grep -E ' down for [0-9]+ s '

    await_remedy 'host-down node rm' on 1
    [ "$(on 1 networkdb status | grep -c .)" = 1 ]
    at_terminal 1 'networkdb status' | grep -x "      $REMEDY"
    on 1 sh -ec "$REMEDY"
    works 1 2
    eventually prints_no '[0-9a-f]{16}' on 1 networkdb table ls -q _cluster outages
}

@test "a host is rebuilt" {
    cluster
    rebuild 2
    ALL=1 await_remedy 'report-of-down-host' on 1
    fails_with 'this host is in no cluster' on 2 sh -ec "$REMEDY"
    await_remedy 'agent-stopped' on 1
    fails_with 'this host is in no cluster' on 2 sh -ec "$REMEDY"
    on 2 test ! -e $S/agent.json
    await_remedy 'agent-stopped invite' on 1
    invite 1 2
    returns 2 1 2 3
}

@test "a host is rebuilt, and its firewall drops the calls of the others" {
    pair
    rebuild 2
    in_network 2 "nft 'add table inet own; add chain inet own in { type filter hook input priority 0; }
        add rule inet own in tcp dport 7947 drop'"
    await_remedy 'host-down invite' on 1
    in_network 2 'nft delete table inet own'
    invite 1 2
    returns 2 1 2
}

@test "a host that is called down runs, behind a new firewall" {
    pair
    in_network 2 "nft 'add table inet own; add chain inet own in { type filter hook input priority 0; policy drop; }
        add rule inet own in iif lo accept'"
    await_remedy 'host-down status' on 1
    patiently sh -c "testkit hosts exec $HOSTS 2 -- $REMEDY | grep 'the firewall of this host'"
}

@test "a host that refuses connections runs, behind a firewall that rejects them" {
    pair
    in_network 2 "nft 'add table inet own; add chain inet own in { type filter hook input priority 0; policy drop; }
        add rule inet own in iif lo accept; add rule inet own in meta l4proto tcp reject with tcp reset'"
    await_remedy 'agent-stopped status' on 1
    patiently sh -c "testkit hosts exec $HOSTS 2 -- $REMEDY | grep 'the firewall of this host'"
}

@test "a host is rebuilt, and creates a cluster of its own" {
    cluster
    rebuild 2
    init_cluster on 2
    await_remedy 'messages-refused leave' on 2 'if this host has created'
    [ "$PLACE" = 'this host' ]
    await_remedy 'host-displaced leave' on 1
    leave=$REMEDY
    await_remedy 'host-displaced invite' on 1
    on 2 sh -ec "$leave"
    invite 1 2
    returns 2 1 2 3
}

@test "a new host has created a cluster of its own, and calls the others" {
    pair
    init_cluster on 3
    api 3 POST join --json '{"members": ["10.77.0.2"]}' || true
    await_remedy 'messages-refused leave' on 1 'if that host should be in this cluster'
    [ "$PLACE" = 'the host at 10.77.0.4' ]
    leave=$REMEDY
    await_remedy 'messages-refused invite' on 1
    on 3 sh -ec "$leave"
    invite 1 3
    returns 3 1 2 3
}

@test "two hosts miss a rotation" {
    cluster
    for host in 2 3; do on $host networkdb down; done
    eventually sees 2 down 1
    on 1 networkdb key rotate --force
    run on 2 networkdb up 3>&-
    await_remedy 'own-key-outdated invite' on 2
    invite 1 2
    run on 3 networkdb up 3>&-
    ALL=1 await_remedy 'member-key-outdated' on 1 10.77.0.4
    [[ $PLACE != each* ]]
    ALL=1 reports_no down on 1
    invite 1 3
    works 1 2 3
}

# Stops the agents of some hosts, and starts those of hosts 1 and 2 at new addresses: move_both HOST...
move_both() {
    local host
    for host; do on "$host" networkdb down; done
    for host in 1 2; do
        in_network $host 'ip -6 address flush dev eth0 scope global'
        lease $host "10.77.0.2$host"
        on $host networkdb up 3>&-
    done
}

@test "both hosts get new addresses while they are off" {
    pair
    move_both 1 2
    await_remedy 'host-down --peer' on 1
    on 2 sh -ec "$REMEDY" 3>&-
    works 1 2
}

@test "a host has moved while all others were off, and one of them never returns" {
    cluster
    cable 3
    move_both 1 2 3
    await_remedy 'no-member-reached --peer' on 1
    on 2 sh -ec "$REMEDY" 3>&-
    eventually reaches c1 10.50.0.12
    cable 2
    follow 'no-member-reached prune' on 1
    works 1
}

@test "a removed host joins as a new one" {
    cluster
    on 1 networkdb key rotate --remove 10.77.0.4
    await_remedy 'host-removed invite' on 3
    second=$REMEDY
    follow 'host-removed' on 3
    REMEDY=$second invite 1 3
    ip netns delete "$HOSTS-c3"
    returns 3 1 2 3
}

@test "the files of a host are damaged" {
    pair
    configure 2 '{"preset": "slow"}'
    await_remedy 'settings-invalid' on 2
    fails_with slow on 2 sh -ec "$REMEDY"
    configure 2 '{"preset": null}'
    on 2 sh -ec "$REMEDY"
    on 2 sh -ec "networkdb down; rm $S/key; networkdb up" 3>&-
    follow 'node-key-lost' on 2
    ip netns delete "$HOSTS-c2"
    returns 2 1 2
}

@test "a host does not start after a mistake in its settings" {
    pair
    on 2 networkdb down
    configure 2 '{"memory-maks": 5}'
    await_remedy 'agent-stopped' on 1
    run ! on 2 sh -ec "$REMEDY"
    on 2 sh -ec "${output##*run: }" 3>&-
    works 1 2
}

@test "the only host has lost its tables" {
    init_cluster on 1
    on 1 sh -ec "networkdb network create old; networkdb down; rm $S/state.redb; networkdb up" 3>&-
    follow 'tables-lost' on 1
    containers 1
    on 1 networkdb network ls | grep ' app .* yes$'
}

@test "a host has moved, and a new one has its address" {
    cluster
    rebuild 3
    on 2 networkdb down
    in_network 2 'ip -6 address flush dev eth0 scope global'
    cable 2
    lease 3 10.77.0.3
    init_cluster on 3
    await_remedy 'host-displaced node rm' on 1
    on 1 sh -ec "$REMEDY"
    await_remedy 'host-down node rm' on 1
    on 1 sh -ec "$REMEDY"
    works 1
}

@test "hosts that are down hold most addresses" {
    cluster
    on 1 networkdb network create small --subnet 10.51.0.0/29
    for name in one two; do container 2 small $name; done
    container 3 small three
    for host in 2 3; do cable $host; done
    follow 'addresses-held' on 1
    for name in four five six; do eventually container 1 small $name; done
    works 1
}

@test "two new hosts meet while their cluster is off" {
    init_cluster on 1
    key=$BATS_TEST_TMPDIR/key
    on 1 cat $S/gossip.key >"$key"
    chmod 600 "$key"
    on 1 networkdb down
    # With `--key-file`, the two would take themselves for founders.
    for host in 2 3; do
        on $host install -D -m 600 "$key" $S/gossip.key
        on 1 cat $S/agent.json | jq '.join = ["10.77.0.2:7947", "10.77.0.3:7947", "10.77.0.4:7947"]' | on $host tee $S/agent.json
        on $host networkdb up 3>&-
    done
    follow 'only-new-members --encrypted' on 2
    on 1 networkdb up 3>&-
    eventually sees 3 alive 1
    containers 1 2 3
    on 3 networkdb network ls | grep ' app .* yes$'
}
