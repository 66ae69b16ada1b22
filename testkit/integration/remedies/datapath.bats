# The remedies of findings about layouts, the kernel, the shim, records and definitions.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load ../lib/remedies

# Runs a script in the namespace of a network: in_overlay HOST ID SCRIPT
in_overlay() {
    # shellcheck disable=SC2016 # The inner shell expands it.
    beside "$1" sh -ec 'exec nsenter --net="$(echo /run/networkdb/netns/"$0"*.id | sed s/.id$//)" sh -ec "$1"' "${2:0:8}" "$3"
}

# Gives a host a layout for the network `ov`, with further members: layout HOST [MEMBERS]
layout() {
    configure "$1" '{"network": ["ov"], "overlay-networks": {"ov": {'"${2:+$2,}"'
        "segments": [{"vni": 5000, "subnets": ["10.50.0.0/24"]}]}}}'
}

# Connects the container of a host to the network `ov`, as a program does that makes its own interfaces: plug HOST
plug() {
    local mac=02:42:0a:32:00:1$1
    eventually in_overlay "$1" ov 'ip link show br5000'
    ip netns add "$HOSTS-c$1"
    in_overlay "$1" ov "mtu=\$(ip link show br5000 | grep -o 'mtu [0-9]*')
        ip link add port \$mtu type veth peer name inner \$mtu address $mac netns $(agent_on "$1")
        ip link set port master br5000 up"
    on "$1" ip link set inner netns "$HOSTS-c$1"
    inside "c$1" sh -ec "ip address add 10.50.0.1$1/24 dev inner; ip link set inner up; ip link set lo up"
    api "$1" PUT "datapath/ov/endpoints/c$1" --json "{\"address\": \"10.50.0.1$1/24\", \"mac\": \"$mac\"}"
}

# Forms a cluster of hosts 1 and 2, which have that network.
pair_with_layout() {
    local host
    # A layout in the settings is a plain network.
    plain init_cluster on 1
    join 2
    for host in 1 2; do
        layout "$host" "$@"
        restart "$host"
    done
}

@test "a layout is refused" {
    pair_with_layout '"mtu": 9000'
    for host in 1 2; do
        await_remedy 'layout-refused' on "$host"
        layout "$host"
        on "$host" sh -ec "$REMEDY"
        plug "$host"
    done
    works 1 2
}

@test "the config file contradicts a defined network" {
    pair
    configure 2 "{\"overlay-networks\": {\"$(network_id app)\": {\"segments\": [{\"vni\": 5000, \"subnets\": [\"10.60.0.0/24\"]}]}}}"
    kill -HUP "$(agent_on 2)"
    await_remedy 'layout-overridden' on 2
    configure 2 '{"overlay-networks": null}'
    on 2 sh -ec "$REMEDY"
    works 1 2
}

@test "the MTU of a layout is too large for the path" {
    pair_with_layout
    plug 1
    plug 2
    works 1 2
    on_switch 'ip link set p2 mtu 1400'
    for host in 1 2; do
        # Host 2 may first notice that host 1 has changed. The remedy is the same.
        OR_CODE=mtu-differs await_remedy 'large-packets-lost' on "$host" 'set "mtu": '
        [[ $FINDING =~ \"mtu\":\ [0-9]+ ]]
        layout "$host" "${BASH_REMATCH[0]}"
        on "$host" sh -ec "$REMEDY"
        inside "c$host" ip link set inner mtu "${BASH_REMATCH[0]##* }"
    done
    patiently on 1 networkdb status
    works 1 2
    eventually inside c1 ping -c 1 -W 1 -s 20000 10.50.0.12
}

@test "the interface of an endpoint is down, on another bridge, or missing" {
    pair_with_layout
    plug 1
    plug 2
    works 1 2
    in_overlay 2 ov 'ip link set port down'
    follow 'not-repairable' beside 2 'of endpoint c2 is down'
    works 1 2
    in_overlay 2 ov 'ip link add other type bridge; ip link set port master other'
    follow 'not-repairable' beside 2 'is not a port of'
    works 1 2
    in_overlay 2 ov 'ip link delete port'
    await_remedy 'not-repairable' on 2 'leads to its MAC address'
    shows 'vxlan5000.* master br5000' beside 2
    ip netns delete "$HOSTS-c2"
    plug 2
    works 1 2
}

@test "the kernel refuses a change" {
    plain init_cluster on 1
    join 2
    # Another program has the VNI.
    on 2 ip link add rival type vxlan id 5000 dstport 4789
    for host in 1 2; do
        layout "$host"
        restart "$host"
    done
    await_remedy 'change-refused' on 2
    run -1 on 2 sh -ec "$REMEDY"
    await_remedy 'rows-differ' on 2
    run -1 on 2 sh -ec "$REMEDY"
    on 2 ip link delete rival
    on 2 sh -ec "$REMEDY"
    in_overlay 2 ov 'ip link show vxlan5000'
    plug 1
    plug 2
    works 1 2
}

@test "another program keeps changing the kernel" {
    pair
    stand_in NetworkManager <<<'while sleep 0.3; do ip neighbour flush nud permanent; done'
    in_overlay 2 "$(network_id app)" "echo \$\$ >$BATS_TEST_TMPDIR/pid; exec $BATS_TEST_TMPDIR/bin/NetworkManager" >/dev/null 2>&1 3>&- &
    await_remedy 'changed-externally' on 2
    shows " $(cat "$BATS_TEST_TMPDIR/pid") .*bin/NetworkManager" on 2
    kill "$(cat "$BATS_TEST_TMPDIR/pid")"
    patiently on 2 networkdb status
    works 1 2
}

@test "a namespace is left over" {
    own_mounts true
    plain init_cluster on 1
    mounted 2 sh -c "$(on 1 networkdb invite)" 3>&-
    for dir in /run/networkdb/other /run/networkdb/netns; do
        configure 2 "{\"data-path-dir\": \"$dir\"}"
        layout 2
        mounted 2 sh -c 'networkdb down && networkdb up' 3>&-
        eventually mounted 2 sh -c "ls $dir/ov-*"
        # The next agent does not know the network.
        configure 2 '{"network": null, "overlay-networks": null}'
        mounted 2 sh -c 'networkdb down && rm /var/lib/networkdb/state.redb && networkdb up' 3>&-
        follow 'namespace-left-over' mounted 2
        prints_no '^ov-' mounted 2 ls "$dir"
        patiently on 2 networkdb status
    done
    containers 1 2
}

@test "the shim hangs" {
    pair
    shim=$(on 2 grep -o 'shim started pid=[0-9]*' /run/networkdb/netns/shim.log | cut -d = -f 2)
    kill -STOP "$shim"
    await_remedy 'shim-hangs log' on 2
    shows "shim started pid=$shim" on 2
    works 1 2
    eventually on 2 networkdb run --network app --name client -- ping -c 1 -W 1 c1
}

@test "a record is outside the subnets, or has the address of a container" {
    pair
    network=$(network_id app)
    record 2 "$network" overlay_peer_table stray 10.9.9.9/24 02:42:0a:09:09:09 10.77.0.3
    follow 'endpoint-rejected' on 1
    works 1 2
    record 2 "$network" overlay_peer_table twin 10.50.0.11/24 02:42:0a:09:09:09 10.77.0.3
    follow 'address-shared' on 1
    works 1 2
}

@test "records of names overlap" {
    pair
    network=$(network_id app)
    # The key sorts before that of the container, whose record must stay.
    record 2 "$network" endpoint_table 0 twin '' '' '' 10.50.0.11
    follow 'records-overlap' on 1
    works 1 2
    eventually on 2 networkdb run --network app --name client -- ping -c 1 -W 1 c1
    prints_no '"key":"0"' api 2 GET "networks/$network/tables/endpoint_table/entries"
}

@test "a partition gives two networks one name" {
    pair
    split
    on 1 networkdb network create shop --subnet 10.61.0.0/24
    on 2 networkdb network create shop --subnet 10.62.0.0/24
    testkit hosts fault clear "$HOSTS"
    follow 'network-name-shared' on 1
    works 1 2
    ip netns add "$HOSTS-shop"
    on 1 networkdb attach --network shop --name shop --netns "/run/netns/$HOSTS-shop"
    eventually on 2 networkdb run --network shop --name client -- ping -c 1 -W 1 shop
}

@test "a partition gives two networks one VNI" {
    pair
    split
    for host in 1 2; do
        on "$host" networkdb network create "shop$host" --subnet "10.6$host.0.0/24" --vni 7000
    done
    testkit hosts fault clear "$HOSTS"
    follow 'network-vni-shared' on 1
    works 1 2
    [[ $FINDING =~ of\ network\ (shop[12]) ]]
    container 1 "${BASH_REMATCH[1]}" shop
    eventually on 2 networkdb run --network "${BASH_REMATCH[1]}" --name client -- ping -c 1 -W 1 shop
}

# Does the same as `pair`, but no host leases a block with 10.50.0.7. The other one could not give that out during a partition.
pair_with_range() {
    init_cluster on 1
    join 2
    on 1 networkdb network create app --subnet 10.50.0.0/24 --ip-range 10.50.0.128/25
    containers 1 2
}

@test "a partition gives two containers one address" {
    pair_with_range
    split
    for host in 1 2; do
        container "$host" app "twin$host" --ip 10.50.0.7
    done
    testkit hosts fault clear "$HOSTS"
    patiently find_host 'attached-not-connected: app' on
    follow 'attached-not-connected' on "$FOUND"
    container "$FOUND" app "twin$FOUND"
    eventually reaches "twin$FOUND" 10.50.0.7
    works 1 2
}

@test "a partition gives two programs one address" {
    pair_with_range
    split
    for host in 1 2; do
        api "$host" PUT "addresses/app/own$host" --json '{"ip": "10.50.0.7"}'
    done
    testkit hosts fault clear "$HOSTS"
    patiently find_host address-taken-over on
    follow 'address-taken-over' on "$FOUND"
    works 1 2
}

@test "an agent has stopped before this one started" {
    cluster
    on 2 networkdb down
    eventually sees 1 down 1
    restart 3
    await_remedy 'agent-stopped' on 3
    on 2 sh -ec "$REMEDY" 3>&-
    works 1 2 3
}

@test "a network plugin does not run" {
    start_plugin() {
        on 1 sh -c "echo \$\$ >$BATS_TEST_TMPDIR/pid; exec python3 $BATS_TEST_DIRNAME/../tools/plugin.py $socket" >/dev/null 2>&1 3>&- &
        eventually test -S "$socket"
    }
    socket=/run/docker/plugins/$HOSTS.sock
    init_cluster on 1
    start_plugin
    on 1 networkdb network create plugged --driver "$HOSTS"
    address=$(container 1 plugged one)
    kill "$(cat "$BATS_TEST_TMPDIR/pid")"
    rm "$socket"
    restart 1
    eventually has_finding driver-missing on 1
    start_plugin
    eventually on 1 networkdb status
    container 1 plugged two
    rm "$socket"
    reaches two "$address"
}
