#!/bin/sh
# Runs three hosts with an encrypted network, in a virtual machine that has only BusyBox. Host 1 starts while the kernel has no
# WireGuard. Host 3 runs as an ordinary user with CAPABILITIES.
set -eu

eventually() {
    for _ in $(seq 400); do
        "$@" >/dev/null 2>&1 && return
        sleep 0.3
    done
    echo "still failing: $*"
    "$@" || { tail -n 20 /tmp/*/log; exit 1; }
}

# Sends a command to the agent of a host: ask HOST COMMAND...
ask() {
    of=$1
    shift
    networkdb "$@" --agent "/tmp/$of/socket"
}

# Starts the agent of a host: start HOST [COMMAND...]
start() {
    dir=/tmp/$1
    name=host$1
    shift
    nsenter "--net=/run/netns/$name" "$@" networkdb agent --hostname "$name" --state-dir "$dir/state" --key-file "$dir/key" \
        --join 10.77.0.1 --preset wan --encrypted --data-path on --data-path-dir "$dir/netns" --diagnostic-socket "$dir/socket" \
        >>"$dir/log" 2>&1 &
    echo $! >"$dir/pid"
}

reaches() {
    ip netns exec "c$1" ping -c 1 -W 1 -s 1362 "10.50.0.1$2"
}

# Runs a command in the namespace of a host's WireGuard device: in_tunnel HOST COMMAND...
in_tunnel() {
    file=$(echo "/tmp/$1"/netns/_wireguard-????????????)
    shift
    nsenter "--net=$file" "$@"
}

has_peers() {
    [ "$(in_tunnel "$1" wg show "$device" peers | wc -l)" = "$2" ]
}

uses() {
    ask "$1" node ls -o json | grep -c "\"wireguard\": \"$2\"" | grep -x "$3"
}

modprobe tun
printf '#!/bin/sh\ncase "$*" in *wireguard*) exit 1 ;; esac\nexec %s "$@"\n' "$(cat /proc/sys/kernel/modprobe)" >/tmp/modprobe
chmod +x /tmp/modprobe
echo /tmp/modprobe >/proc/sys/kernel/modprobe
ip link add switch up type bridge
(umask 077 && networkdb keygen >/tmp/key)
for host in 1 2 3; do
    ip netns add host$host
    ip netns add c$host
    ip link add p$host master switch up type veth peer name eth0 netns host$host
    ip -n host$host address add 10.77.0.$host/24 dev eth0
    ip -n host$host link set eth0 up
    ip -n host$host link set lo up
    ip -n host$host route add default via 10.77.0.254
    # Counts what a host sends in plain VXLAN.
    ip netns exec host$host nft 'add table ip wire; add chain ip wire out { type filter hook postrouting priority 0; }
        add rule ip wire out udp dport 4789 counter'
    mkdir /tmp/$host
    cp -p /tmp/key /tmp/$host/key
done
chown -R 990:990 /tmp/3

start 1
eventually uses 1 userspace 1
modprobe wireguard
start 2
start 3 /setpriv --reuid 990 --regid 990 --clear-groups --no-new-privs --inh-caps "-all,$CAPABILITIES" \
    --ambient-caps "$CAPABILITIES" --bounding-set "-all,$CAPABILITIES"
eventually uses 1 kernel 2
eventually ask 2 network create app --subnet 10.50.0.0/24
for host in 1 2 3; do
    eventually ask $host attach --network app --name c$host --ip 10.50.0.1$host --netns /run/netns/c$host
done
for pair in '1 2' '2 1' '2 3' '3 1'; do
    # shellcheck disable=SC2086 # Two arguments.
    eventually reaches $pair
done

# A restart and a rotation change nothing in the device.
ip netns exec c2 ping -i 0.1 10.50.0.13 >/tmp/pings &
pings=$!
kill -KILL "$(cat /tmp/2/pid)"
start 2
eventually ask 2 key rotate
kill -TERM $pings
# The last line can be incomplete.
awk -F 'seq=' '/bytes from.*time=/ { seen[$2 + 0]; if ($2 + 0 > last) last = $2 + 0 }
    END {
        for (number = 0; number <= last; number++) if (!(number in seen)) lost = lost " " number
        print last " pings, lost:" lost
        exit lost != "" || !last
    }' /tmp/pings || { tail -n 20 /tmp/*/log; exit 1; }

# Prints the number of fragments that have reached host 3.
fragments() {
    # shellcheck disable=SC2016 # awk expands it.
    ip netns exec host3 awk '/^Ip:/ && seen { print $column } /^Ip:/ { for (at = 1; at <= NF; at++) if ($at == "ReasmReqds") column = at; seen = 1 }' /proc/net/snmp
}

has_mtu() {
    [ "$(ip netns exec "c$1" cat /sys/class/net/eth0/mtu)" = "$2" ]
}

# Both kinds pad their packets, also on a route that is narrower than their link. Each pair is such an MTU, and that of the network.
for pair in 1492:1374 1450:1326 1280:1166; do
    for host in 1 2; do ip -n host$host route replace 10.77.0.3 dev eth0 mtu "${pair%:*}"; done
    eventually sh -c "networkdb status --agent /tmp/2/socket | grep -e '--mtu ${pair#*:}'"
    ask 2 network update app --mtu "${pair#*:}"
    for host in 1 2; do
        eventually has_mtu $host "${pair#*:}"
        eventually ip netns exec c$host ping -c 1 -W 1 -s $((${pair#*:} - 28)) 10.50.0.13
    done
    before=$(fragments)
    for host in 1 2; do ip netns exec c$host ping -c 3 -s $((${pair#*:} - 28)) 10.50.0.13; done
    [ "$(fragments)" = "$before" ]
done

device=networkdb-wg
in_tunnel 3 wg set "$device" peer "$(in_tunnel 3 wg show "$device" peers | head -n 1)" remove
eventually reaches 3 1
eventually reaches 3 2
in_tunnel 3 ip link del "$device"
eventually reaches 3 2

ask 2 key rotate --remove host1
eventually sh -c '! ip netns exec c1 ping -c 1 -W 1 10.50.0.13'
eventually has_peers 3 1
eventually reaches 2 3
for host in 1 2 3; do
    ip netns exec host$host nft list table ip wire | grep 'packets 0 '
done
echo 'all passed'
