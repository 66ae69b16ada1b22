# shellcheck shell=bash
# The sweeps over the kernel of the host.
#
# `list_SWEEP` prints the cases, and `break_SWEEP` gets the words of one. It sets CULPRIT to a pattern that shows the fault, and UNDO to
# the commands that end it. It fails if the kernel refuses the case.
# shellcheck disable=SC2034 # `run` reads these variables.

# Prints the links. The ports of bridges get other names after a reboot, so each stands as `BRIDGE+NUMBER`.
link_roles() {
    in_network "$N" 'ip -j link' | jq -r 'group_by(.master)[] | to_entries[] | if .value.master then "\(.value.master)+\(.key)" else .value.ifname end'
}

# Prints the present name for a role, or for `all` or `default`: link_named ROLE
link_named() {
    [[ $1 == *+* ]] || { echo "$1" && return; }
    in_network "$N" "ip -j link show master ${1%+*}" | jq -er ".[${1#*+}].ifname"
}

# A switch of links is tried on `all`, on the link to the outside, and on all others at once. The hooks of lightweight tunnels belong to the machine, and stay on.
list_settings() {
    in_network "$N" 'cd /proc/sys/net; find . -type f -perm -u=rw -exec grep -sxl "[012]" {} + || true' | cut -c 3- | sort |
        grep -v nf_hooks_lwtunnel | sed -E '/\/(conf|neigh)\//{ /\/(all|eth0)\//!d; /\/eth0\//{ p; s,/eth0/,/EACH/,; }; }'
}

# Toggles switches: break_settings PATH...
break_settings() {
    local path role paths=() script='' undo=''
    for path; do
        if [[ $path == */EACH/* ]]; then
            for role in default $(link_roles | grep -vx eth0); do paths+=("${path/EACH/$(link_named "$role")}"); done
        elif [[ $path =~ /([^/]+\+[0-9]+)/ ]]; then
            paths+=("${path/"${BASH_REMATCH[1]}"/$(link_named "${BASH_REMATCH[1]}")}")
        else
            paths+=("$path")
        fi
    done
    while IFS=: read -r path value; do
        script+="echo $((value == 0)) >$path && changed=yes;" undo+="echo $value >$path;"
    done < <(in_network "$N" "cd /proc/sys/net; grep -sHx '[012]' ${paths[*]}")
    CULPRIT=$(IFS='|' && echo "${*##*/}") UNDO="in_network $N 'cd /proc/sys/net; set +e; $undo ip address replace fd77::$((N + 1))/64 dev eth0 nodad'"
    in_network "$N" "cd /proc/sys/net; set +e; $script [ -n \"\$changed\" ]" && forget_neighbours
}

run_settings() {
    local role
    run_case settings "$1"
    [ "$RESULT" != harmless ] || { echo "$1" >>"$WORK/harmless" && return; }
    [[ $1 == */EACH/* && $RESULT != impossible ]] || return 0
    for role in default $(link_roles | grep -vx eth0); do run_case settings "${1/EACH/$role}"; done
}

# A finding needs some seconds, so the harmless switches are tried once more for a false alarm, many at a time.
end_settings() {
    local paths
    [ -e "$WORK/harmless" ] || return 0
    while read -ru 4 -a paths; do
        SETTLE=$((2 * GRACE)) run_case settings "${paths[@]}" 4<&-
    done 4< <(xargs -n 25 <"$WORK/harmless")
}

list_links() {
    local role
    for role in $(link_roles); do
        printf "$role %s\n" down flush arp
        [[ $role != *+* ]] || echo "$role nomaster"
        [[ $role =~ ^(lo|eth0)$ ]] || echo "$role delete"
    done
}

break_links() {
    local link command
    link=$(link_named "$1") || return
    case $2 in
    down) command="link set $link down" UNDO="in_network $N 'ip link set $link up'" ;;
    flush) command="address flush dev $link" ;;
    arp) command="link set $link arp off" UNDO="in_network $N 'ip link set $link arp on'" ;;
    nomaster) command="link set $link nomaster" ;;
    delete) command="link delete $link" ;;
    esac
    [ "$link" != eth0 ] || UNDO+="; configure_interface $N"
    CULPRIT=$link
    in_network "$N" "ip $command" && forget_neighbours
}

list_chains() {
    host "$N" 'nft -j list chains' | jq -r '.nftables[].chain // empty | select(.name | startswith("checksum-") | not)
        | "\(.family) \(.table) \(.name) " + ("flush", "drop", if .hook then "policy" else empty end)'
}

# The rules of iptables cannot be written again by `nft`, and those of the agent are its own job.
break_chains() {
    local chain="$1 $2 $3" command program
    case $4 in
    flush) command="flush chain $chain" ;;
    drop) command="insert rule $chain counter drop" ;;
    policy) command="add chain $chain { policy drop; }" ;;
    esac
    if [[ $2 =~ ^(filter|nat|raw|mangle)$ ]]; then
        program=$([ "$1" = ip ] && echo iptables || echo ip6tables)
        host "$N" "$program-save -t $2" >"$WORK/saved"
        UNDO="host $N $program-restore <$WORK/saved"
    fi
    CULPRIT=$3
    host "$N" "nft '$command'"
}

# The subnets of the networks, and those on all links but the host's own.
list_routing() {
    local subnet
    for subnet in 10.60.0.0/22 fd60::/64 $(in_network "$N" 'ip -j route; ip -j -6 route' | jq -r '.[] | select(.dev != "eth0" and .dst != "fe80::/64").dst'); do
        printf "%s\n" {from,to}" $subnet "{blackhole,prohibit,'lookup 100'}
    done
}

# The table 100 stands for a VPN that takes all traffic.
break_routing() {
    local ip=ip gateway=10.77.0.1
    [[ $2 != *:* ]] || ip='ip -6' gateway=fd77::1
    CULPRIT=${2%/*} UNDO="in_network $N '$ip rule delete priority 100; $ip route flush table 100'"
    in_network "$N" "$ip route add default via $gateway table 100; $ip rule add priority 100 $*"
}
