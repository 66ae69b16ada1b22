# The fast path with faults, other software and other kinds of hosts.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load fast
load ../lib/rules

# Starts the cluster with the backend `far` on host 2, and waits until its connections are translated.
with_backend() {
    start --fast-path
    server 2 app far 10.50.0.22 --service web
    eventually gets "far 10.50.0.11 $VIP" "$VIP"
}

agent_on() {
    ip netns pids "tk-$HOSTS-$1" | while read -r pid; do
        ! grep -qzx agent "/proc/$pid/cmdline" || echo "$pid"
    done
}

# Succeeds if `up` and `status` on host 1, and `node ls` on host 2, print a text.
all_say() {
    has_note "fast-path-limited: $1" on 1 || return
    on 1 networkdb up | grep -F "The fast path is limited, because $1" || return
    on 2 networkdb node ls | grep -F "it is limited, because $1"
}

@test "a restart, and turning it off and on, lose no connection" {
    with_backend
    server 1 app near 10.50.0.12 --service web
    eventually gets "far 10.50.0.11 $VIP,near 10.50.0.11 $VIP" "$VIP"
    keep v6 talk "$(inside far ip -6 -br address show eth0 scope global | grep -o 'fd50[^/]*')"
    are_fast 1 2
    keep one talk "$VIP"
    keep two talk "$VIP"

    on 1 sh -c 'networkdb down && networkdb up' >/dev/null
    are_fast 1
    eventually shows 1 control_groups 2
    has_programs client 4
    still_talk one two v6
    prints_no '[^0]$' cat "$BATS_TEST_TMPDIR"/{one,two}

    on 1 networkdb up --fast-path=false | prints_no 'fast path' cat
    prints_no . hooks 1
    has_programs client 0
    inside client python3 "$FAST" ask 6 "$VIP" | prints_no ' 10.50.0.11 |Error' cat
    keep three talk "$VIP"
    keep four talk "$VIP"
    are_fast 2
    on 1 networkdb up --fast-path >/dev/null
    are_fast 1
    still_talk one two three four v6
    eventually on 1 networkdb status

    on 2 networkdb leave --force
    prints_no . hooks 2
    has_programs far 0
}

@test "an encrypted network gets no clear packet, and its VIPs are translated" {
    with_backend
    watch_client
    send sound sound
    eventually grep sound "$SEEN"
    on 1 networkdb network update app --encrypted
    send clear clear clear
    eventually gets "far 10.50.0.11 $VIP" "$VIP"
    prints_no clear cat "$SEEN"
    prints_no . hooks 1
}

@test "a removed service ends its connections, and not the direct ones to its backend" {
    with_backend
    keep kept talk 10.50.0.22
    keep ended wait "$VIP"
    on 1 networkdb service rm web
    eventually grep -x ConnectionAbortedError "$BATS_TEST_TMPDIR/ended"
    still_talk kept
}

@test "a backend that is not ready keeps its connections, and one that is gone ends them" {
    with_backend
    on 1 networkdb service update --check tcp:7000 web
    keep talking talk "$VIP"
    keep waiting wait "$VIP"
    keep direct wait 10.50.0.22
    server 1 app near 10.50.0.12 --service web
    inside far nft 'table inet sick { chain in { type filter hook input priority 0; tcp flags syn reject with tcp reset; }; }'
    eventually gets "near 10.50.0.11 $VIP" "$VIP"
    on 1 sh -c 'networkdb down && networkdb up' >/dev/null
    eventually on 1 networkdb status
    still_talk talking
    on 2 networkdb detach --network app far
    eventually grep -x ConnectionAbortedError "$BATS_TEST_TMPDIR/talking"
    eventually grep -x ConnectionAbortedError "$BATS_TEST_TMPDIR/waiting"
    prints_no Error cat "$BATS_TEST_TMPDIR/direct"
}

@test "a host that is cut off leaves the service, and its clients learn it" {
    with_backend
    keep waiting wait "$VIP"
    server 1 app near 10.50.0.12 --service web
    on_switch 'ip link set p2 nomaster'
    eventually grep -x ConnectionAbortedError "$BATS_TEST_TMPDIR/waiting"
    eventually gets "near 10.50.0.11 $VIP" "$VIP"
    on_switch 'ip link set p2 master br0'
    eventually gets "far 10.50.0.11 $VIP,near 10.50.0.11 $VIP" "$VIP"
    keep direct talk 10.50.0.22
    are_fast 1 2
}

@test "the balancer keeps affinity, other namespaces, and control groups with other processes" {
    with_backend
    server 2 app other 10.50.0.23 --service web
    eventually gets "far 10.50.0.11 $VIP,other 10.50.0.11 $VIP" "$VIP"
    # A namespace within the container has no route to the VIP, and its own address must stay its own.
    inside client unshare --net sh -ec "ip link set lo up; ip address add $VIP/32 dev lo
        python3 $FAST serve nested & trap 'kill \$!' EXIT
        for _ in \$(seq 100); do python3 $FAST ask 1 $VIP | grep -x 'nested $VIP $VIP' && exit; sleep 0.2; done; exit 1"

    mkdir "$(group_of shared)"
    sleep 600 3>&- &
    echo $! >"$(group_of shared)/cgroup.procs"
    server 1 app shared 10.50.0.13
    server 1 app later 10.50.0.14
    eventually has_programs later 4
    has_programs shared 0
    inside shared python3 "$FAST" ask 6 "$VIP" | prints_no ' 10.50.0.13 |Error' cat

    on 1 networkdb service update --scheduler sh web
    has_one_backend() {
        [ "$(inside client python3 "$FAST" ask 12 "$VIP" | grep -cv Error)" = 1 ]
    }
    eventually has_one_backend
}

@test "filters, links, maps and programs are repaired, and those of other software stay" {
    in_network 1 'tc qdisc add dev eth0 ingress; tc filter add dev eth0 ingress pref 7 u32 match ip dport 9 0xffff classid :1'
    before=$(hooks 1)
    with_backend
    keep one talk "$VIP"
    link=$(hooks 1 | grep -o '^ndfast[0-9]*')
    program=$(hooks 1 | sed -n 's/.*ndb_receive.* id \([0-9]*\) .*/\1/p')
    for map in $(bpftool prog show id "$program" | sed -n 's/.*map_ids //p' | tr , ' '); do
        ! bpftool map show id "$map" | grep -q ndb_members || members=$map
    done
    repairs=0
    for sabotage in 'tc filter del dev eth0 ingress pref 65000' "ip link set $link down" "ip link del $link"; do
        in_network 1 "$sabotage"
        eventually shows 1 drift $((++repairs))
        are_fast 1
    done
    open_overlay 1
    in_overlay tc qdisc del dev "$link" clsact
    eventually shows 1 drift 4
    are_fast 1
    # shellcheck disable=SC2046 # Each byte is an argument.
    bpftool map delete id "$members" key hex $(bpftool map getnext id "$members" | sed -n '/^next key/,$p' | tail -n +2)
    bpftool cgroup detach "$(group_of client)" connect4 id "$(bpftool cgroup show "$(group_of client)" | awk '/ndb_connect4/ { print $1 }')"
    eventually --within 60 has_programs client 4
    are_fast 1
    gets "far 10.50.0.11 $VIP" "$VIP"
    still_talk one

    kill -KILL "$(agent_on 1)"
    gets "far 10.50.0.11 $VIP" "$VIP"
    still_talk one
    on 1 networkdb datapath cleanup
    diff <(echo "$before") <(hooks 1)
    has_programs client 0
}

@test "a new firewall rule stops new connections at once, and open ones when the probes fail" {
    with_backend
    keep one talk 10.50.0.22
    are_fast 1
    in_network 1 "nft 'table inet operator { chain in { type filter hook input priority 0; udp dport 4789 drop; }; }'"
    run -124 inside client timeout 1 python3 "$FAST" ask 1 10.50.0.22
    is_stalled() {
        local before
        before=$(fast_packets 1)
        sleep 2
        [ "$(fast_packets 1)" = "$before" ]
    }
    eventually is_stalled
    in_network 1 'nft delete table inet operator'
    are_fast 1
    still_talk one
}

@test "the bridge keeps knowing a sender whose packets take the fast path" {
    with_backend
    keep one talk 10.50.0.22
    are_fast 1
    mac=$(inside far cat /sys/class/net/eth0/address)
    inside client ip neighbour replace 10.50.0.22 lladdr "$mac" dev eth0 nud permanent
    open_overlay 1
    port=$(in_overlay bridge fdb show | awk -v mac="$mac" '$1 == mac && /master/ { print $3 }')
    in_overlay bridge fdb del "$mac" dev "$port" master
    is_learned() {
        in_overlay bridge fdb show | grep "^$mac .*master"
    }
    eventually --within 60 is_learned
}

@test "a container with a TAP device, and a host with IPsec, receive on the ordinary path" {
    with_backend
    keep one talk "$VIP"
    eventually shows 1 addresses 2
    inside client sh -c 'ip tuntap add tap0 mode tap; ip link set tap0 up'
    eventually shows 1 addresses 0
    inside client ip link del tap0
    are_fast 1 || are_fast 1
    in_network 1 'ip xfrm policy add src 192.0.2.1 dst 10.77.0.2 dir in action block'
    eventually all_say 'packets are not received with BPF: the host has IPsec policies'
    prints_no . hooks 1
    gets "far 10.50.0.11 $VIP" "$VIP"
    in_network 1 'ip xfrm policy flush'
    are_fast 1
    still_talk one
}

@test "a host without control groups of version 2 works as before, and says why" {
    start
    server 2 app far 10.50.0.22 --service web
    on 1 unshare --mount sh -ec 'umount --all --types cgroup2; networkdb up --fast-path' 3>&-
    eventually all_say 'VIPs are not translated: control groups of version 2 are not mounted'
    eventually served_through_balancer
    keep one talk 10.50.0.22
    are_fast 1
}

@test "a kernel without memory for the sockets of clients is a note, which ends with its cause" {
    local before
    with_backend
    is_good_without fast-path-limited on 1
    # Before Linux 6.8, all namespaces share this setting.
    inside client test -e /proc/sys/net/core/optmem_max || lacks 'this kernel is older than Linux 6.8'
    before=$(inside client sysctl -n net.core.optmem_max)
    inside client sysctl -qw net.core.optmem_max=1
    served_through_balancer
    eventually all_say 'some VIPs are not translated: the kernel gives BPF no memory'
    inside client sysctl -qw "net.core.optmem_max=$before"
    has_recovered() {
        gets "far 10.50.0.11 $VIP" "$VIP" && is_good_without fast-path-limited on 1
    }
    eventually has_recovered
}

served_through_balancer() {
    inside client python3 "$FAST" ask 1 "$VIP" | grep '^far ' | grep -v ' 10.50.0.11 '
}

@test "hosts with IPv6 receive both versions, and a VIP can have IPv6" {
    for host in 1 2; do
        profile_ipv6-only $host
    done
    with_backend
    keep v4 talk "$VIP"
    are_fast 1 2
    on 1 networkdb detach --network app client
    on 1 networkdb network create six --subnet fd60::/64
    vip=$(on 1 networkdb service create --network six api)
    on 1 networkdb attach --network six --name client --ip fd60::11 --netns "/run/netns/$HOSTS-client"
    server 2 six member fd60::22 --service api
    eventually gets "member fd60::11 $vip" "$vip"
    keep v6 talk "$vip"
    are_fast 1 2
    still_talk v6
}

@test "a host behind 1:1 NAT receives on the fast path" {
    profile_nat 2
    plain init_cluster on 1 --fast-path
    join 2 "${FLAG[2]}"
    on 1 networkdb network create app --subnet 10.50.0.0/24
    server 1 app client 10.50.0.11
    server 2 app far 10.50.0.22
    eventually gets 'far 10.50.0.11 10.50.0.22' 10.50.0.22
    keep one talk 10.50.0.22
    are_fast 1 2
}

@test "an upgrade from the last release loses no connection" {
    released start --fast-path
    released server 2 app far 10.50.0.22 --service web
    eventually gets "far 10.50.0.11 $VIP" "$VIP"
    keep before talk "$VIP"
    for host in 1 2; do
        on $host networkdb down
        on $host networkdb up 3>&-
        eventually gets "far 10.50.0.11 $VIP" "$VIP"
        keep after$host talk "$VIP"
        are_fast 1 2
    done
    still_talk before after1 after2
    eventually on 1 networkdb status
}
