# shellcheck shell=bash
# Functions of the tests of the fast path. Each container has a control group of its own, as those of an engine do.

# shellcheck disable=SC2034 # `inside` reads it.
HAS_GROUPS=1
FAST=${BASH_SOURCE[0]%/*}/../tools/fast.py
VIP=10.50.0.200

# Forms a cluster with the network `app` and its service `web`, and attaches `client` to host 1: start [FLAG...]
start() {
    # Without the kernel's WireGuard, the fast path receives only the packets of plain networks.
    plain init_cluster on 1 "$@" >"$BATS_TEST_TMPDIR/up"
    join 2 >/dev/null
    start_network
}

start_network() {
    on 1 networkdb network create app --subnet 10.50.0.0/24 --subnet fd50::/64
    on 1 networkdb service create --network app --vip $VIP web
    server 1 app client 10.50.0.11
}

# Attaches a container with a server: server HOST NETWORK NAME ADDRESS [FLAG...]
server() {
    ip netns add "$HOSTS-$3"
    on "$1" networkdb attach --network "$2" --name "$3" --ip "$4" --netns "/run/netns/$HOSTS-$3" "${@:5}" >/dev/null
    inside "$3" python3 "$FAST" serve "$3" >/dev/null 2>&1 3>&- &
}

# Succeeds if six connections of a container have exactly some results: gets RESULTS ADDRESS [NAME]
gets() {
    diff <(tr , '\n' <<<"$1") <(inside "${3:-client}" python3 "$FAST" ask 6 "$2")
}

# Starts a client of fast.py that keeps its connection, and waits for the first line of its file: keep FILE talk|wait ADDRESS
keep() {
    inside client python3 "$FAST" "$2" "$3" >"$BATS_TEST_TMPDIR/$1" 2>&1 3>&- &
    eventually test -s "$BATS_TEST_TMPDIR/$1"
}

# Succeeds if some clients of `keep` still talk: still_talk FILE...
still_talk() {
    local file
    for file; do
        grows "$BATS_TEST_TMPDIR/$file" || return
        prints_no Error cat "$BATS_TEST_TMPDIR/$file" || return
    done
}

# Prints a metric of the fast path, without the start of its name: metric HOST NAME
metric() {
    on "$1" curl -s --unix-socket "$AGENT_SOCKET" localhost/metrics | awk -v name="networkdb_fast_path_$2" '$1 == name { print $2 }' | grep .
}

fast_packets() {
    metric "$1" 'packets_total{path="fast"}'
}

has_fast_packets() {
    (($(fast_packets "$1") >= $2))
}

# Waits until some hosts have received another hundred packets on the fast path: are_fast HOST...
are_fast() {
    local host
    for host; do
        eventually has_fast_packets "$host" $(($(fast_packets "$host") + 100)) || return
    done
}

# Succeeds if the report of a host's fast path has a member with a value: shows HOST MEMBER VALUE
shows() {
    on "$1" curl -s --unix-socket "$AGENT_SOCKET" localhost/v1/fast-path | grep -E "\"$2\": *$3[,}]"
}

# Prints the filters and links of the fast path on a host: hooks HOST
hooks() {
    in_network "$1" 'tc qdisc show dev eth0; tc filter show dev eth0 ingress; ip -br link' | sed -n '/clsact\|filter\|ndfast/p'
}

# Prints the number of programs for `connect` and `getpeername` that the control group of a container has: programs_of NAME
programs_of() {
    bpftool cgroup show "$(group_of "$1")" | grep -c ndb_ || true
}

has_programs() {
    [ "$(programs_of "$1")" = "$2" ]
}

# Writes the case of each packet of `send` that reaches `client` to the file SEEN.
watch_client() {
    SEEN=$BATS_TEST_TMPDIR/seen
    inside client python3 "$FAST" watch >"$SEEN" 2>&1 3>&- &
    eventually grep watching "$SEEN"
    eventually sh -c "ip -n tk-$HOSTS-1 link | grep ndfast"
    TARGET=("$(on 1 ip -br link show eth0 | awk '{ print $3 }')" 10.77.0.2 10.77.0.3 "$(hooks 1 | sed -n 's/^ndfast\([0-9]*\)@.*/\1/p')"
        "$(inside client cat /sys/class/net/eth0/address)" 10.50.0.11)
}

# Sends packets of fast.py from host 2 to `client`: send CASE...
send() {
    in_network 2 "python3 $FAST send ${TARGET[*]} $*"
}
