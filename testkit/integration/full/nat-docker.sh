#!/bin/sh
# The journey of a user with Docker and the kernel's WireGuard, on a server and in two homes. The router of host 3 chooses random ports,
# so the server relays. It runs in a virtual machine that has only BusyBox, and /root.tar with Docker and iptables.
set -eu
BYTES=1000000
SERVE="mkdir /www; head -c $BYTES /dev/zero >/www/large; exec httpd -f -h /www"

eventually() {
    end=$(($(date +%s) + 300))
    while [ "$(date +%s)" -lt $end ]; do
        "$@" >/dev/null 2>&1 && return
        sleep 1
    done
    echo "still failing: $*"
    "$@" || { tail -n 10 /tmp/*/*.log /tmp/*/lib/networkdb/agent.log; exit 1; }
}

# Runs a command on a host: on HOST COMMAND...
on() {
    pid=$(cat "/tmp/$1/pid")
    shift
    nsenter -t "$pid" -n -m -u "$@"
}

# Gives a host its own /run, /var/lib and name, and starts Docker: boot HOST
boot() {
    mkdir -p "/tmp/$1/lib"
    # shellcheck disable=SC2016 # The shell of the host expands it.
    nsenter "--net=/run/netns/host$1" unshare -m -u sh -ec '
        mount -t tmpfs tmpfs /run
        mount --bind "/tmp/$0/lib" /var/lib
        hostname "host$0"
        echo $$ >"/tmp/$0/pid"
        exec sleep 100000' "$1" &
    eventually test -s "/tmp/$1/pid"
    # Docker would wait only some seconds for a containerd of its own.
    on "$1" containerd >"/tmp/$1/containerd.log" 2>&1 &
    eventually grep 'successfully booted' "/tmp/$1/containerd.log"
    on "$1" env DOCKER_RAMDISK=1 dockerd --storage-driver vfs --containerd /run/containerd/containerd.sock >"/tmp/$1/docker.log" 2>&1 &
}

# Starts a container that serves the large file. The agent waits a minute for that, which an emulated host can exceed: starts HOST NAME FLAG VALUE
starts() {
    on "$1" docker rm -f "$2"
    on "$1" docker run -d --name "$2" --network app "$3" "$4" --stop-signal KILL box sh -c "$SERVE"
}

# Succeeds if a command prints the large file: fetches COMMAND...
fetches() {
    [ "$("$@" | wc -c)" = $BYTES ]
}

# Waits until the container of a host gets the large file from a name: gets HOST NAME
gets() {
    eventually fetches on "$1" docker exec "docker$1" timeout 60 wget -qO- "http://$2/large"
}

# Succeeds if `node ls` on a host shows a path to another one: has_path FROM TO PATH
has_path() {
    on "$1" networkdb node ls | grep "^host$2 .*  $3  "
}

check_traffic() {
    for pair in 12 23 31; do
        gets "${pair%?}" "docker${pair#?}"
    done
    eventually has_path 2 1 direct
    eventually has_path 2 3 'via host1'
    eventually on 2 networkdb status --all
    echo "all hosts are well after $(cut -d . -f 1 /proc/uptime) s"
}

modprobe wireguard
mkdir -p /var/lib /image/bin
ln -s /run /var/run
tar -C / -xf /root.tar
rm /root.tar
cp /bin/busybox /image/bin
chroot /image /bin/busybox --install -s /bin
echo 'nameserver 127.0.0.1' >/etc/resolv.conf
echo "$(uname -sr), $(docker --version)"

ip link add switch up type bridge
ip address add 10.77.0.254/24 dev switch
echo 1 >/proc/sys/net/ipv4/ip_forward
nft 'add table ip router
    add chain ip router leaving { type nat hook postrouting priority 100; }
    add rule ip router leaving ip saddr 192.168.2.2 snat to 10.99.0.2
    add rule ip router leaving ip saddr 192.168.3.2 snat to 10.99.0.3 fully-random
    add chain ip router through { type filter hook forward priority 0; }
    add rule ip router through ip daddr 192.168.0.0/16 ct state new drop'
for host in 1 2 3; do
    ip netns add host$host
    ip link add p$host up type veth peer name eth0 netns host$host
    case $host in
        1) ip link set p1 master switch && own=10.77.0.1 router=10.77.0.254 ;;
        *) ip address add 192.168.$host.1/24 dev p$host && own=192.168.$host.2 router=192.168.$host.1 ;;
    esac
    ip netns exec host$host sh -ec "ip link set lo up; ip link set eth0 up; ip address add $own/24 dev eth0; ip route add default via $router"
    boot $host
done
for host in 1 2 3; do
    eventually on $host docker version
    tar -C /image -c . | on $host docker import - box
done

# An emulated host can take longer than `init` waits.
eventually on 1 networkdb init
for host in 2 3; do
    join=$(on 1 networkdb invite)
    eventually on $host sh -c "$join | grep 'They reach it through WireGuard'"
done
eventually on 2 networkdb network create app
for host in 1 2 3; do
    eventually on $host docker network inspect app
    eventually starts $host docker$host --publish 8080:80
done
check_traffic
[ "$(on 2 networkdb node ls -o json | grep -c '"wireguard": "kernel"')" = 3 ]
eventually fetches timeout 60 wget -qO- http://192.168.2.2:8080/large

# A container at home serves the other home, and the Internet through the server.
on 3 networkdb service create --network app --publish 8081:80 web
eventually starts 3 replica --label networkdb.service=web
gets 2 web
eventually fetches timeout 60 wget -qO- http://10.77.0.1:8081/large
eventually on 2 sh -c 'networkdb ps | grep replica'
eventually on 2 sh -c "networkdb check docker2 docker3:80 | grep 'encrypted, via host1'"
on 3 networkdb key rotate

# The kernel relays without agents.
for host in 1 2 3; do on $host networkdb down; done
gets 2 docker3
for host in 1 2 3; do eventually on $host networkdb up; done
check_traffic

on 3 docker rm -f replica
on 3 networkdb service rm --network app web
for host in 3 2 1; do
    on $host docker rm -f docker$host
    on $host networkdb leave
    on $host sh -c 'nft list ruleset; docker network ls; ls /var/lib' >/tmp/left
    ! grep networkdb /tmp/left || exit 1
done
echo 'all passed'
