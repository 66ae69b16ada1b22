# What idle hosts send, and what they still find out when their probes take turns.
#
# RELEASED is the directory with the programs of the last release.

# bats file_tags=nightly, alone

load ../lib/helpers

IDLE=$HOSTS

teardown() {
    for HOSTS in "${CLUSTERS[@]}"; do
        down
    done
}

# Forms an encrypted cluster with a container `cN` on each host, and makes it the current one. Host 1 runs the first program, and the
# others the last one: form NAME COUNT PROGRAM [PROGRAM]
form() {
    local host join
    export HOSTS=$IDLE$1
    CLUSTERS+=("$HOSTS")
    testkit hosts up "$HOSTS" --hosts "$2" >/dev/null
    on 1 "$3" up --encrypted >/dev/null
    on 1 "$3" network create app --subnet 10.50.0.0/16
    join=$(on 1 "$3" token)
    container_on 1 "$3"
    for host in $(seq 2 "$2"); do
        on "$host" "${*: -1}" up --join "${join##* }" >/dev/null
        container_on "$host" "${*: -1}"
    done
    eventually on "$2" "${*: -1}" status --all
}

# container_on HOST PROGRAM
container_on() {
    ip netns add "$HOSTS-c$1"
    on "$1" "$2" attach --network app --name "c$1" --ip "10.50.$1.1" --netns "/run/netns/$HOSTS-c$1" >/dev/null
}

# Prints the bytes that the hosts of a cluster have sent: sent NAME
sent() {
    ip netns exec "tk-$IDLE$1-sw" cat /proc/net/dev | awk '$1 ~ /^p[0-9]+:/ { sum += $2 } END { print sum }'
}

# Compares two clusters for longer than a session of WireGuard: sends_no_more HOSTS
sends_no_more() {
    local old new seconds=160
    form old "$1" "${RELEASED:?}/networkdb"
    form new "$1" networkdb
    sleep 20
    old=$(sent old) new=$(sent new)
    sleep $seconds
    old=$((($(sent old) - old) / seconds / $1)) new=$((($(sent new) - new) / seconds / $1))
    echo "# a host of $1 sends $new B/s, and one of the release $old B/s" >&3
    # Gossip is random, and each tunnel may have one probe more.
    ((old > 0 && new * 100 <= old * 103))
}

# Prints a member of the report of a tunnel: tunnel FROM TO MEMBER
tunnel() {
    on "$1" curl -sf --unix-socket "$AGENT_SOCKET" localhost/v1/datapath | python3 -c '
import json, sys
tunnels = json.load(sys.stdin)["networks"][0]["tunnels"]
print(*[it[sys.argv[2]] for it in tunnels if it["host"] == sys.argv[1]])' "10.77.0.$(($2 + 1))" "$3"
}

# has_state STATE FROM TO
has_state() {
    [ "$(tunnel "$2" "$3" state)" = "$1" ]
}

# has_sent COUNT FROM TO
has_sent() {
    (($(tunnel "$2" "$3" sent) >= $1))
}

has_members() {
    [ "$(on 1 curl -sf --unix-socket "$AGENT_SOCKET" localhost/v1/members | grep -o '"alive"' | wc -l)" = "$1" ]
}

@test "three reachable hosts send no more than those of the release" {
    sends_no_more 3
}

@test "ten reachable hosts send no more than those of the release" {
    sends_no_more 10
}

@test "among many members without containers, a tunnel with traffic gets more probes than one without" {
    CLUSTERS=("$HOSTS")
    plain up 3
    create 1 app --subnet 10.50.0.0/16
    for host in 1 2 3; do
        eventually container $host app "c$host" --ip "10.50.$host.1"
    done
    for number in $(seq 28); do
        on 3 setsid networkdb agent --node-id "m$number" --key-file /var/lib/networkdb/gossip.key --bind-port 0 --join host1:7947 >/dev/null 2>&1 3>&- &
    done
    eventually --within 60 has_members 31
    # New rows count as used for a while.
    inside c1 ping -q 10.50.2.1 >/dev/null 2>&1 3>&- &
    sleep 15
    busy=$(tunnel 1 2 sent) idle=$(tunnel 1 3 sent)
    for count in 3 6 9; do
        eventually has_sent $((busy + count)) 1 2
    done
    busy=$(($(tunnel 1 2 sent) - busy)) idle=$(($(tunnel 1 3 sent) - idle))
    echo "# $busy probes of a tunnel with traffic, $idle of one without" >&3
    has_members 31
    # The turns for any host go to the idle one, at two of three beats.
    ((idle > 0 && 6 * idle < 5 * busy))
}

@test "among 52 hosts traffic comes first, status says what it knows, and a host of the release sees no fault" {
    form many 52 "${RELEASED:?}/networkdb" networkdb
    eventually has_note tunnels-take-turns on 2
    # The joins overload two cores, so only later lines count.
    eventually on 1 networkdb status
    logged=$(on 1 cat /var/lib/networkdb/agent.log | wc -l)

    # New rows count as used for a while.
    inside c2 ping -q 10.50.3.1 >/dev/null 2>&1 3>&- &
    sleep 15
    busy=$(tunnel 2 3 sent) idle=$(tunnel 2 4 sent)
    for count in 3 6 9; do
        eventually has_sent $((busy + count)) 2 3
    done
    echo "# 9 probes of a tunnel with traffic, $(($(tunnel 2 4 sent) - idle)) of one without" >&3
    run ! has_sent $((idle + 5)) 2 4
    eventually on 2 networkdb status --all
    prints_no 'not well.*(tunnel|wireguard)' on 1 tail -n +$((logged + 1)) /var/lib/networkdb/agent.log

    # No relay reaches the host either.
    on 5 nft 'table inet test { chain in { type filter hook input priority 0; udp dport 4788 drop; }; }'
    fails_with 'closes 4788/udp' on 6 networkdb check c6 c5
    eventually has_state unreachable 5 52
    eventually has_finding 'port|tunnel: 4788' on 6
    on 5 nft delete table inet test
    eventually on 2 networkdb status --all
}
