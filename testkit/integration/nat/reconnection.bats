# Hosts find each other again after their addresses have changed, or their server.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/remedies
load ../lib/profiles
load ../lib/cluster
load ../lib/encryption
load ../lib/life
load ../lib/homes
load ../lib/nat
load mesh

@test "neighbours follow a new address of the only server with its new token" {
    mixed_cluster server home neighbour
    containers 1 2 3
    lease 1 10.77.0.50
    eventually prints 10.77.0.50 advertised 1
    eventually has_finding 'alone|down: networkdb up --peer' on 1
    eventually has_finding 'alone|down: networkdb up --peer' on 2
    named_join_with_token 2
    works 1 2 3
    named_join_with_token 2 -o json | grep '"changed": false'
}

@test "neighbours follow the name of their peer" {
    mixed_hosts server home neighbour
    name_is 10.77.0.2
    for host in 1 2 3; do keyed_up $host --encrypted --peer "$NAME"; done
    containers 1 2 3
    lease 1 10.77.0.50
    name_is 10.77.0.50
    works 1 2 3
}

@test "a name for the server's address reaches all homes, also if DNS is late" {
    mixed_hosts server home neighbour home
    name_is 10.77.0.2
    prints 'address is 10.77.0.2' named_init 1 --advertise-addr "$NAME"
    named_join 2
    join_with 2 3
    join_with 3 4
    on 4 grep "$NAME" "$STATE_DIR"/address.json
    containers 1 2 3 4
    lease 1 10.77.0.50
    eventually prints 10.77.0.50 advertised 1
    restart_all 1 2
    [ "$(advertised 1)" = 10.77.0.50 ]
    name_is 10.77.0.50
    works 1 2 3 4
}

@test "a server that returns to an earlier address needs no token" {
    mixed_cluster server home neighbour
    containers 1 2 3
    lease 1 10.77.0.50
    eventually prints 10.77.0.50 advertised 1
    named_join_with_token 2
    works 1 2 3
    restart_all 2 3
    lease 1 10.77.0.2
    eventually prints 10.77.0.2 advertised 1
    works 1 2 3
}

@test "a rebuilt server joins with the token of a home" {
    mixed_cluster server home neighbour
    containers 1 2 3
    wipe 1
    eventually sees 1 down 2
    join_with 2 1
    add_container 1
    works 1 2 3
    eventually are_members 1 2 3
}

@test "a rebuilt server joins with its first command" {
    mixed_hosts server home neighbour
    for host in 1 2 3; do keyed_up $host --encrypted --peer 10.77.0.2; done
    containers 1 2 3
    wipe 1
    eventually sees 1 down 2
    keyed_up 1 --encrypted --peer 10.77.0.2
    add_container 1
    works 1 2 3
    eventually are_members 1 2 3
}

@test "a rebuilt server that has founded a cluster of its own is not taken for a rotation" {
    mixed_cluster server home
    containers 1 2
    wipe 1
    named_init 1
    eventually has_finding host-displaced on 2
    has_finding 'host-displaced: networkdb leave' on 2
    on 1 networkdb leave
    join_with 2 1
    add_container 1
    works 1 2
}

@test "a host with another key blames no port" {
    mixed_cluster server plain
    on 2 sh -c 'networkdb keygen >/var/lib/networkdb/gossip.key; networkdb down'
    on 2 sh -c 'networkdb up 3>&-' || true
    eventually has_finding messages-refused on 2
    for _ in {1..12}; do
        reports_no '[a-z-]*-blocked' on 2
        sleep 1
    done
}

@test "two hosts that swap their addresses find each other" {
    mixed_cluster server plain
    containers 1 2
    on 1 networkdb down
    on 2 networkdb down
    lease 1 10.77.0.3
    lease 2 10.77.0.2
    named_up 1
    eventually has_finding host-displaced on 1
    named_up 2
    works 1 2
}

@test "another cluster at the old address of the server is only a note" {
    mixed_hosts server home plain
    named_init 1
    named_join 2
    lease 1 10.77.0.50
    eventually prints 10.77.0.50 advertised 1
    named_join_with_token 2
    lease 3 10.77.0.2
    on_router 2 'ip neigh flush all'
    named_init 3
    on 2 networkdb down
    named_up 2
    eventually is_good_with 'address-refuses: 10.77.0.2' on 2
    on 2 networkdb status
    on 1 networkdb status
}

@test "another cluster at the address that a member had before a restart is only a note" {
    mixed_hosts plain plain plain plain
    named_init 1
    named_join 2
    named_join 3
    eventually prints 10.77.0.4 on 2 networkdb node ls
    on 2 networkdb down
    lease 3 10.77.0.50
    eventually prints 10.77.0.50 on 1 networkdb node ls
    lease 4 10.77.0.4
    in_network 2 'ip neigh flush all'
    named_init 4
    named_up 2
    eventually is_good_with 'address-refuses: 10.77.0.4' on 2
    on 2 networkdb status
}

@test "a host keeps the address of a replaced peer that seems alive" {
    mixed_hosts plain plain
    keyed_up 1 --peer 10.77.0.2
    keyed_up 2 --peer 10.77.0.2
    eventually sees 2 alive 2
    keyed_up 2 --peer 10.77.0.50
    on 2 grep -F 10.77.0.2:7947 "$STATE_DIR"/address.json
    keyed_up 2 --peer 10.77.0.50 -o json | grep '"changed": false'
}

@test "an address that cannot be this host's is refused" {
    mixed_cluster server plain
    fails_with 'address of another host' named_up 1 --advertise-addr host2
    fails_with 'cannot be the address of a host' named_up 1 --advertise-addr 10.77.0.255
    fails_with 'cannot be the address of a host' named_up 1 --advertise-addr 240.0.0.5
    fails_with 'expected a name or an address' named_up 1 --peer 10.77.0.256
    prints 10.77.0.2 advertised 1
}

@test "a rebuilt server with another address prints the command that calls it" {
    mixed_cluster server home neighbour
    containers 1 2 3
    wipe 1
    lease 1 10.77.0.50
    eventually sees 1 down 2
    fails_with 'networkdb up --peer 10.77.0.50:7947' join_with 2 1
    await_remedy 'members-behind-nat' on 1
    as_named 2 sh -ec "$REMEDY"
    eventually on 2 networkdb node rm 10.77.0.2
    add_container 1
    works 1 2 3
}

@test "a rebuilt server is not good while the homes are away, or while its UDP port is closed" {
    mixed_cluster server home
    containers 1 2
    wipe 1
    eventually sees 1 down 2
    token=$(token_of 2)
    on 2 networkdb down
    on_switch "nft 'add table bridge cuts; add chain bridge cuts cuts { type filter hook forward priority filter; }; add rule bridge cuts cuts udp dport 4788 drop'"
    fails_with 'none has called this host' named_up 1 "$token"
    restart_all 1
    has_only members-behind-nat on 1
    named_up 2
    eventually --within 60 has_finding caller-without-tunnel on 1
    eventually --within 60 has_finding 'host-outside-tunnel: 10.77.0.2:4788' on 2
    mend_cuts
    add_container 1
    works 1 2
}

@test "a rebuilt server with another address is found by its name" {
    mixed_hosts server home home
    name_is 10.77.0.2
    named_init 1 --advertise-addr "$NAME"
    named_join 2
    named_join 3
    containers 1 2 3
    wipe 1
    lease 1 10.77.0.50
    name_is 10.77.0.50
    eventually sees 1 down 2
    join_with 2 1
    eventually on 2 networkdb node rm 10.77.0.2
    add_container 1
    works 1 2 3
}

@test "a name server that does not answer delays no peer with an address" {
    mixed_hosts plain plain
    silence_names 1
    silence_names 2
    keyed_up 1 --encrypted --peer "$NAME",10.77.0.2,10.77.0.3
    within 18 keyed_up 2 --encrypted --peer "$NAME",10.77.0.2,10.77.0.3
    sees 2 alive 2
    containers 1 2
}

@test "a home joins and returns while the name in its invitation gets no answer" {
    mixed_hosts server home
    name_is 10.77.0.2
    named_init 1 --advertise-addr "$NAME"
    echo >"/etc/netns/tk-$HOSTS-2/hosts"
    silence_names 2
    within 18 named_join 2
    containers 1 2
    within 18 restart_all 2
    works 1 2
}

@test "a host whose only peer has no address is not good, and joins when the name appears" {
    mixed_hosts plain plain
    keyed_up 1 --encrypted --peer 10.77.0.2
    silence_names 2
    keyed_up 2 --peer "$NAME"
    within 8 has_only not-joined on 2
    name_is 10.77.0.2
    eventually --within 60 are_members 1 2
}

@test "commands outlast a restart of the agent, and a slow member" {
    mixed_cluster server plain
    for round in 1 2 3; do
        lease 2 "10.77.0.5$round"
        until [ "$(advertised 2)" = "10.77.0.5$round" ]; do
            on 2 networkdb network ls
        done
        on 2 networkdb network create "net$round"
    done
    # A host that has just started is a member before it decides about new networks.
    on 2 networkdb down
    named_up 2 &
    eventually sees 2 alive 1
    on 1 networkdb network create early
    wait $!
}

@test "subnets that overlap after a partition are a finding" {
    mixed_cluster server plain
    cut_off 10.77.0.2 10.77.0.3
    for host in 1 2; do
        eventually sees 1 down $host
        on $host networkdb network create "net$host" --subnet "10.60.0.0/2$host"
    done
    mend_cuts
    eventually has_finding 'network-conflict: overlaps' on 1
    eventually has_only network-conflict on 2
    follow 'network-conflict' on 1
    eventually are_members 1 2
}

@test "a removed host returns to a member with which it has no direct link" {
    mixed_cluster server plain plain
    containers 1 2 3
    cut_off 10.77.0.3 10.77.0.4
    unplug 3
    eventually sees 1 down 1
    eventually on 1 networkdb node rm host3
    eventually prints_no host3 on 2 networkdb node ls
    on_switch 'ip link set p3 up'
    eventually --within 60 has_finding host-removed-until-join on 3
    named_join 3
    eventually --within 60 are_members 1 2 3
    works 1 2 3
}

@test "a copy remembers its original over a restart" {
    mixed_hosts plain plain
    named_init 1
    copy_state 1 2
    named_up 2
    before=$(node_id 2)
    # Only the one connection with which the two meet passes.
    in_network 1 "nft 'add table ip once; add chain ip once in { type filter hook input priority 0; }
        add rule ip once in tcp dport 7947 tcp flags syn limit rate over 1/hour burst 1 packets drop'"
    on 2 curl -s -m 5 --unix-socket /run/networkdb/networkdb.sock 'http://localhost/join?members=10.77.0.2' || true
    eventually prints_no "$before" node_id 2
    restart_all 2
    in_network 1 'nft delete table ip once'
    eventually on 1 sh -c 'networkdb status --all | grep "good: all 2 hosts"'
}
