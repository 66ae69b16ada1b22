# shellcheck shell=bash
# Clusters of the hosts of `homes.bash`, their paths, and faults between them.

# Applies a profile to each host, and forms a cluster of the hosts host1, host2 and so on: mixed_cluster PROFILE...
mixed_cluster() {
    mixed_hosts "$@"
    named_cluster $#
}

mixed_hosts() {
    local host
    COUNT=$#
    routed_hosts $#
    for host in $(seq $#); do
        "profile_${!host}" "$host"
    done
}

# Runs `networkdb up` on a host with the name hostHOST: named_up HOST [FLAG...]
named_up() {
    on "$1" unshare --uts sh -ec "hostname host$1; networkdb up ${*:2}" 3>&-
}

# The same for `networkdb init`: named_init HOST [FLAG...]
named_init() {
    init_cluster as_named "$@"
}

# Joins it with an invitation of host 1: named_join HOST [FLAG...]
named_join() {
    local command
    command=$(on 1 networkdb invite) && as_named "$1" sh -c "$command ${*:2}"
}

# Joins it with a token of host 1: named_join_with_token HOST [FLAG...]
named_join_with_token() {
    named_up "$1" "$(token_of 1)" "${@:2}"
}

# Prints the flag of `networkdb up` with the token of a host: token_of HOST
token_of() {
    on "$1" networkdb token | sed 's/.* /--join /'
}

# Succeeds if `node ls` on a host shows a path to another one: has_path FROM TO PATH
has_path() {
    on "$1" networkdb node ls | tee /dev/stderr | grep -E "^host$2 .*  $3  "
}

# Succeeds if both of two hosts show a path to the other: have_path HOST HOST PATH
have_path() {
    has_path "$1" "$2" "$3" && has_path "$2" "$1" "$3"
}

# Succeeds if the container of a host sends 3 MB to that of another one. Pings pass also if checksums or the MTU are wrong: transfers FROM TO
transfers() {
    local sink
    inside "c$2" timeout 30 python3 -c "import socket
client = socket.create_server(('', 81)).accept()[0]
client.sendall(b'%d' % len(client.makefile('rb').read()))" 3>&- &
    sink=$!
    eventually inside "c$2" grep -q ':0051 0*:0000 0A' /proc/net/tcp || return
    inside "c$1" timeout 30 python3 -c "import socket
server = socket.create_connection(('10.50.0.1$2', 81))
server.sendall(bytes(3000000))
server.shutdown(socket.SHUT_WR)
assert server.recv(9) == b'3000000'" && wait $sink
}

# Runs a command while a container pings that of another host, waits for replies, and reports the longest gap: gap FROM TO COMMAND...
gap() {
    local file=$BATS_TEST_TMPDIR/gap ping
    rm -f "$file"
    ip netns exec "$HOSTS-c$1" ping -D -i 0.05 "10.50.0.1$2" >"$file" 2>/dev/null 3>&- &
    ping=$!
    grows "$file" && "${@:3}" && grows "$file" 20 || return
    kill $ping
    awk -F '[][]' -v what="${*:3}" '/bytes from/ { if (last && $2 - last > most) most = $2 - last; last = $2 }
        END { printf "# gap of %.1f s: %s\n", most, what }' "$file" >&3
}

# Drops all packets between two addresses on the switch: cut_off ADDRESS ADDRESS
cut_off() {
    on_switch "nft 'add table bridge cuts
        add chain bridge cuts cuts { type filter hook forward priority filter; }
        add rule bridge cuts cuts ip saddr . ip daddr { $1 . $2, $2 . $1 } drop'"
}

mend_cuts() {
    on_switch 'nft delete table bridge cuts'
}

unplug() {
    on_switch "ip link set p$1 down"
}

# Ends the programs of a host, and removes what its kernel would lose: power_off HOST
power_off() {
    signal "$1" KILL '^networkdb (agent|shim|wireguard)'
    eventually prints_no . sh -c "ip netns pids tk-$HOSTS-$1 | xargs -r ps -o args= -p | grep ^networkdb || true"
    ip netns del "$HOSTS-c$1"
    in_network "$1" 'nft flush ruleset'
}

# Starts the agent of a host after that, and attaches its container: power_on HOST
power_on() {
    named_up "$1"
    ip netns add "$HOSTS-c$1"
    on "$1" networkdb detach --network app "c$1" || true
    eventually on "$1" networkdb attach --network app --name "c$1" --ip "10.50.0.1$1" --netns "/run/netns/$HOSTS-c$1"
}

setup() {
    export HOSTS
}

teardown() {
    local host
    for host in $(seq "$COUNT"); do
        [ -n "${BATS_TEST_COMPLETED:-}" ] ||
            on "$host" sh -c 'networkdb node ls; networkdb status; grep -v audit /var/lib/networkdb/agent.log | tail -n 15' || true
    done
    remove_containers
    testkit hosts down "$HOSTS"
}
