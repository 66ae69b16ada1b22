# A container with CAP_NET_ADMIN cannot take what another one has on a gateway bridge, whatever it changes and whenever it does.
# shellcheck disable=SC2016 # Inner shells expand the commands.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/engine
load ../lib/field

SERVER='echo $0 >/index.html; httpd -f -h /'

setup_file() {
    export HOSTS
    routed_hosts 1
    start_engine 1
    init_cluster at 1
    for name in app other; do
        at 1 networkdb network create $name
        eventually at 1 docker network inspect $name
    done
    at 1 docker run -d --name victim --network app -p 8088:80 box sh -c "$SERVER" victim
}

teardown() {
    [ -n "${BATS_TEST_COMPLETED:-}" ] || at 1 sh -c 'networkdb status; tail -n 5 /var/lib/networkdb/agent.log' || true
    at 1 docker rm -f thief own >/dev/null 2>&1 || true
}

teardown_file() {
    stop_engines 1
    testkit hosts down "$HOSTS"
}

# Prints the network namespace of a container of Docker: namespace_of NAME
namespace_of() {
    echo "/proc/$(at 1 docker inspect -f '{{.State.Pid}}' "$1")/ns/net"
}

# Runs a command line with the host's programs in a namespace. DEVICE has its way out: within NAMESPACE COMMAND
within() {
    at 1 nsenter --net="$1" sh -ec 'DEVICE=$(ip route show default | cut -d " " -f 5); '"$2"
}

# Prints the address that a namespace has on its gateway bridge: address_of NAMESPACE
address_of() {
    within "$1" 'ip -o -4 address show $DEVICE' | awk 'NR == 1 { print $4 }'
}

mac_of() {
    within "$1" 'ip -br link show $DEVICE' | awk '{ print $3 }'
}

# Prints the index of a namespace's interface on its gateway bridge, and that of its port: indices_of NAMESPACE
indices_of() {
    within "$1" 'ip -o link show $DEVICE' | sed -E 's/^([0-9]+): [^@]*@if([0-9]+).*/\1 \2/'
}

port_of() {
    at 1 ip -o link | sed -n "s/^$(indices_of "$1" | cut -d ' ' -f 2): \([^@]*\)@.*/\1/p"
}

# Succeeds if the port of a namespace has both filters: is_confined NAMESPACE
is_confined() {
    [ "$(at 1 tc filter show dev "$(port_of "$1")" ingress | grep -c bytecode)" = 2 ]
}

# Lets a thief announce the address of a victim, and succeeds if a port of the host still leads to that: keeps_port PORT VICTIM THIEF
keeps_port() {
    local address
    address=$(address_of "$2")
    gives victim at 1 curl -sS -m 3 "10.77.0.2:$1" || return
    within "$3" "python3 $BATS_TEST_DIRNAME/reachability/attempts.py" <<<"[[0, \"claim\", \"$(within "$3" 'echo $DEVICE')\", \"$(mac_of "$3")\", \"${address%/*}\"]]" || return
    gives victim at 1 curl -sS -m 3 "10.77.0.2:$1"
}

restart_after() {
    at 1 networkdb down
    "$@"
    at 1 networkdb up 3>&-
    eventually at 1 networkdb status
}

# Lets a thief take the address of a victim, with restarts of the agent: tries_to_take PORT VICTIM THIEF
tries_to_take() {
    local own
    eventually is_confined "$3"
    own=$(mac_of "$3")
    within "$3" "ip address add $(address_of "$2") dev \$DEVICE"
    keeps_port "$@"
    restart_after true
    keeps_port "$@"
    restart_after at 1 tc qdisc del dev "$(port_of "$3")" clsact
    eventually is_confined "$3"
    eventually keeps_port "$@"
    within "$3" "ping -c 1 -W 3 $OUTSIDE"
    within "$3" "ip link set \$DEVICE address $(mac_of "$2")"
    restart_after true
    keeps_port "$@"
    within "$3" "ip link set \$DEVICE address $own; ping -c 1 -W 3 $OUTSIDE"
}

# bats test_tags=push
@test "a container of Docker keeps its own addresses" {
    at 1 docker run -d --name thief --network other --cap-add NET_ADMIN box sh -c "$SERVER" thief
    tries_to_take 8088 "$(namespace_of victim)" "$(namespace_of thief)"
}

@test "a container on the agent's own gateway keeps its own addresses" {
    at 1 docker run -d --name own --network none box sh -c "$SERVER" victim
    at 1 docker run -d --name thief --network none box sh -c "$SERVER" thief
    victim=$(namespace_of own) thief=$(namespace_of thief)
    at 1 networkdb attach --network app --name own --netns "$victim" --publish 8089:80
    at 1 networkdb attach --network other --name thief --netns "$thief"
    eventually gives victim at 1 curl -sS -m 3 10.77.0.2:8089
    tries_to_take 8089 "$victim" "$thief"
    at 1 sh -c 'networkdb detach --network app own; networkdb detach --network other thief'
}

@test "a container that is faster than the agent gains nothing" {
    address=$(address_of "$(namespace_of victim)")
    kill -STOP "$(agent_of 1)"
    # So do the containers of swarm's own networks.
    at 1 docker run -d --name thief --network docker_gwbridge --cap-add NET_ADMIN box sh -c "busybox ip address add $address dev eth0; $SERVER" thief
    eventually within "$(namespace_of thief)" "ip address | grep -F $address"
    kill -CONT "$(agent_of 1)"
    eventually keeps_port 8088 "$(namespace_of victim)" "$(namespace_of thief)"
    within "$(namespace_of thief)" "ping -c 1 -W 3 $OUTSIDE"
}

@test "links with the indices of another container do not hide a port" {
    at 1 docker run -d --name thief --network other --cap-add NET_ADMIN box sleep 1000
    thief=$(namespace_of thief)
    eventually is_confined "$thief"
    read -r inner port < <(indices_of "$(namespace_of victim)")
    within "$thief" "ip link add first index $inner type veth peer name second index $port"
    restart_after at 1 tc qdisc del dev "$(port_of "$thief")" clsact
    eventually is_confined "$thief"
}
