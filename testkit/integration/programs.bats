# What programs expect of a network: multicast, broadcast, and access from the host. TESTKIT_ENCRYPTED encrypts the networks.

load helpers
load profiles
load engine
load field

PYTHON=(-v /usr:/usr:ro -v /lib:/lib:ro -v /lib64:/lib64:ro -v "$BATS_TEST_DIRNAME/groups.py:/groups.py:ro" box /usr/bin/python3 /groups.py)

setup_file() {
    export HOSTS
    routed_hosts 3
    for host in 1 2; do start_engine $host; done
    at 1 networkdb up ${TESTKIT_ENCRYPTED:+--encrypted} ${TESTKIT_FAST_PATH:+--fast-path}
    at 2 sh -c "$(at 1 networkdb token)"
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
