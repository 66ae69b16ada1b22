# shellcheck shell=sh
# Starts three hosts in a virtual machine that has only BusyBox. The first two run agents with the load balancer in $1, and FLAG. With
# KEY, they have the gossip key in that file.
balancer=$1

on() {
    host=$1
    shift
    ip netns exec "h$host" "$@"
}

call() {
    host=$1
    shift
    nsenter --net="/run/netns/h$host" /networkdb "$@" --agent 127.0.0.1:2000
}

eventually() {
    end=$(($(date +%s) + 120))
    while [ "$(date +%s)" -lt $end ]; do
        "$@" >/dev/null 2>&1 && return
        sleep 0.5
    done
    echo "still failing: $*"
    "$@" || { tail -n 20 /tmp/*.log; exit 1; }
}

start_agent() {
    gossip=${KEY:+--key-file=$KEY}
    nsenter --net="/run/netns/h$1" /networkdb agent --node-id "n$1" "${gossip:---insecure-gossip}" --preset wan --network-diagnostic-port 2000 \
        --diagnostic-changes root \
        --data-path on --load-balancer "$balancer" --state-dir "/tmp/state$1" --data-path-dir "/tmp/netns$1" \
        --advertise-addr "10.77.0.$1" --join 10.77.0.1 ${FLAG:+"$FLAG"} >>"/tmp/agent$1.log" 2>&1 &
    echo $! >"/tmp/pid$1"
    eventually call "$1" network ls
}

echo "Linux $(uname -r), $(nft --version)"
ip link add switch up type bridge
for host in 1 2 3; do
    ip netns add h$host
    ip link add p$host master switch up type veth peer name eth0 netns h$host
    on $host sh -c "ip link set lo up; ip link set eth0 up; ip address add 10.77.0.$host/24 dev eth0; ip address add fd77::$host/64 dev eth0 nodad"
done
start_agent 1
start_agent 2
