# shellcheck shell=bash
# Two hosts, and the traffic of host $N. Each host has a container of Docker and one of Podman, with `-p` and in a service with a port.

create_pair() {
    local n
    mixed_hosts server server
    build_files
    each install_host 1 2
    host 1 'networkdb init'
    host 2 "$(host 1 'networkdb invite')"
    host 1 'networkdb network create app --subnet 10.60.0.0/22 --subnet fd60::/64 --ip-range 10.60.2.0/23
        networkdb service create --network app --publish 8080:80 web'
    for n in 1 2; do
        patiently host $n 'docker network inspect app && podman network inspect app'
        # The last argument lets pgrep find the container.
        host $n "docker run -d --name web$n -e NAME=web$n --restart always --network app -p 8000:80 -l networkdb.service=web box sh -c '$SERVE -r web$n'
            podman run -d --name pod$n -e NAME=pod$n --restart always --network app -p 8001:80 -l networkdb.service=web box sh -c '$SERVE -r pod$n'"
    done
    OTHER=$(other_server "$N")
    in_network "$N" 'sysctl -a 2>/dev/null' | grep -E '^net\.' | grep -vE 'forward|\.(conf|neigh)\.(veth|docker|br-|n[de]|podman)' >"$WORK/settings"
    patiently is_well
}

# Runs a script in the network and the files of a container, without its engine: in_container NAME SCRIPT
in_container() {
    host "$N" "nsenter --target \$(pgrep --oldest --full '^httpd .* -r $1') --net --mount --pid --root --wd /bin/sh -ec 'PATH=/bin; $2'"
}

# Runs a command in the background, and records its name if it fails: probe NAME COMMAND...
probe() {
    "${@:2}" >/dev/null 2>&1 || echo "$1" >>"$WORK/lost" &
    PROBES+=($!)
}

# Tries new connections, and lists those that fail in the file `lost`. With STARTS, it also starts a container with each of these engines.
traffic_works() {
    local PROBES=() container engine port get="timeout $((2 * SLOWNESS)) wget -qO-" own=${ADDRESS[$N]} own6=fd77::$((N + 1))
    : >"$WORK/lost"
    for container in "web$N" "pod$N"; do
        probe "$container-to-others" in_container "$container" "for it in web1 web2 pod1 pod2 web; do $get http://\$it; done"
        probe "$container-outside" in_container "$container" "ping -c 1 -W $((2 * SLOWNESS)) $OUTSIDE"
    done
    for port in 8000 8001 8080; do
        probe "port-$port" on_switch "curl -sf -m $((2 * SLOWNESS)) $own:$port"
    done
    # A host that has lost IPv6 itself has no such port.
    probe port-8080-ipv6 on_switch "curl -gsf -m $((2 * SLOWNESS)) [$own6]:8080 || ! ping -c 1 -W 1 $own6"
    for engine in ${STARTS:-}; do
        probe "start-with-$engine" host "$N" "timeout $((20 * SLOWNESS)) $engine run --rm --network app box ping -c 1 -w 5 web$OTHER"
    done
    [ -z "${AWAITED:-}" ] || probe "$AWAITED" in_container "$AWAITED" "$get http://web$OTHER"
    wait "${PROBES[@]}"
    [ ! -s "$WORK/lost" ]
}

is_good() {
    host "$N" 'networkdb status --all -o json' >"$WORK/status" 2>&1
}

# After some cases in a row, the hosts would report for five minutes that one of them keeps failing.
is_well() {
    traffic_works || return
    is_good && return
    ! grep -q -- -flapping "$WORK/status" || { host 1 'systemctl restart networkdb' && host 2 'systemctl restart networkdb'; }
    false
}

# Makes all resolve their neighbours again, so that a fault shows at once.
forget_neighbours() {
    on_switch 'ip neighbour flush all'
    # shellcheck disable=SC2016 # The shell of the host expands it.
    host "$N" 'ip neighbour flush all
        for it in $(pgrep httpd | sed "s,.*,/proc/&/ns/net,") /proc/$(systemctl show -P MainPID networkdb)/root/run/networkdb/netns/*; do
            nsenter --net=$it ip neighbour flush all 2>/dev/null || true
        done'
}

# Turns the host off, and gives its kernel the state of a new one.
switch_off() {
    host "$N" 'systemctl poweroff' || true
    PATIENCE=20 patiently ended "$(cat "$WORK/system$N.system")" || power_off "$N"
    clear_kernel "$N"
    in_network "$N" "sysctl -a 2>/dev/null | grep -vxFf - $WORK/settings | sysctl -qep - || true
        ip link set lo up; ip address replace 127.0.0.1/8 dev lo; ip link set eth0 arp on"
}

recover() {
    switch_off
    configure_interface "$N"
    boot "$N" || true
    patiently is_well
}
