# The filters of containers and ports follow changes, and let the operator's routes and other users of VXLAN work.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/engine
load ../lib/field
load mixed-hosts

# Succeeds if the port of a container on Docker's gateway bridge has the filter of destinations: is_confined CONTAINER
is_confined() {
    local index port
    for index in $(at 1 docker exec "$1" sh -c 'cat /sys/class/net/eth*/iflink'); do
        port=$(at 1 ip -o link show master docker_gwbridge | sed -n "s/^$index: \([^@]*\)@.*/\1/p")
        [ -z "$port" ] || break
    done
    at 1 tc filter show dev "$port" ingress | grep -q 28261
}

@test "a container gets its filters whenever Docker connects it to the gateway bridge" {
    at 1 networkdb network create dual --subnet 10.51.0.0/24 --subnet fd51::/64
    eventually at 1 docker run --rm --network dual box sleep 0
    at 1 docker run -d --name again --network dual box sleep 600
    for _ in 1 2 3 4; do
        at 1 docker restart -t 0 again
        eventually is_confined again
    done
    at 1 docker run -d --name later box sleep 600
    at 1 docker network connect dual later
    at 1 docker network disconnect bridge later
    eventually is_confined later
}

@test "the operator can route other subnets through a container" {
    at 1 docker run -d --name router --cap-add NET_ADMIN --network app box sh -c 'busybox ip address add 10.8.0.1/32 dev lo; echo routed >index.html; httpd -f'
    read -r address _ < <(at 1 docker exec router busybox ip -o -4 address show eth1 | awk '{ print $4 }' | tr / ' ')
    at 1 sh -ec "iptables -I DOCKER-USER -o docker_gwbridge -j ACCEPT; ip route add 10.8.0.0/24 via $address"
    in_network 3 "ip route add 10.8.0.0/24 via 10.77.0.2; ip route add $address via 10.77.0.2"
    eventually gives routed on 3 curl -sS -m 2 10.8.0.1
    fails_with 'timed out' on 3 curl -sS -m 1 "$address"
    at 1 iptables -D DOCKER-USER -o docker_gwbridge -j ACCEPT
}

@test "a port on a subnet follows the addresses of the loopback device" {
    at 1 docker run -d --name anycast --network app --label networkdb.service=anycast --label networkdb.publish=10.88.0.0/16:8088:80 box \
        sh -c 'echo anycast >index.html; httpd -f'
    eventually at 1 sh -c 'nft list table inet networkdb-ingress | grep 8088'
    at 1 ip address add 10.88.0.1/32 dev lo
    in_network 3 'ip route add 10.88.0.1 via 10.77.0.2'
    eventually at 1 nft get element inet networkdb-ingress virtual4 '{ 10.88.0.1 }'
    eventually gives anycast on 3 curl -sS -m 2 10.88.0.1:8088
    at 1 ip address del 10.88.0.1/32 dev lo
    eventually prints_no 10.88 at 1 nft list set inet networkdb-ingress virtual4
}

@test "swarm's own overlay and other users of VXLAN keep working, and cannot take the addresses of our containers" {
    at 1 docker swarm init --advertise-addr 10.77.0.2
    at 2 docker swarm join --token "$(at 1 docker swarm join-token -q worker)" 10.77.0.2
    at 1 docker network create -d overlay --attachable theirs
    at 2 docker run -d --name shop --network theirs box sh -c 'echo shop >index.html; httpd -f'
    at 1 docker run -d --name ours --network app box httpd -f
    at 1 docker run -d --name stranger --network theirs box sleep 600
    eventually gives shop at 1 docker exec stranger wget -qO- http://shop
    at 1 docker exec stranger ping -c 1 "$OUTSIDE"

    for host in 1 3; do
        in_network $host "ip link add other type vxlan id 77 dstport 4789 remote 10.77.0.$((5 - host)); ip address add 10.9.9.$host/24 dev other; ip link set other up"
    done
    in_network 1 'setpriv --reuid 65534 curl -sS -m 5 -v 10.9.9.3:1 2>&1 | grep refused'

    read -r address _ < <(at 1 docker exec ours busybox ip -o -4 address show eth1 | awk '{ print $4 }' | tr / ' ')
    # shellcheck disable=SC2016 # The inner shell expands it.
    eventually at 1 sh -c '[ "$(for port in $(ls /sys/class/net/docker_gwbridge/brif); do tc filter show dev $port ingress; done | grep -c "28260.*handle")" = 3 ]'
    at 1 ping -c 1 "$address"
    before=$(at 1 ip neigh show "$address" | cut -d ' ' -f 5)
    mac=$(at 1 docker exec stranger cat /sys/class/net/eth1/address)
    at 1 nsenter --net -t "$(at 1 docker inspect -f '{{.State.Pid}}' stranger)" python3 "$BATS_TEST_DIRNAME/reachability/attempts.py" <<<"[[0, \"claim\", \"eth1\", \"$mac\", \"$address\"]]"
    gives "* $before *" at 1 ip neigh show "$address"
    for host in 2 1; do at $host docker swarm leave --force; done
}
