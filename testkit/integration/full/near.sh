#!/bin/sh
# A service with the scheduler `near`, in a virtual machine. Hosts 1 and 2 share a site, and host 3 is 100 ms away: near.sh ipvs|nftables
set -eu
# shellcheck source=machine.sh
. /machine.sh

# Attaches a server that answers each line with its name: replica HOST NAME
replica() {
    ip netns add "$2"
    eventually call "$1" attach --network app --service web --netns "/run/netns/$2"
    serve "$2"
}

serve() {
    ip netns exec "$1" nc -ll -p 80 -e sh -c "while read -r _; do echo $1; done" &
}

# Succeeds if one container answers six connections: gets NAME COMMAND...
gets() {
    name=$1
    shift
    found=$(for _ in 1 2 3 4 5 6; do echo | "$@" || echo failed; done | sort -u | xargs)
    echo "$*: $found"
    [ "$found" = "$name" ]
}

# Succeeds if host 1 uses only one container, for the VIP and for the port: uses NAME
uses() {
    [ "$(call 1 service inspect web | awk '/used by this host/ { print $2 }')" = "$1" ] &&
        gets "$1" ip netns exec client timeout 10 nc "$vip" 80 && gets "$1" timeout 10 nc 10.77.0.1 8080
}

ip address add 10.77.0.254/24 dev switch
tc qdisc add dev p3 root netem delay 100ms
start_agent 3
eventually call 1 network create app --subnet 10.50.0.0/24
vip=$(call 1 service create --network app --publish 8080:80 --scheduler near web)
ip netns add client
eventually call 1 attach --network app --netns /run/netns/client
replica 3 far
eventually uses far
[ "$balancer" != ipvs ] || nsenter --net="$(echo /tmp/netns1/*-????????????)" ipvsadm -Ln | grep Masq

echo "a nearer container takes the new connections, and an open one stays"
mkfifo /tmp/lines
ip netns exec client nc "$vip" 80 <>/tmp/lines >>/tmp/held &
echo >/tmp/lines
eventually grep far /tmp/held
replica 2 near
eventually uses near
replica 1 own
eventually uses own
: >/tmp/held
echo >/tmp/lines
eventually grep far /tmp/held
call 1 detach --network app own
eventually uses near

echo "requests leave the site while its host or its server is dead, and return"
ip link set p2 nomaster
eventually uses far
ip link set p2 master switch
eventually uses near
ip netns pids near | xargs kill
eventually uses far
serve near
eventually uses near

echo "the choice outlives the agent"
kill -KILL "$(cat /tmp/pid1)"
gets near timeout 10 nc 10.77.0.1 8080
start_agent 1
eventually uses near
echo "all passed with $balancer"
