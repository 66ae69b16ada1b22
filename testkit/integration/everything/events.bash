# shellcheck shell=bash
# The events. Each is a function that gets a host, and does only what `status` or the manual says. A new event adds itself to a list.

# These can also happen while the agent of the host is stopped.
UNSEEN=(engine-restart address name interface firewall image-rebuild image-removal prune rotation)
# shellcheck disable=SC2034 # `run` reads it.
EVENTS=("${UNSEEN[@]}" agent-restart agent-kill engine-kill reboot power-cut mtu rejoin forced-rejoin rebuild restore upgrade reinstall setting
    clock full-disk split recreation)

# Succeeds if the agent of a host runs: agent_runs HOST
agent_runs() {
    host "$1" 'systemctl is-active --quiet networkdb'
}

# Waits until `status --all` on a host has a finding: await_finding HOST PATTERN
await_finding() {
    ALL=1 patiently has_finding "$2" in_system "$1"
}

# Waits until a host lists an event: await_event HOST PATTERN
await_event() {
    FILTER="--since $BEGAN" patiently has_event "$2" in_system "$1"
}

# Waits until `check` on a host fails: await_failed_check HOST ARGUMENTS
await_failed_check() {
    patiently host "$1" "! networkdb check $2"
}

event_agent-restart() {
    host "$1" 'systemctl restart networkdb'
}

event_agent-kill() {
    host "$1" 'systemctl kill --signal KILL networkdb'
}

event_engine-restart() {
    host "$1" 'systemctl reset-failed; systemctl restart docker'
}

event_engine-kill() {
    host "$1" 'systemctl reset-failed; systemctl kill --signal KILL docker'
    # Its containers run until it starts again.
    patiently host "$1" 'docker info'
}

event_reboot() {
    reboot "$1"
}

event_power-cut() {
    local other
    other=$(other_server "$1")
    power_off "$1"
    clear_kernel "$1"
    await_finding "$other" down
    await_failed_check "$other" "fixed$other web$1:80"
    # An outage of less than 5 s leaves no event.
    await_event "$other" host-down
    boot "$1"
}

# Gives the interface of a host its addresses and its route: configure_interface HOST
configure_interface() {
    local name=${INTERFACE[$1]}
    in_network "$1" "ip -4 address flush dev $name
        ip link set $name up
        ip address add ${ADDRESS[$1]}/24 dev $name
        ip route replace default via ${ADDRESS[$1]%.*}.1
        [ $1 = 3 ] || ip address replace fd77::$(($1 + 1))/64 dev $name nodad"
}

# As DHCP does it. The router at home gets a new address, too.
event_address() {
    ADDRESS[$1]=${ADDRESS[$1]%.*}.$((${ADDRESS[$1]##*.} + 3))
    configure_interface "$1"
    [ "$1" != 3 ] || redial 3 "10.77.0.$((${ADDRESS[3]##*.} + 100))"
}

event_name() {
    host "$1" "hostname host$1-$RANDOM; systemctl try-restart networkdb"
}

event_interface() {
    local old=${INTERFACE[$1]}
    INTERFACE[$1]=eth$((1 - ${old#eth}))
    in_network "$1" "ip link set $old down; ip link set $old name ${INTERFACE[$1]}"
    configure_interface "$1"
}

# Runs the commands of `status --all` that set an MTU, and succeeds if there are none: follow_mtu HOST
follow_mtu() {
    local printed
    printed=$(host "$1" 'networkdb status --all') && return
    echo "$printed"
    [[ $printed != *' --mtu '* ]] || STORY[mtu]='network-changed'
    host "$1" "$(grep -o 'networkdb network update [a-z_]* --mtu [0-9]*' <<<"$printed" | sort -u)"
    return 1
}

event_mtu() {
    # A network changes only if the agent has printed a command for it.
    STORY[mtu]=
    in_network "$1" "ip link set ${INTERFACE[$1]} mtu 1420"
    # The agent lowers the MTU itself, or prints the command.
    patiently host "$1" "[ \$(docker exec web$1 cat /sys/class/net/eth0/mtu) -lt 1358 ] || ! networkdb status"
    patiently follow_mtu "$1"
    check_cluster
    in_network "$1" "ip link set ${INTERFACE[$1]} mtu 1500"
    for network in app inner plain shop_back apart; do
        patiently host "$1" "networkdb network update $network --mtu 0 && networkdb network inspect $network | grep -E 'MTU: +(1358|1450)'"
    done
}

# A host that has left has lost its state directory.
event_rejoin() {
    host "$1" 'docker ps -q | tac >/srv/running; xargs docker stop </srv/running; podman stop --all; networkdb leave'
    join_host "$1"
    host "$1" "cd /srv/shop; N=$1 docker compose up -d --no-deps api; xargs docker start </srv/running; podman start pod$1"
    configure_host "$1"
}

event_forced-rejoin() {
    host "$1" 'networkdb leave --force --disconnect'
    join_host "$1"
    configure_host "$1"
    # Podman's container has kept running. If its address was given away in the meantime, `status` advises a restart.
    patiently host "$1" "podman exec pod$1 ping -c 1 -W 1 10.60.0.1$(other_server "$1") || {
        networkdb status | grep -o 'podman restart pod$1' | sh; false; }"
}

# Its user first creates a cluster by mistake. That must not make the others doubt their key.
event_rebuild() {
    local other
    other=$(other_server "$1")
    remove_systems "$1"
    clear_kernel "$1"
    rm "$WORK/system$1".{pid,system}
    install_host "$1"
    host "$1" 'networkdb init'
    await_finding "$other" down
    host "$1" 'networkdb leave'
    join_host "$1"
    prints_no own-key-outdated host "$other" "journalctl -u networkdb --since @$BEGAN"
    # A host at home has a new inner address, so it does not replace the old one by itself.
    [ "$1" != 3 ] || host "$other" 'networkdb node prune'
    configure_host "$1"
    patiently host "$1" 'docker network inspect shop_back'
    deploy "$1"
}

# The backup has containers with other addresses.
event_restore() {
    host "$1" "networkdb down; tar -C /var/lib -c networkdb >/srv/backup.tar; networkdb up
        docker stop web$1 site$1; docker start web$1 site$1; podman restart pod$1
        networkdb down; rm -r /var/lib/networkdb; tar -C /var/lib -x </srv/backup.tar; networkdb up"
}

event_upgrade() {
    host "$1" 'dpkg --install /srv/2.deb'
}

event_reinstall() {
    host "$1" 'dpkg --remove networkdb; dpkg --install /srv/1.deb; networkdb up'
}

# A host whose agent is stopped misses it, and needs an invitation.
event_rotation() {
    local other
    other=$(other_server "$1")
    agent_runs "$1" && { host "$1" 'networkdb key rotate'; return; }
    await_finding "$other" down
    host "$other" 'networkdb key rotate --force'
    host "$1" 'networkdb up' || true
    await_remedy 'own-key-outdated' in_system "$1"
    host "$1" "$(host "$other" "$REMEDY")"
}

event_setting() {
    host "$1" 'networkdb config set preset wan'
    check_cluster
    host "$1" 'networkdb config unset preset'
}

# Docker and Podman restore their own rules only when they are told to.
event_firewall() {
    host "$1" 'nft flush ruleset; systemctl reset-failed'
    agent_runs "$1" || { host "$1" 'systemctl restart docker'; return; }
    follow 'docker-rules-missing' in_system "$1"
}

event_clock() {
    host "$1" 'touch /run/clock-ahead'
    await_finding "$1" clock
    host "$1" "docker restart site$1; rm /run/clock-ahead"
}

# The agent starts while nothing can be stored.
event_full-disk() {
    host "$1" 'cat /dev/zero >/srv/filler 2>/dev/null || true'
    # The file of the database has some room of its own.
    host "$1" "for key in \$(seq 30); do networkdb table put notes filler \$key $(printf %030000d 0); done" || true
    host "$1" "networkdb service create --network app unstored; systemctl restart networkdb" || true
    await_finding "$1" 'state-not-stored: No space'
    host "$1" 'rm /srv/filler'
    patiently host "$1" "for key in \$(seq 30); do networkdb table rm notes filler \$key || [ \$? = 1 ]; done"
    patiently host "$1" 'networkdb service create --network app unstored'
    # A change that is undone at once can leave no event.
    await_event "$1" 'service-created: unstored'
    host "$1" 'networkdb service rm unstored'
}

# Both sides replace a container meanwhile.
event_split() {
    local other port=p$1
    other=$(other_server "$1")
    [ "$1" != 3 ] || port=w3
    on_switch "ip link set $port nomaster"
    await_finding "$other" down
    await_finding "$1" any
    await_failed_check "$other" "fixed$other web$1:80"
    host "$1" "docker restart site$1"
    host "$other" "docker restart site$other"
    await_event "$other" host-down
    on_switch "ip link set $port master br0"
}

event_image-rebuild() {
    build_site "$1"
}

event_image-removal() {
    host "$1" 'docker image rm --force site; docker image prune --force'
    build_site "$1"
}

event_prune() {
    host "$1" 'docker system prune --force; podman system prune --force'
    agent_runs "$1" || host "$1" 'networkdb up'
    await_networks "$1"
    create_stopped "$1"
}

# Watchtower copies the MAC address. Then the container exchanges its IP address with another one, in both orders of their starts.
event_recreation() {
    local mac
    mac=$(host "$1" "docker inspect --format '{{.NetworkSettings.Networks.app.MacAddress}}' site$1")
    host "$1" "docker rm --force site$1"
    start_site "$1" --mac-address "$mac"
    host "$1" "docker stop site$1; docker stop web$1; docker start site$1; docker start web$1
        docker stop site$1; docker stop web$1; docker start web$1; docker start site$1"
}

# The kinds that `networkdb events` must list after an event. A short restart of an agent or an engine need not leave any.
declare -A STORY=([address]=host-address [rotation]=key-rotated [clock]='finding-began finding-ended'
    [power-cut]='host-down host-returned' [split]='host-down host-returned' [full-disk]='service-created service-removed'
    [rejoin]='host-left invitation-issued invitation-used host-joined' [forced-rejoin]='host-left invitation-used host-joined'
    [rebuild]='host-down host-removed invitation-used host-joined')

# The kinds that no other event may cause.
RARE='host-joined host-left host-removed host-address key-rotated network-created network-removed'

# Succeeds if all hosts list the kinds of an event, no rare kind besides them, and nothing that still lasts: tells_story EVENT HOST
tells_story() {
    local number kinds=${STORY[$1]:-} rare=$RARE
    # A host at home keeps its inner address.
    [ "$1:$2" != address:3 ] || kinds=
    # It joins with its own address, and moves to an inner one a moment later. The others may or may not see the first.
    [[ $2 != 3 || $kinds != *host-joined* ]] || rare=${rare/host-address/}
    for number in 1 2 3; do
        host $number "curl -sS --unix-socket $AGENT_SOCKET 'localhost/v1/events?since_ms=${BEGAN}000'" | python3 -c 'import json, sys
answer, wanted, rare = json.load(sys.stdin), set(sys.argv[1].split()), set(sys.argv[2].split())
kinds = {it["kind"] for it in answer["events"]}
faults = {"missing": wanted - kinds, "invented": kinds & rare - wanted, "still open": [it["text"] for it in answer["ongoing"]]}
if any(faults.values()):
    sys.exit("\n".join([str(faults)] + ["{} {}".format(it.get("host", "-"), it["text"]) for it in answer["events"]]))' "$kinds" "$rare" || return
    done
}
