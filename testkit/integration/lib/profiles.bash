# shellcheck shell=bash
# Hosts that differ. A profile is a function that changes a plain host, whose number is its argument. It sets FLAG if
# `init` or `join` needs one there, FIRST_FLAG if only the first host of a cluster needs one, and ADDRESS to the address that the
# host must then have in the cluster. homes.bash has the profiles that set ROUTER and IS_INNER.
#
# The switch is the router of all hosts, and has the addresses of a server outside.

# shellcheck disable=SC2034 # The tests read them.
OUTSIDE=198.51.100.1 OUTSIDE_V6=2001:db8:1::1
declare -gA FLAG=() FIRST_FLAG=() ADDRESS=() ROUTER=() IS_INNER=()

# Runs a script on the switch: on_switch SCRIPT
on_switch() {
    ip netns exec "tk-$HOSTS-sw" sh -ec "$1"
}

# Runs a script in the network namespace of a host: in_network HOST SCRIPT
in_network() {
    ip netns exec "tk-$HOSTS-$1" sh -ec "$2"
}

# Runs a command on a host with the name hostHOST: as_named HOST COMMAND...
as_named() {
    # shellcheck disable=SC2016 # The inner shell expands it.
    on "$1" unshare --uts sh -ec 'hostname "$0"; exec "$@"' "host$1" "${@:2}" 3>&-
}

# Forms a cluster of hosts with the names host1, host2 and so on: named_cluster COUNT
named_cluster() {
    # shellcheck disable=SC2046 # They are numbers.
    form_cluster as_named $(seq "$1") >/dev/null
}

# Creates plain hosts with a router: routed_hosts COUNT
routed_hosts() {
    local host
    testkit hosts up "$HOSTS" --hosts "$1" >/dev/null
    start_name_server
    on_switch "sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.all.send_redirects=0 net.ipv6.conf.br0.disable_ipv6=0
        ip address add fd77::1/64 dev br0 nodad
        ip address add $OUTSIDE/32 dev lo
        ip address add $OUTSIDE_V6/128 dev lo
        nft 'add table ip router
            add chain ip router in { type nat hook prerouting priority dstnat; }
            add chain ip router out { type nat hook postrouting priority srcnat; }
            add chain ip router filter { type filter hook forward priority filter; }'"
    for host in $(seq "$1"); do
        in_network "$host" 'ip route replace default via 10.77.0.1; sysctl -qw net.ipv4.ip_forward=0'
        ADDRESS[$host]=10.77.0.$((host + 1))
    done
}

# Moves a host into a subnet of its own: own_subnet HOST
own_subnet() {
    on_switch "ip link set p$1 nomaster; ip address add 10.8$1.0.1/24 dev p$1"
    in_network "$1" "ip address flush dev eth0 scope global
        ip address add 10.8$1.0.2/24 dev eth0
        ip route replace default via 10.8$1.0.1"
    ADDRESS[$1]=10.8$1.0.2
}

# Gives a host a further interface, through which it only reaches the outside: uplink HOST NAME
uplink() {
    ip -n "tk-$HOSTS-sw" link add "up$1" type veth peer name "$2" netns "tk-$HOSTS-$1"
    on_switch "ip address add 10.9$1.0.1/24 dev up$1; ip link set up$1 up
        nft 'add rule ip router filter iifname up$1 drop; add rule ip router filter oifname up$1 drop'"
    in_network "$1" "ip address add 10.9$1.0.2/24 dev $2; ip link set $2 up
        ip route add 10.80.0.0/13 via 10.77.0.1
        ip route add 10.99.0.0/24 via 10.77.0.1"
}

profile_plain() {
    :
}

# The default route leads to the outside, and a private network to the other hosts.
profile_two-interfaces() {
    uplink "$1" eth1
    in_network "$1" "ip route replace default via 10.9$1.0.1"
    FIRST_FLAG[$1]=--advertise-addr=eth0
}

# The floating address comes first in the kernel's list.
profile_floating() {
    in_network "$1" "ip -4 address flush dev eth0
        ip address add 10.77.0.10$1/32 dev eth0
        ip address add ${ADDRESS[$1]}/24 dev eth0
        ip route replace default via 10.77.0.1"
}

profile_ipv6-only() {
    in_network "$1" 'ip -4 address flush dev eth0; ip -6 route add default via fd77::1'
    ADDRESS[$1]=fd77::$(($1 + 1))
}

# A router translates a public address to that of the host, and back.
profile_nat() {
    behind_nat "$1"
    on_switch "nft add rule ip router in ip daddr 10.99.0.$1 dnat to 10.8$1.0.2"
    FLAG[$1]=--advertise-addr=10.99.0.$1
    ADDRESS[$1]=10.99.0.$1
}

# Puts a host behind a NAT that forwards no ports: behind_nat HOST
behind_nat() {
    own_subnet "$1"
    on_switch "nft 'add rule ip router out iifname p$1 snat to 10.99.0.$1
        add rule ip router filter oifname p$1 ct status ! snat,dnat drop'"
}

profile_small-mtu() {
    own_subnet "$1"
    on_switch "ip link set p$1 mtu 1300"
    in_network "$1" 'ip link set eth0 mtu 1300'
}

# As OpenVPN with redirect-gateway, and with a route to the private networks of a company.
profile_vpn() {
    uplink "$1" tun0
    in_network "$1" "for net in 0.0.0.0/1 128.0.0.0/1 10.128.0.0/9; do ip route add \$net via 10.9$1.0.1; done"
}

profile_ufw() {
    system_files "$1" sh -ec 'sed -i s/^ENABLED=no/ENABLED=yes/ etc/ufw/ufw.conf
        systemctl --root=. --quiet enable ufw'
}

profile_firewalld() {
    system_files "$1" systemctl --root=. --quiet enable firewalld
}

# The journey installs the package on such a host, and copies the program to the others.
profile_package() {
    :
}

# Runs the commands that `networkdb status` prints on a host, if there are any: run_remedies RUNNER HOST
run_remedies() {
    local remedy
    while read -r remedy; do
        echo "host $2: $remedy"
        "$1" "$2" sh -c "$remedy" </dev/null || return
    done < <("$1" "$2" networkdb status | sed -n 's/^bad: .*run: //p' | sort -u)
}
