# shellcheck shell=bash
# The hosts of a guest, and the checks of their traffic.
#
# Host 1 is the guest itself. Host 2 and a client outside of the cluster are namespaces, on a switch in a third one.
set -Eeuo pipefail
HOST1=10.77.0.1 HOST2=10.77.0.2 CLIENT=10.77.0.3
PATIENCE_SECONDS=120
trap 'echo "failed at ${BASH_SOURCE[0]##*/}:$LINENO: $BASH_COMMAND" >&2' ERR

# Reports what a check has observed: passed TEXT
passed() {
    printf 'ok %4d s  %s\n' $SECONDS "$1"
}

# Repeats a command until it succeeds. In a function, each check but the last one needs `|| return`: eventually COMMAND...
eventually() {
    local end=$((SECONDS + PATIENCE_SECONDS))
    while ((SECONDS < end)); do
        ! "$@" >/dev/null 2>&1 || return 0
        sleep 1
    done
    echo "still failing after $PATIENCE_SECONDS s: $*"
    "$@"
}

# Succeeds if a command prints some words: prints WORDS COMMAND...
prints() {
    local printed
    printed=$("${@:2}") || return
    [ "${printed//$'\n'/ }" = "$1" ] || { echo "expected '$1', got '$printed' from: ${*:2}" && return 1; }
}

# Runs a command on a host: on 1|2|client COMMAND...
on() {
    case $1 in
    1) "${@:2}" ;;
    2) nsenter --target "$(</tmp/host2)" --net --mount --uts "${@:2}" ;;
    client) nsenter --net=/run/netns/client "${@:2}" ;;
    esac
}

# Connects the network namespace of a process or of `ip netns` to the switch: plug HOST NAMESPACE ADDRESS
plug() {
    ip link add "port-$1" netns switch type veth peer name eth0 netns "$2"
    ip -n switch link set "port-$1" up master switch
    on "$1" sh -ec "ip link set lo up; ip link set eth0 up; ip address add $3/24 dev eth0; ip route add default via 10.77.0.254"
}

# Creates the hosts, their cluster and the network `app`.
form_cluster() {
    local join
    ip netns add switch
    ip netns add client
    ip -n switch link add switch up type bridge
    # Without the /run of host 1, it sees neither systemd nor Docker.
    unshare --net --mount --uts sh -ec '
        mount -t tmpfs tmpfs /run
        mount -t tmpfs tmpfs /var/lib
        [ ! -e /usr/bin/podman ] || mount --bind /dev/null /usr/bin/podman
        hostname host2
        echo $$ >/tmp/host2
        exec sleep infinity' &
    eventually test -s /tmp/host2
    plug 1 $$ $HOST1
    plug 2 "$(</tmp/host2)" $HOST2
    plug client client $CLIENT

    networkdb init >/dev/null
    join=$(networkdb invite)
    on 2 sh -c "$join" >/dev/null
    networkdb network create app >/dev/null
    eventually on 2 networkdb network inspect app
    prints 2 grep -c '"wireguard": "kernel"' <(networkdb node ls -o json)
    passed "two hosts with $(networkdb --version) and the kernel's WireGuard"
}

# Starts a server without an engine, in the service NAME-service. Its page is its name: serve HOST NAME SERVICE-PORT
serve() {
    mkdir "/tmp/$2"
    echo "$2" >"/tmp/$2/index.html"
    on "$1" networkdb service create --network app --publish "$3:80" "$2-service" >/dev/null
    on "$1" networkdb run --network app --name "$2" --service "$2-service" -- busybox httpd -f -h "/tmp/$2" &
}

# Runs a command in a new container without an engine: visit HOST COMMAND...
visit() {
    on "$1" networkdb run --network app --name "visitor$1" -- "${@:2}"
}

# Prints the VIP of a service: vip_of SERVICE
vip_of() {
    networkdb service ls | awk -v name="$1" '$1 == name { print $3 }' | grep .
}

# Checks that a container gets the page of a server by its name, by that of its service, and at the VIP: reaches SERVER RUNNER...
reaches() {
    local vip
    eventually vip_of "$1-service"
    vip=$(vip_of "$1-service")
    eventually prints "$1 $1 $1" "${@:2}" busybox timeout 20 busybox wget -qO- "http://$1" "http://$1-service" "http://$vip"
    passed "'${*:2}' reaches $1 by name, and its service by name and at $vip"
}

# Checks that the client and the hosts themselves get the page of a server at the port of its service: is_published SERVER PORT
is_published() {
    eventually prints "$1 $1" on client curl -fsS -m 20 "$HOST1:$2" "$HOST2:$2"
    eventually prints "$1" on 1 curl -fsS -m 20 "127.0.0.1:$2"
    eventually prints "$1" on 2 curl -fsS -m 20 "127.0.0.1:$2"
    passed "the service of $1 answers at port $2 of both hosts, from outside and on loopback"
}

# Succeeds if IPVS has counted a connection in the network's namespace on host 1.
ipvs_has_counted() {
    nsenter --net="$(echo /run/networkdb/netns/[0-9a-f]*-????????????)" cat /proc/net/ip_vs_stats |
        awk 'NR == 3 { count = $1 } END { exit count !~ /[1-9A-F]/ }'
}

has_used_ipvs() {
    eventually ipvs_has_counted
    passed 'IPVS balances the connections'
}

is_well() {
    eventually networkdb status --all
    passed "$(networkdb status --all)"
}

# Prints what explains a failure.
describe_cluster() {
    networkdb status --all || true
    networkdb service ls || true
    networkdb ps || true
    on 2 cat /var/lib/networkdb/agent.log | last_events || true
}

# Prints the end of a log, without the requests.
last_events() {
    sed /diagnostic::audit/d | tail -n 20
}
