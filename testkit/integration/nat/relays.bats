# Hosts behind a NAT, and relays: faults, settings, and clusters that began elsewhere.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/remedies
load ../lib/profiles
load ../lib/cluster
load ../lib/encryption
load ../lib/life
load ../lib/homes
load ../lib/nat

# Prints the number of the host through which one host reaches another: relay_of FROM TO
relay_of() {
    on "$1" networkdb node ls | sed -En "s/^host$2 .* via host([0-9]) .*/\1/p" | grep .
}

@test "homes with random ports outlive one of two relays, and a removed host gets nothing" {
    mixed_cluster server random-ports random-ports plain
    containers 1 2 3 4
    eventually relay_of 2 3
    relay=$(relay_of 2 3)
    other=$((5 - relay))
    transfers 2 3
    gap 2 3 unplug "$relay"
    eventually have_path 2 3 "via host$other"
    on_switch "ip link set p$relay up"
    works 1 2 3 4

    on 2 networkdb key rotate --remove host3
    loses_contact c3 10.50.0.12
    loses_contact c3 "10.50.0.1$other"
    eventually works_without 3 1 2 4
    gets_no_reply c3 10.50.0.12
    redial 3 10.77.0.123
    eventually sees 3 down 3
    # A host calls the members that it misses within this time.
    sleep 10
    works_without 3 1 2 4
}

@test "a home that was off at its removal returns, and the members stay well" {
    mixed_cluster server home plain
    containers 1 2 3
    power_off 2
    eventually sees 1 down 1
    on 1 networkdb key rotate --remove host2
    eventually on 1 networkdb status --all
    run named_up 2
    eventually on 1 grep 'message refused.*from=10.77.0.102' /var/lib/networkdb/agent.log
    sleep 5
    on 1 networkdb status --all
}

# Succeeds if some hosts are well, and none has a rule for the inner address of another: works_without HOST HOST...
works_without() {
    local host address
    address=$(advertised "$1")
    for host in "${@:2}"; do
        on "$host" networkdb status || return
        prints_no "$address\\b" in_tunnel "$host" 'nft list ruleset' || return
    done
}

@test "a router gets a new address, and hosts of one home talk directly without their line" {
    mixed_cluster server home neighbour
    containers 1 2 3
    eventually have_path 2 3 direct
    gap 1 2 redial 2 10.77.0.122
    gap 3 1 redial 2 10.77.0.123
    works 1 2 3
    for address in 192.168.1.{77,78}; do
        gap 3 2 in_network 2 "ip -4 address flush dev eth0; ip address add $address/24 dev eth0; ip route add default via 192.168.1.1"
        works 1 2 3
    done
    # WireGuard has stored the lost address as the source of its datagrams.
    prints_no host-outside-tunnel on 2 cat /var/lib/networkdb/agent.log
    on_router 2 'ip link set wan down'
    transfers 2 3
}

@test "a server without containers publishes a service that runs at home" {
    mixed_cluster server random-ports
    on 1 networkdb network create app
    ip netns add "$HOSTS-c2"
    serve c2
    on 1 networkdb service create --network app --publish 8080:80 web
    eventually on 2 networkdb attach --network app --name c2 --service web --netns "/run/netns/$HOSTS-c2"
    eventually receives c2 10.77.0.2/8080 ip netns exec "tk-$HOSTS-sw"
    eventually on 1 networkdb status --all
}

@test "the homes follow a new address of the only server with its new token" {
    mixed_cluster server home
    containers 1 2
    lease 1 10.77.0.50
    eventually prints 10.77.0.50 advertised 1
    eventually has_finding down on 2
    named_join_with_token 2
    works 1 2
}

@test "a relayed path outlasts new keys of WireGuard, and idle mappings outlast stopped agents" {
    mixed_hosts server home random-ports
    for home in 2 3; do
        # Such routers also track the packets that they refuse, which spoils a direct path.
        on_router $home 'nft flush chain ip home in
            sysctl -qw net.netfilter.nf_conntrack_udp_timeout=30 net.netfilter.nf_conntrack_udp_timeout_stream=30'
    done
    named_init 1
    named_join 2
    named_join 3
    containers 1 2 3
    inside c2 ping -c 1300 -i 0.1 10.50.0.13 | grep ' 1300 received'
    for host in 1 2 3; do on $host networkdb down; done
    # The time in which the routers forget an idle flow, twice.
    sleep 60
    reaches c1 10.50.0.12
    reaches c2 10.50.0.13
}

@test "twelve hosts of all kinds join at once, and outlive a server" {
    mixed_hosts server plain home neighbour random-ports neighbour pppoe home random-ports ipv6-guest ipv4-only home
    named_init 1
    named_join 2
    for host in {3..12}; do
        named_join "$host" || true &
        joins+=($!)
    done
    wait "${joins[@]}"
    eventually --within 60 sees 12 alive 12
    for host in {1..12}; do eventually sees 12 alive "$host"; done
    eventually --within 60 on 1 networkdb status --all
    containers {1..12}
    unplug 1
    eventually sees 1 down 12
    eventually on 12 networkdb node rm host1
    works {2..12}
}

@test "all hosts reboot, the server last and then alone" {
    mixed_cluster server random-ports random-ports
    containers 1 2 3
    for host in 1 2 3; do power_off $host; done
    for host in 2 3; do on_router $host 'conntrack --flush 2>/dev/null'; named_up $host; done
    for host in 1 2 3; do power_on $host; done
    works 1 2 3
    power_off 1
    loses_contact c2 10.50.0.13
    begun=$SECONDS
    power_on 1
    eventually reaches c2 10.50.0.13
    echo "# $((SECONDS - begun)) s from the start of the only relay" >&3
    works 1 2 3
}

@test "two reachable hosts that lose each other use a relay, which refills a flushed map" {
    mixed_cluster server plain plain
    containers 1 2 3
    talk 1 2 3
    capture
    gap 2 3 cut_off 10.77.0.3 10.77.0.4
    eventually have_path 2 3 'via host1'
    transfers 2 3
    in_tunnel 2 'nft list chains' | grep postrouting
    eventually prints_no postrouting in_tunnel 1 'nft list chains'
    in_tunnel 1 'nft flush map inet networkdb-relay targets'
    eventually prints '10\.77\.0\.4' in_tunnel 1 'nft list map inet networkdb-relay targets'
    transfers 2 3
    on 2 networkdb network create second
    on 3 networkdb service create --network app web
    on 2 networkdb down
    named_up 2
    eventually on 2 networkdb status --all
    mend_cuts
    eventually have_path 2 3 direct
    eventually prints_no postrouting in_tunnel 2 'nft list chains'
    eventually on 2 networkdb status --all
    wire_is_clean
}

@test "a host with --relay=false neither is a relay nor uses one" {
    mixed_hosts server random-ports random-ports
    named_init 1
    named_join 2
    named_join 3
    containers 1 2 3
    for host in 1 3; do
        named_up $host --relay=false
        loses_contact c2 10.50.0.13
        loses_contact c3 10.50.0.12
        eventually has_finding 'alone|down|tunnel: --relay=false' on 2
        if ((host == 1)); then
            await_remedy 'path-missing --relay' on 3
        else
            # After its restart, host 3 may not have heard of host 2.
            OR_CODE=host-down await_remedy 'path-needs-relay --relay' on 3
        fi
        eventually reaches c3 10.50.0.11
        prints_no . in_tunnel $host 'nft list ruleset'
        as_named $host sh -ec "$REMEDY"
        works 1 2 3
    done
}

@test "blocked UDP and a plain network say so, and the printed command mends it" {
    mixed_hosts plain home
    plain named_init 1
    on 1 networkdb network create app --subnet 10.50.0.0/24
    on_router 2 'nft add rule ip home through meta l4proto udp drop'
    fails_with 'WireGuard gets no answer from 10.77.0.2:4788' named_join 2
    on_router 2 'nft flush chain ip home through'
    eventually on 2 networkdb status
    prints 'only encrypted networks' named_up 2
    fails_with 'network update app --encrypted' on 2 networkdb run --network app --name c -- true
    on 2 networkdb network update app --encrypted
    on 2 networkdb run --network app --name c -- true
}

@test "a server says so while another program has its port for IPv6" {
    mixed_hosts server ipv6-guest
    named_init 1
    on 1 networkdb down
    ip netns exec "tk-$HOSTS-1" python3 -c "import socket, time
server = socket.create_server(('::', 7947), family=socket.AF_INET6)
time.sleep(600)" 3>&- &
    rival=$!
    eventually prints :7947 on 1 ss -Hltn
    named_up 1
    eventually has_finding 'ipv6-port-unavailable: 7947' on 1
    kill $rival
    eventually on 1 networkdb status
    named_join 2
}

@test "a knock with an ended key changes nothing" {
    mixed_hosts server home
    named_init 1
    token=$(token_of 1)
    on 1 networkdb key rotate
    fails_with refused named_up 2 "$token"
    [ "$(advertised 2)" = 192.168.1.10 ]
    # shellcheck disable=SC2016 # The shell of the host expands it.
    prints_no . in_tunnel 1 'wg show $DEV peers; nft list ruleset'
    named_join 2
}

@test "a host at home that has missed a rotation says so, and joins again" {
    mixed_cluster server home
    containers 1 2
    cut_off 10.77.0.2 10.77.0.102
    eventually sees 1 down 1
    on 1 networkdb key rotate --force
    mend_cuts
    eventually has_finding own-key-outdated on 2
    named_join 2
    works 1 2
}

@test "a home joins over a far and lossy line, and its relayed path lasts" {
    mixed_hosts server random-ports random-ports
    testkit hosts fault add "$HOSTS" hosts=1 delay=150ms loss=2% seed=1
    named_init 1
    named_join 2
    named_join 3
    containers 1 2 3
    for _ in $(seq 20); do
        on 2 networkdb status --all
    done
    replies=$(inside c2 ping -c 50 -i 0.1 10.50.0.13 | grep -c 'bytes from')
    ((replies > 35))
}

@test "a cluster that began at home takes a server" {
    mixed_hosts home neighbour plain
    plain named_init 1
    named_join 2
    containers 1 2
    on_switch 'ip address add 203.0.113.1/24 dev br0'
    in_network 3 'ip -4 address flush dev eth0; ip address add 203.0.113.3/24 dev eth0; ip route add default via 203.0.113.1'
    fails_with 'networkdb up --peer 203.0.113.3:7947' named_join_with_token 3
    fails_with 'networkdb network update app --encrypted' named_up 1 --peer 203.0.113.3:7947
    on 1 networkdb network update app --encrypted
    # The second host learns of the server from the first one.
    on 2 networkdb network create local
    ip netns add "$HOSTS-local"
    on 2 networkdb attach --network local --name local --netns "/run/netns/$HOSTS-local"
    # The server drops the first packet of each connection. So the second host is the first to say whether the first one is a copy.
    on 3 nft 'add table ip far; add set ip far seen { type inet_service; flags dynamic; }; add chain ip far in { type filter hook input priority 0; };
        add rule ip far in tcp dport 7947 tcp sport != @seen add @seen { tcp sport } drop'
    before=$(node_id 1)
    named_up 1 --peer 203.0.113.3:7947
    await_remedy 'inner-address-needs-encryption' on 2
    on 3 nft delete table ip far
    [ "$(node_id 1)" = "$before" ]
    eventually reaches c1 10.50.0.12
    eventually on 2 sh -ec "$REMEDY"
    eventually --within 60 are_members 1 2 3
    ip netns add "$HOSTS-c3"
    on 3 networkdb attach --network app --name c3 --ip 10.50.0.13 --netns "/run/netns/$HOSTS-c3"
    works 1 2 3
    eventually have_path 1 2 direct
}

@test "two hosts that have got one number in a partition part" {
    mixed_hosts server home home plain
    named_init 1
    named_join 4
    # An ephemeral host returns after its removal.
    named_join 2 --ephemeral
    cut_off 10.77.0.2 10.77.0.5
    cut_off 10.77.0.102 10.77.0.5
    cut_off 10.77.0.103 10.77.0.2
    cut_off 10.77.0.103 10.77.0.102
    # The hosts 1 and 4 would find each other by IPv6.
    on_switch 'nft add rule bridge cuts cuts ether type ip6 drop'
    eventually sees 1 alive 4
    named_up 3 "$(token_of 4)"
    on 3 networkdb down
    number=$(on 2 sed -En 's/.*"number": ([0-9]+).*/\1/p' /var/lib/networkdb/address.json)
    on 3 sed -Ei "s/\"number\": [0-9]+/\"number\": $number/" /var/lib/networkdb/address.json
    # It has forgotten the other host, as if that had joined in the partition.
    on 4 networkdb node rm host2
    named_up 3
    eventually sees 2 alive 4
    mend_cuts
    eventually --within 60 are_members 1 2 3 4
    [ "$(advertised 2)" != "$(advertised 3)" ]
    containers 1 2 3 4
}

@test "a home that was removed while it was cut off returns to the other homes, too" {
    mixed_cluster server random-ports random-ports
    containers 1 2 3
    on_router 3 'ip link set wan down'
    eventually sees 1 down 1
    eventually sees 1 down 2
    eventually on 1 networkdb node rm host3
    eventually prints_no host3 on 2 networkdb node ls
    on_router 3 'ip link set wan up; ip route replace default via 10.77.0.1'
    eventually --within 60 has_finding host-removed-until-join on 3
    named_join 3
    eventually --within 60 are_members 1 2 3
    works 1 2 3
}

@test "a copy of a host at home becomes a member of its own" {
    mixed_hosts server home neighbour
    named_init 1
    named_join 2
    containers 1 2
    copy_state 2 3
    named_up 3
    eventually --within 60 are_members 1 2 3
    [ "$(node_id 2)" != "$(node_id 3)" ]
    works 1 2
}

@test "the members keep their IP version while a new host has another one" {
    mixed_hosts server plain ipv6-guest
    named_init 1
    named_join 2
    # With a fixed address, it stays in the state that a slow host passes through.
    fails_with 'networkdb up --advertise-addr eth0' named_join 3 --advertise-addr fd77::4
    follow 'ip-version-differs' as_named 3
    eventually are_members 1 2 3
    [ "$(advertised 1) $(advertised 2)" = '10.77.0.2 10.77.0.3' ]
}

@test "a cluster with IPv6 takes a host that has only IPv4" {
    mixed_hosts ipv6-only plain home
    named_init 1
    named_join 2
    # The issuer must have an address that the new host reaches.
    as_named 3 sh -c "$(on 2 networkdb invite)"
    containers 1 2 3
    eventually have_path 1 3 'via host2'
    transfers 1 3
    transfers 3 1
}
