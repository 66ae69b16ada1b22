# The remedies of findings about hosts and members. A command that only diagnoses must show the cause.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load ../lib/remedies

S=/var/lib/networkdb

@test "a clock is wrong" {
    # The clock of the agent is five minutes ahead while a file exists.
    cc -shared -fPIC -o "$BATS_TEST_TMPDIR/clock.so" -x c - <<END
#define _GNU_SOURCE
#include <dlfcn.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t id, struct timespec *time) {
    int (*real)(clockid_t, struct timespec *) = dlsym(RTLD_NEXT, "clock_gettime");
    int result = real(id, time);
    if (id == CLOCK_REALTIME && access("$BATS_TEST_TMPDIR/ahead", F_OK) == 0) time->tv_sec += 300;
    return result;
}
END
    stand_in timedatectl <<<"[ \"\$*\" = 'set-ntp true' ]; rm -f $BATS_TEST_TMPDIR/ahead"
    touch "$BATS_TEST_TMPDIR/ahead"
    cluster
    restart 2 "LD_PRELOAD=$BATS_TEST_TMPDIR/clock.so"
    await_remedy 'member-clock' on 1
    of_other=$REMEDY
    follow 'own-clock' with_stand_ins 2
    with_stand_ins 1 sh -ec "$of_other"
    for host in 1 2 3; do
        # An agent reads the clock once a minute.
        PATIENCE=180 patiently on "$host" networkdb status
    done
    # Its new records count, although its clock has gone back.
    on 2 networkdb detach --network app c2
    on 2 networkdb attach --network app --name c2 --ip 10.50.0.12 --netns "/run/netns/$HOSTS-c2"
    works 1 2 3
}

@test "the tables reach their memory limit" {
    pair
    # The remedies must not depend on the port of the diagnostic server.
    configure 2 '{"memory-max": "16M", "network-diagnostic-port": 2001}'
    configure 1 '{"memory-max": "16M"}'
    restart 1
    restart 2
    api 1 PUT networks/large
    fails_with 507 fill 1 500
    await_remedy 'writes-refused' on 1
    shows 'table_memory_bytes.network="large". [0-9]{8}' on 1
    shows table_memory_limit_bytes on 2
    await_remedy 'memory-nearly-full' on 1
    for host in 1 2; do
        on "$host" sh -ec "${REMEDY/SIZE/64M}" 3>&-
    done
    fill 1 500
    works 1 2
}

@test "a peer holds different data" {
    pair
    configure 2 '{"memory-max": "16M"}'
    restart 2
    api 1 PUT networks/large
    api 2 PUT networks/large
    fill 1 500
    PATIENCE=180 await_remedy 'peer-differs' on 2
    on 2 sh -ec "$REMEDY" | grep -E '"key": *"[0-9]+"'
    await_remedy 'memory-nearly-full' on 2
    on 2 sh -ec "${REMEDY/SIZE/64M}" 3>&-
    are_equal() { [ "$(api 1 GET networks/large/digest)" = "$(api 2 GET networks/large/digest)" ]; }
    patiently are_equal
    works 1 2
}

@test "two nodes have one id" {
    init_cluster on 1
    join 2
    join 3
    # A node that starts stops again if it finds its id in use, so the two start apart.
    on 3 sh -c "networkdb down; rm $S/key $S/state.redb"
    on 2 cat $S/node.json | on 3 sh -c "cat >$S/node.json"
    on_switch 'ip link set p3 nomaster'
    configure 3 '{"join": []}'
    on 3 networkdb up 3>&-
    on_switch 'ip link set p3 master br0'
    api 1 POST join --json '{"members": ["10.77.0.4"]}'
    await_remedy 'node-id-shared' on 1
    on 3 sh -ec "$REMEDY" 3>&-
    containers 1 2 3
}

@test "a host does not answer, and reaches no other" {
    cluster
    # WireGuard would take IPv6 instead.
    in_network 3 'ip -6 address flush dev eth0 scope global; ip route add blackhole 10.77.0.2/31'
    await_remedy 'no-member-reached ip route' on 3
    shows 'blackhole 10.77.0.2/31' on 3
    await_remedy 'host-down ping' on 1
    fails_with '3 packets transmitted, 0 received' on 1 sh -ec "$REMEDY"
    in_network 3 'ip route delete blackhole 10.77.0.2/31'
    shows ' 3 received' on 1
    works 1 2 3
}

@test "no member answers a host that joins" {
    init_cluster on 1
    command=$(on 1 networkdb token)
    on 1 networkdb down
    fails_with 'keeps trying' on 2 sh -c "$command 3>&-"
    await_remedy 'not-joined curl' on 2
    on 2 sh -ec "$REMEDY" | grep -i '10.77.0.2:7947.*refused'
    request=$REMEDY
    await_remedy 'not-joined networkdb status' on 2
    fails_with 'networkdb up' on 1 sh -ec "$REMEDY"
    on 1 networkdb up 3>&-
    on 2 sh -ec "$request"
    containers 1 2
}

@test "a host stalls, and is declared down again and again" {
    pair
    agent=$(agent_on 2)
    for _ in 1 2 3; do
        kill -STOP "$agent"
        eventually sees 1 down 1
        kill -CONT "$agent"
        eventually sees 2 alive 1
    done
    await_remedy 'member-flapping' on 1
    shows '%CPU' on 2
    shows UdpRcvbufErrors on 2
    await_remedy 'own-flapping' on 2
    shows UdpRcvbufErrors on 2
    # It runs for a moment in each second.
    while kill -STOP "$agent" && sleep 0.9 && kill -CONT "$agent" && sleep 0.1; do :; done 2>/dev/null 3>&- &
    staller=$!
    await_remedy 'node-late' on 2
    kill "$staller"
    wait "$staller" || true
    kill -CONT "$agent"
    shows '%CPU' on 2
    # Returns are remembered for five minutes.
    PATIENCE=420 patiently on 2 networkdb status
    works 1 2
}

@test "the disk is full" {
    own_mounts "mount -t tmpfs -o size=8m,mode=700 tmpfs $S"
    init_cluster on 1
    mounted 2 sh -c "$(on 1 networkdb invite)" 3>&-
    containers 1 2
    fails_with 'No space left' mounted 2 sh -c "cat /dev/zero >$S/filler"
    api 2 PUT networks/large
    fails_with 507 fill 2 50
    await_remedy 'state-not-stored' on 2
    shows "100% $S" mounted 2
    mounted 2 rm $S/filler
    works 1 2
}

@test "nft is not installed" {
    pair_without_nft
    follow 'nft-missing' mounted 2
    containers 1 2
    on 2 nft list table inet networkdb-tunnels
}

@test "the agent of this host hangs" {
    pair
    kill -STOP "$(agent_on 2)"
    run -3 on 2 networkdb status
    on 2 sh -ec "${output##*run: }" 3>&-
    works 1 2
}

@test "a member is up but does not answer requests" {
    pair
    # Probes are shorter than the request for a new network.
    in_network 2 "nft 'add table inet own; add chain inet own in { type filter hook input priority 0; }
        add rule inet own in udp dport 7947 udp length > 300 drop'"
    fails_with 'no reply from' on 1 networkdb network create shop --label "padding=$(printf %0300d 0)"
    await_remedy 'member-silent' on 1
    in_network 2 'nft delete table inet own'
    on 2 sh -ec "$REMEDY" 3>&-
    works 1 2
    on 1 networkdb network create shop
}

# Lets the firewall of host 2 drop a port: close PROTOCOL PORT
close() {
    in_network 2 "nft 'add table inet own; add chain inet own in { type filter hook input priority 0; }; add rule inet own in $1 dport $2 drop'"
}

@test "the finding about a closed port leads to the host that has the rule" {
    pair
    close udp 4788
    await_remedy 'wireguard-blocked networkdb status' on 1
    fails_with 'closes 4788/udp' on 2 sh -ec "$REMEDY"
    in_network 2 'nft delete table inet own'
    works 1 2
    close udp 7947
    await_remedy 'gossip-port-blocked networkdb status' on 1
    # Each host waits some seconds before it reports a closed port, and host 2 can be the later one.
    eventually fails_with 'udp dport 7947 accept' on 2 sh -ec "$REMEDY"
    in_network 2 'nft delete table inet own'
    works 1 2
}
