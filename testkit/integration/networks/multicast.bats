# What programs expect of a network: multicast, broadcast, and access from the host.

# bats file_tags=nightly, also:newer-dockers, also:plain-engines

load ../lib/helpers
load ../lib/profiles
load ../lib/engine
load ../lib/field
load ../lib/remedies

PYTHON=(-v /usr:/usr:ro -v /lib:/lib:ro -v /lib64:/lib64:ro -v "$BATS_TEST_DIRNAME/groups.py:/groups.py:ro" box /usr/bin/python3 /groups.py)

setup_file() {
    export HOSTS
    routed_hosts 3
    for host in 1 2; do start_engine $host; done
    form_cluster at 1 2
    at 1 networkdb network create app --subnet 10.50.0.0/24 --subnet fd50::/64
    at 1 networkdb network create aaa --subnet 10.51.0.0/24
    for host in 1 2; do eventually at $host docker network inspect app aaa; done
}

teardown() {
    for host in 1 2; do
        [ -n "${BATS_TEST_COMPLETED:-}" ] || at $host sh -c 'networkdb status; grep -v audit /var/lib/networkdb/agent.log | tail -n 5' || true
        at $host sh -c 'docker ps -aq | xargs -r docker rm -f' >/dev/null
    done
}

teardown_file() {
    stop_engines 1 2
    testkit hosts down "$HOSTS"
}

# Succeeds if exactly some containers answer the container `box-a`: answer NAMES ADDRESS
answer() {
    gives "$1" at 1 docker exec box-a /usr/bin/python3 /groups.py ask "$2"
}

# Prints the addresses that the name server of the exposed network has for a name: lookup NAME
lookup() {
    at 1 busybox nslookup -type=a "$1" 10.50.0.1 | awk '/^Address: / { print $2 }'
}

@test "multicast and broadcast reach the same host, and with the option all hosts" {
    for place in 1:a 1:b 2:c; do
        at "${place%:*}" docker run -d --name "box-${place#*:}" --network app "${PYTHON[@]}" answer "${place#*:}"
    done
    addresses=(239.1.2.3 255.255.255.255 10.50.0.255 ff05::123)
    for address in "${addresses[@]}"; do eventually answer 'a b' "$address"; done
    at 2 networkdb network update app --multicast
    for address in "${addresses[@]}"; do eventually answer 'a b c' "$address"; done
    at 1 docker network connect aaa box-a
    at 1 networkdb down
    answer 'a b c' 239.1.2.3
    at 1 networkdb up 3>&-
    answer 'a b c' 239.1.2.3
    at 1 networkdb export | grep '"multicast": true'
    at 1 networkdb network update app --multicast=false
    # The first network by name gets them now.
    eventually answer a 255.255.255.255
    eventually answer 'a b' 10.50.0.255
    at 1 docker network connect bridge box-b
    eventually prints_no 224.0.0.0 at 1 docker exec box-b busybox ip route
    eventually at 1 networkdb status --all
}

@test "a program that joins its group on the interface to the outside is a finding" {
    at 1 networkdb network update app --multicast
    at 1 docker run -d --name box-a --network app "${PYTHON[@]}" answer a
    at 1 docker run -d --name stray --network app "${PYTHON[@]}" answer near
    gateway=$(at 1 docker exec stray busybox ip route get 192.0.2.1 | sed -n 's/.* src \([0-9.]*\).*/\1/p')
    at 1 docker exec -d stray /usr/bin/python3 -c "import socket, time
it = socket.socket(type=socket.SOCK_DGRAM)
it.setsockopt(0, socket.IP_ADD_MEMBERSHIP, socket.inet_aton('228.8.8.8') + socket.inet_aton('$gateway'))
time.sleep(1000)"
    patiently has_finding 'group-on-gateway: stray; 228.8.8.8' at 1
    prints_no box-a at 1 sh -c 'networkdb status; true'
    at 1 docker rm -f stray
    eventually at 1 networkdb status
}

@test "an exposed host gets the answers to its search, and checks its connections" {
    at 1 networkdb network update app --multicast
    for place in 1:a 2:c; do
        at "${place%:*}" docker run -d --name "box-${place#*:}" --network app "${PYTHON[@]}" answer "${place#*:}"
    done
    at 2 docker run -d --name web1 --network app --label networkdb.service=web box httpd -f
    fails_with 'networkdb expose' at 1 networkdb check host1 web:80
    own=$(at 1 networkdb expose app -o json | grep -o '10\.50\.0\.[0-9]*/' | tr -d /)
    for address in 239.1.2.3 10.50.0.255; do
        eventually gives 'a c' at 1 python3 "$BATS_TEST_DIRNAME/groups.py" ask $address "$own"
    done
    for target in web:80 web1.app.internal:80 box-a:5000/udp; do
        eventually at 2 networkdb check host1 $target
    done
    fails_with 'does not listen on 81/tcp' at 1 networkdb check host1 web1:81
    fails_with 'accepts no connections' at 1 networkdb check web1 "$own:22"
    at 1 networkdb unexpose app
    at 2 docker rm -f web1
    eventually prints_no '^web' at 1 networkdb service ls
}

@test "containers of Docker reach the outside over IPv6 if their host does" {
    at 2 docker run -d --name early --network app box sleep 1000
    on_switch 'sysctl -qw net.ipv6.conf.all.forwarding=1'
    in_network 2 'ip -6 route add default via fd77::1'
    eventually has_note 'gateway-without-ipv6: docker_gwbridge' at 2
    at 2 sh -c 'docker rm -f early; docker network rm docker_gwbridge'
    eventually at 2 docker run --rm --network app box ping -c 1 -W 3 "$OUTSIDE_V6"
    at 2 docker run --rm --network app box ping -c 1 -W 3 "$OUTSIDE"
    is_good_without gateway-without-ipv6 at 2
}

@test "the programs of a host reach an exposed network, and nobody else does" {
    at 2 docker run -d --name web1 --network app --ip 10.50.0.80 --label networkdb.service=web box sh -c 'echo web >index.html; httpd -f'
    at 1 networkdb expose app | tee "$BATS_TEST_TMPDIR/printed"
    grep -F 'server=/app.internal/10.50.0.1' "$BATS_TEST_TMPDIR/printed"
    own=$(at 1 networkdb expose app -o json | grep -o '10\.50\.0\.[0-9]*/' | tr -d /)
    eventually gives '10.50.0.*' lookup web.app.internal
    vip=$(lookup web.app.internal)
    for address in 10.50.0.80 '[fd50::50]' "$vip"; do eventually gives web at 1 curl -sS -m 5 "http://$address"; done
    fails_with NXDOMAIN at 1 busybox nslookup -type=a example.com 10.50.0.1
    gives web at 2 docker exec web1 wget -qO- http://web1.app.internal
    eventually at 1 networkdb status --all

    in_network 1 'exec busybox httpd -f -p 8099' >/dev/null 2>&1 3>&- &
    in_network 3 'ip route add 10.50.0.0/24 via 10.77.0.2'
    at 1 sh -c 'nft delete table inet networkdb-exposed; iptables -P FORWARD ACCEPT; iptables -t nat -A POSTROUTING -o ndb-app -j MASQUERADE'
    eventually at 1 nft list table inet networkdb-exposed
    at 1 networkdb down
    gives web at 1 curl -sS -m 5 "http://$(lookup web1.app.internal)"
    at 2 docker exec web1 nc -w 5 10.77.0.2 8099 -e /bin/hostname
    fails_with 'timed out' at 2 docker exec web1 nc -w 1 "$own" 8099
    fails_with 'timed out' at 1 docker run --rm box nc -w 1 10.50.0.80 80
    fails_with 'timed out' in_network 3 'busybox nc -w 1 10.50.0.80 80'

    # As after a reboot.
    at 1 ip link del ndb-app
    at 1 networkdb up 3>&-
    eventually gives web at 1 curl -sS -m 5 "http://$vip"
    at 1 ip address show ndb-app | grep -F "$own/"
    gives 10.50.0.80 lookup web1.app.internal
    at 1 networkdb unexpose app
    at 1 networkdb unexpose app
    eventually prints_no ndb- at 1 sh -c 'ip link; nft list tables; nft list table inet networkdb-exposed 2>/dev/null; true'

    at 1 ip route add 10.51.0.128/25 via 10.77.0.1
    fails_with 'route to 10.51.0.128/25' at 1 networkdb expose aaa
    fails_with 'not defined' at 1 networkdb unexpose none
}
