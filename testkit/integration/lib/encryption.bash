# shellcheck shell=bash
# A capture of the network of the hosts of `cluster.bash`, and random steps.

WIRE=${BASH_SOURCE[0]%/*}/../tools/wire.py

# Succeeds if a command succeeds, and its output matches a regular expression: prints PATTERN COMMAND...
prints() {
    local printed
    printed=$("${@:2}" 2>&1) && [[ $printed =~ $1 ]] && return
    echo "expected '$1': $printed"
    return 1
}

# Lets the containers of some hosts send marked datagrams to all: talk HOST...
talk() {
    local host
    for host; do
        inside "c$host" python3 "$WIRE" talk 10.50.0.1{1,2,3} >/dev/null 2>&1 3>&- &
    done
}

# Starts to capture the network of the hosts, and ends an earlier capture.
capture() {
    if [ -n "${CAPTURE:-}" ]; then
        kill "$CAPTURE"
        wait "$CAPTURE" || true
    fi
    rm -f "$BATS_TEST_TMPDIR/wire"
    ip netns exec "tk-$HOSTS-sw" python3 "$WIRE" capture "$BATS_TEST_TMPDIR/wire" 3>&- &
    CAPTURE=$!
    eventually test -s "$BATS_TEST_TMPDIR/wire"
}

# Prints a count of the capture: captured encrypted|clear|missed
captured() {
    sed -E "s/.*\"$1\": ([0-9]+).*/\1/" "$BATS_TEST_TMPDIR/wire"
}

# Succeeds if a count of the capture is above a number: exceeds encrypted|clear NUMBER
exceeds() {
    (($(captured "$1") > $2))
}

# Succeeds if the capture still sees encrypted packets, and has seen every packet so far but no clear one.
wire_is_clean() {
    eventually exceeds encrypted $(($(captured encrypted) + 100)) || return
    cat "$BATS_TEST_TMPDIR/wire"
    (($(captured clear) == 0 && $(captured missed) == 0))
}

# Prints the processes of a host whose command lines match: processes HOST PATTERN
processes() {
    grep -Fxf <(pgrep -f "$2") <(ip netns pids "tk-$HOSTS-$1")
}

# Sends a signal to a program of a host: signal HOST SIGNAL PATTERN
signal() {
    processes "$1" "$3" | xargs kill "-$2"
}

# Runs a shell command where a host has its namespaces. Only its agent and its shim see their mounts: with_mounts HOST COMMAND ARGUMENT...
with_mounts() {
    local pid
    pid=$(processes "$1" '^networkdb agent' || processes "$1" '^networkdb shim') || return
    nsenter --target "${pid%%$'\n'*}" --mount --wd=/ sh -ec "cd /run/networkdb/netns; $2" "${@:3}"
}

# Runs a shell command in the namespace of a host's WireGuard device, whose name is in DEV. `wg` finds the control socket of our process
# there too: in_tunnel HOST COMMAND
in_tunnel() {
    # shellcheck disable=SC2016 # The shell of the host expands it.
    with_mounts "$1" 'nsenter --net="$(echo _wireguard-????????????)" unshare --mount sh -ec "$0"' 'DEV=networkdb-wg
        if ip -d link | grep -q "tun type tap"; then
            mount --mkdir -t tmpfs tmpfs /run/wireguard
            ln -s "$PWD/wg.sock" /run/wireguard/$DEV.sock
        fi
        '"$2"
}

# The same in the namespace of its only network, with its VXLAN device: in_overlay HOST COMMAND
in_overlay() {
    # shellcheck disable=SC2016 # The shell of the host expands it.
    with_mounts "$1" 'nsenter --net="$(echo [0-9a-f]*-????????????)" sh -ec "$0"' "DEV=\$(ip -br link | grep -Eo '^vxlan[0-9]+'); $2"
}

# Makes a host a member again, whatever has happened to it, and attaches its container: restore HOST
restore() {
    on "$1" networkdb up || true
    if [ "$1" != 1 ] && ! on "$1" sh -c "$(on 1 networkdb token)"; then
        # It has left, and has become a cluster of its own.
        on "$1" networkdb leave --force
        join "$1"
    fi
    local attach=(networkdb attach --network app --name "c$1" --ip "10.50.0.1$1" --netns "/run/netns/$HOSTS-c$1") error
    error=$(on "$1" "${attach[@]}" 2>&1) && return
    # Its earlier node has left while no other agent ran, and so still has the address.
    on "$1" networkdb leave --force --node "$(grep -Eow '[0-9a-f]{12}' <<<"$error")" && on "$1" "${attach[@]}"
}

# Prints the id of a host's node: id_of HOST
id_of() {
    on "$1" networkdb node ls | awk '/ \* / { print $NF }'
}

# Takes a random step. It may fail, because earlier ones have broken things: random_step NUMBER
random_step() {
    local host=$((RANDOM % 3 + 1)) other=$((RANDOM % 2 + 2)) kind=$((RANDOM % 24)) address=$((RANDOM % 20))
    echo "step $1: kind $kind, hosts $host and $other"
    take_step $kind $host $other $address || return 0
    echo "done: $kind"
}

# shellcheck disable=SC2016,SC2086 # The shells of the hosts expand the commands. The variables are numbers.
# Changes or breaks a host. Host 1 never leaves or moves, so those kinds take the other one: take_step KIND HOST [OTHER ADDRESS]
take_step() {
    local host=$2 other=${3:-} address=${4:-}
    case $1 in
        0) on 1 networkdb up && on $other networkdb leave --force && join $other && restore $other ;;
        1) on $host networkdb detach --network app "c$host" ;;
        2 | 3) restore $host ;;
        4) signal $host KILL '^networkdb agent' ;;
        5) on $host networkdb down ;;
        6 | 7) on $host networkdb up ;;
        8) on $host networkdb key rotate ;;
        9) on $host networkdb key rotate & sleep "0.$((RANDOM % 7))" && signal $other KILL '^networkdb agent' && wait $! ;;
        10) in_tunnel $host 'ip link del $DEV' ;;
        11) in_tunnel $host 'ip link set $DEV down' ;;
        12) in_tunnel $host 'ip route flush table all' ;;
        13) in_tunnel $host 'ip address flush dev $DEV' ;;
        14) in_tunnel $host 'wg set $DEV peer "$(wg show $DEV peers | head -n 1)" remove' ;;
        15) in_tunnel $host 'wg genkey | wg set $DEV private-key /dev/stdin' ;;
        16) signal $host KILL '^networkdb wireguard' ;;
        17) with_mounts $host 'umount _wireguard-????????????' ;;
        18) in_overlay $host 'ip link del $DEV' ;;
        19) in_overlay $host 'bridge fdb replace 02:42:0a:32:00:0b dev $DEV dst 10.77.0.1 self permanent' ;;
        20) in_network $host 'nft flush ruleset; iptables -F' ;;
        21) in_network $host 'ip route flush table main; ip route add 10.77.0.0/24 dev eth0; ip route add default via 10.77.0.1' ;;
        22) lease $other "10.77.0.$((other * 50 + address))" ;;
        23) sleep 0.3 ;;
    esac
}

# Takes random steps while the containers talk, and then mends all: random_steps COUNT
random_steps() {
    local step host
    RANDOM=${TESTKIT_SEED:-1}
    talk 1 2 3
    capture
    for step in $(seq "$1"); do
        random_step "$step" >>"$BATS_TEST_TMPDIR/steps" 2>&1 3>&-
    done
    for host in 1 2 3; do
        eventually restore $host
    done
    # A node that has left unheard counts as down.
    eventually sees 3 alive 1
    eventually on 1 networkdb key rotate --force
    # `status` may report for minutes that hosts have come and gone.
    for host in 1 2 3; do
        eventually reaches "c$host" "10.50.0.1$((host % 3 + 1))"
    done
    echo "# $(grep -c '^done' "$BATS_TEST_TMPDIR/steps") steps of $(grep '^done' "$BATS_TEST_TMPDIR/steps" | sort -u | wc -l) kinds took effect" >&3
}
