# Our WireGuard process exchanges data with itself, with the last release, and with the kernel's WireGuard. RELEASED names the directory
# with the programs of that release.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load ../lib/encryption
load ../lib/life
load ../lib/homes
load ../lib/nat
load ../lib/remedies

TRANSFER=$BATS_TEST_DIRNAME/../tools/transfer.py

# Runs a function whose agents use our process, also on a kernel with WireGuard: ours FUNCTION...
ours() {
    NETWORKDB_TEST_WIREGUARD=process "$@"
}

# The same as on a kernel without the tunnel offload: without_offload FUNCTION...
without_offload() {
    NETWORKDB_TEST_WIREGUARD=no-offload "$@"
}

as_usual() {
    "$@"
}

# Succeeds if a host has a kind of WireGuard: has_wireguard HOST KIND
has_wireguard() {
    ask_agent "$1" -sf localhost/v1/encryption | grep "\"wireguard\": *\"$2\""
}

start_servers() {
    local host
    for host; do
        inside "c$host" python3 "$TRANSFER" serve 3>&- &
        eventually inside "c$host" grep -q ':0052 0*:0000 0A' /proc/net/tcp6
    done
}

# Sends data in both directions between the containers of two hosts: exchange HOST HOST MEGABYTES
exchange() {
    inside "c$1" python3 "$TRANSFER" send "10.50.0.1$2" "$3"
    inside "c$2" python3 "$TRANSFER" send "10.50.0.1$1" "$3"
}

# Forms a cluster of two servers, 1 and 4, and two homes that need a relay between them. Hosts 2 and 4 have our process, and a function
# starts the others: two_kinds FUNCTION
two_kinds() {
    mixed_hosts server random-ports random-ports plain
    "$1" named_init 1
    ours named_join_with_token 2
    "$1" named_join_with_token 3
    ours named_join_with_token 4
    containers 1 2 3 4
    start_servers 1 2 3 4
    eventually have_path 2 3 'via host[14]'
}

# Exchanges data on each way between our process and another kind of WireGuard: all_ways FUNCTION KIND
all_ways() {
    two_kinds "$1"
    has_wireguard 1 "$2"
    has_wireguard 4 userspace
    exchange 4 1 1000
    exchange 2 1 20
    exchange 3 4 20
    for relay in 1 4; do
        unplug $((5 - relay))
        eventually have_path 2 3 "via host$relay"
        exchange 2 3 20
        on_switch "ip link set p$((5 - relay)) up"
        works 1 2 3 4
    done
    # Otherwise the switch would drop many datagrams as one.
    in_network 1 'ip link set eth0 gso_max_segs 1'
    in_network 4 'ip link set eth0 gso_max_segs 1'
    on_switch "nft 'add table bridge loss; add chain bridge loss loss { type filter hook forward priority filter; }
        add rule bridge loss loss udp dport 4788 numgen random mod 50 0 counter drop'"
    exchange 4 1 20
    on_switch 'nft list table bridge loss' | grep -E 'packets [0-9]{3}'
}

# bats test_tags=wireguard-process
@test "data arrives intact between our process and the last release" {
    needs_wireguard_process
    all_ways released userspace
}

# bats test_tags=ipvs
@test "data arrives intact between our process and the kernel's WireGuard" {
    all_ways as_usual kernel
}

@test "data arrives intact between processes with and without the tunnel offload" {
    all_ways without_offload userspace
}

# Exchanges data over both versions of IP between the containers of hosts with a profile: both_versions PROFILE
both_versions() {
    local host
    mixed_hosts "$1" "$1"
    ours named_cluster 2
    on 1 networkdb network create app --subnet 10.50.0.0/24 --subnet fd50::/64
    for host in 1 2; do container $host app c$host --ip 10.50.0.1$host; done
    works 1 2
    start_servers 1 2
    for address in 10.50.0.12 "$(inside c2 ip -j -6 address show scope global | jq -r '[.[].addr_info[].local | values][0]')"; do
        inside c1 python3 "$TRANSFER" send "$address" 20
    done
    # 40 MB are 29,000 segments.
    if in_tunnel 2 'ethtool -k networkdb-wg' | grep 'tx-udp_tnl-segmentation: on'; then
        (($(in_tunnel 2 'ip -j -s link show networkdb-wg' | jq '.[0].stats64.rx.packets') < 8000))
    fi
}

@test "IPv4 and IPv6 cross a tunnel over IPv4, in merged packets" {
    both_versions plain
}

@test "IPv4 and IPv6 cross a tunnel over IPv6, in merged packets" {
    both_versions ipv6-only
}

@test "data arrives if the kernel refuses to send datagrams in batches" {
    mixed_hosts plain plain
    ours named_cluster 2
    containers 1 2
    start_servers 1 2
    # Older kernels refuse on such a card, and all refuse if the datagrams need fragments.
    in_network 1 'ethtool -K eth0 tx off'
    in_network 2 'ip route add 10.77.0.2 dev eth0 mtu lock 1300'
    exchange 1 2 20
}

# Prints the number of fragments that have reached hosts 1 and 2.
fragments() {
    for host in 1 2; do in_network $host 'nstat --ignore --noupdate --zeros IpReasmReqds'; done | awk '{ sum += $2 } END { print sum }'
}

# Exchanges data with a host behind a narrow link, with the MTUs that `status` advises: narrow_links FUNCTION
narrow_links() {
    local before mtu
    mixed_hosts plain plain
    own_subnet 2
    # A veth pair would pass a batch of datagrams that are too large.
    for host in 1 2; do in_network $host 'ip link set eth0 gso_max_segs 1'; done
    "$1" named_cluster 2
    containers 1 2
    start_servers 1 2
    for mtu in 1492 1450 1280; do
        on_switch "ip link set p2 mtu $mtu"
        in_network 2 "ip link set eth0 mtu $mtu"
        await_remedy mtu-too-large on 1
        on 1 sh -c "$REMEDY"
        eventually on 1 networkdb status --all
        before=$(fragments)
        exchange 1 2 8
        [ "$(fragments)" = "$before" ]
    done
}

@test "our process needs no fragments if the MTUs of the hosts differ" {
    narrow_links ours
}

# bats test_tags=ipvs
@test "the kernel's WireGuard needs no fragments if the MTUs of the hosts differ" {
    narrow_links as_usual
}

@test "our process follows the routes if datagrams arrive by another link" {
    mixed_hosts plain plain
    own_subnet 2
    ip -n "tk-$HOSTS-sw" link add second up type veth peer name eth1 netns "tk-$HOSTS-2"
    on_switch 'ip address add 10.92.0.1/24 dev second; sysctl -qw net.ipv4.conf.second.arp_ignore=1 net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.p2.rp_filter=0'
    in_network 2 'ip address add 10.92.0.2/24 dev eth1; ip link set eth1 up; sysctl -qw net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.eth1.rp_filter=0'
    ours named_cluster 2
    containers 1 2
    on_switch 'ip route add 10.82.0.2 via 10.92.0.2'
    throughout 3 inside c1 ping -c 1 -W 2 10.50.0.12
}

# Starts the agents of all hosts with a program, one by one: change_over PROGRAM
change_over() {
    local host
    for host in 1 2 3 4; do
        on $host networkdb down
        PATH=${1%/*}:$PATH ours named_up $host
        eventually runs_process $host "$1"
        works 1 2 3 4
    done
}

# Succeeds if the only WireGuard process of a host has a program: runs_process HOST PROGRAM
runs_process() {
    local pid
    pid=$(processes "$1" '^networkdb wireguard') && [ "$(readlink "/proc/$pid/exe")" = "$2" ]
}

# bats test_tags=wireguard-process
@test "the upgrade from the last release, and a later one, reset no connection" {
    needs_wireguard_process
    two_kinds released
    senders=()
    for pair in 1:4 2:1 4:3 2:3; do
        ip netns exec "$HOSTS-c${pair%:*}" python3 "$TRANSFER" send "10.50.0.1${pair#*:}" >"$BATS_TEST_TMPDIR/sent$pair" 3>&- &
        senders+=($!)
    done
    for version in first second; do
        install -D "$(command -v networkdb)" "$BATS_TEST_TMPDIR/$version/networkdb"
        change_over "$BATS_TEST_TMPDIR/$version/networkdb"
    done
    for file in "$BATS_TEST_TMPDIR"/sent*; do grows "$file"; done
    kill "${senders[@]}"
    for sender in "${senders[@]}"; do wait "$sender"; done
}
