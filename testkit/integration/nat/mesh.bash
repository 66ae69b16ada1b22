# shellcheck shell=bash
# Names, VPNs, forwarded ports and narrow lines for the hosts of `nat.bash`.

NAME=server.example.com

# Lets $NAME resolve to an address on all hosts: name_is ADDRESS
name_is() {
    local file lines
    for file in "/etc/netns/tk-$HOSTS"-*/hosts; do
        lines=$(grep -v $NAME "$file")
        printf '%s\n%s %s\n' "$lines" "$1" $NAME >"$file"
    done
}

# Gives a host a name server that drops all queries: silence_names HOST
silence_names() {
    printf 'nameserver 10.77.0.1\noptions timeout:10 attempts:2\n' >"/etc/netns/tk-$HOSTS-$1/resolv.conf"
    on_switch "nft 'add chain ip router names { type filter hook input priority filter; }; add rule ip router names th dport 53 drop'"
}

# Runs `networkdb up` with the test's key file: keyed_up HOST FLAG...
keyed_up() {
    local key=$BATS_TEST_TMPDIR/key
    [ -e "$key" ] || (umask 077 && networkdb keygen >"$key")
    named_up "$1" --key-file "$key" "${@:2}"
}

# Runs the command that one host prints on another: join_with FROM HOST [FLAG...]
join_with() {
    named_up "$2" "$(token_of "$1")" "${@:3}"
}

# Cuts the power of a host that has a container, and empties its disk: wipe HOST
wipe() {
    power_off "$1"
    on "$1" find /var/lib/networkdb -mindepth 1 -delete
}

# Attaches a container on a further host: add_container HOST
add_container() {
    ip netns add "$HOSTS-c$1"
    eventually on "$1" networkdb attach --network app --name "c$1" --ip "10.50.0.1$1" --netns "/run/netns/$HOSTS-c$1"
}

# Succeeds if the commands work that need a connection to each member: commands_work HOST
commands_work() {
    eventually --within 60 on "$1" networkdb status --all
    eventually on "$1" networkdb check c1 c2
    eventually on "$1" networkdb key rotate
}

# A host with a public address, in a subnet of its own.
profile_public() {
    on_switch "ip link set p$1 nomaster; ip address add 198.18.$1.1/24 dev p$1"
    in_network "$1" "ip address flush dev eth0 scope global
        ip address add 198.18.$1.2/24 dev eth0
        ip route replace default via 198.18.$1.1"
}

# Lets the router of a host of that profile pass only the connections that the host begins: filter HOST
filter() {
    on_switch "nft add rule ip router filter oifname p$1 ct state new drop"
}

# Forwards the ports of the agent to the first host of a home. Packets from the LAN do not return: forward HOME [ADDRESS]
forward() {
    on_router "$1" "nft 'add chain ip home ports { type nat hook prerouting priority dstnat; }
        add rule ip home ports iifname wan fib daddr type local meta l4proto { tcp, udp } th dport { 7947, 4788 } dnat to ${2:-192.168.1.10}
        insert rule ip home through ct status dnat accept'"
}

# Sends all traffic of a host into a VPN, as wg-quick does. The provider translates it to 10.99.0.HOST: vpn HOST MTU
vpn() {
    ip -n "tk-$HOSTS-sw" link add "vpn$1" mtu "$2" up type veth peer name wg0 mtu "$2" netns "tk-$HOSTS-$1"
    on_switch "ip address add 10.9$1.0.1/24 dev vpn$1
        nft 'add rule ip router out iifname vpn$1 snat to 10.99.0.$1; add rule ip router filter iifname vpn$1 ip saddr != 10.9$1.0.2 drop
            add rule ip router filter oifname vpn$1 ct state new drop'"
    in_network "$1" "ip address add 10.9$1.0.2/24 dev wg0
        ip link set wg0 up
        ip route add default via 10.9$1.0.1 table 51820
        ip rule add not fwmark 51820 table 51820
        ip rule add table main suppress_prefixlength 0"
}

# Lets the line of a home lose all fragments and the packets above a size, without an error: narrow HOME BYTES
narrow() {
    local host
    on_router "$1" "nft 'add table ip line
        add chain ip line in { type filter hook prerouting priority -500; }
        add rule ip line in ip length > $2 drop
        add rule ip line in ip frag-off & 0x3fff != 0 drop'"
    # Packets that the kernel has merged would count as one.
    for host in $(seq "$COUNT"); do
        in_network "$host" 'ip link set eth0 gso_max_segs 1'
    done
}

# Prints the MTU of a container: mtu_of HOST
mtu_of() {
    inside "c$1" ip link | sed -n 's/.*eth0.* mtu \([0-9]*\).*/\1/p'
}

# Succeeds if a command succeeds within some seconds. The limit is far below the timeouts that it must not wait for: within SECONDS COMMAND...
within() {
    local begun=$SECONDS
    "${@:2}" && ((SECONDS - begun <= $1))
}
