# Networks on hosts whose routes, MTUs and ports differ. Each remedy of `networkdb status` is run.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/remedies
load ../lib/engine

setup() {
    export HOSTS
    testkit hosts up "$HOSTS" --hosts 3 >/dev/null
}

teardown() {
    [ -z "${ENGINES:-}" ] || stop_engines 1 2
    remove_containers
    testkit hosts down "$HOSTS"
}

# Makes a cluster of host 1 and others: cluster on|at HOST...
cluster() {
    local host
    [ -n "$("$1" 1 ls /var/lib/networkdb)" ] || init_cluster "$1" 1 >/dev/null
    for host in "${@:2}"; do
        "$1" "$host" sh -c "$("$1" 1 networkdb invite)" >/dev/null
    done
}

# Creates a container, and prints its address: attach HOST NETWORK NAME
attach() {
    ip netns add "$HOSTS-$3"
    on "$1" networkdb attach --network "$2" --name "$3" --netns "/run/netns/$HOSTS-$3"
}

# Sets the MTU of a host and of its port on the switch: set_mtu HOST BYTES
set_mtu() {
    on "$1" ip link set eth0 mtu "$2"
    ip -n "tk-$HOSTS-sw" link set "p$1" mtu "$2"
}

# Succeeds if an interface of a container has an MTU: has_mtu NAME INTERFACE BYTES
has_mtu() {
    inside "$1" ip link show "$2" | grep " mtu $3 "
}

# Succeeds if a container reaches an address with packets that are larger than any MTU: passes NAME ADDRESS
passes() {
    inside "$1" ping -c 1 -W 1 -s 20000 "$2"
}

# Prints the subnet of a network: subnet NAME
subnet() {
    on 1 networkdb network ls | awk -v name="$1" '$2 == name { print $4 }'
}

@test "default subnets avoid the routes of all hosts, in any table" {
    on 2 ip route add 10.237.200.0/24 dev eth0
    on 3 ip route add 10.237.208.0/20 dev eth0 table 52
    cluster on 2 3
    on 1 networkdb network create app
    [ "$(subnet app)" = 10.237.224.0/20 ]
    on 1 networkdb status
}

@test "containers start beside wide routes of a VPN" {
    for route in 0.0.0.0/1 128.0.0.0/1 10.0.0.0/8 172.16.0.0/12; do
        on 2 ip route add $route dev eth0
    done
    cluster on 2
    on 1 networkdb network create app
    [[ $(subnet app) == 100.* ]]
    one=$(attach 1 app one)
    attach 2 app two
    eventually reaches two "$one"
    inside two ip -4 address show eth1 | grep 'inet 100\.96\.'
    eventually on 2 networkdb status
}

@test "a subnet that hides a route is named, and the remedy frees the route" {
    cluster on 2
    lan=$(on 1 ip -4 route show proto kernel dev eth0 | cut -d ' ' -f 1)
    run -0 --separate-stderr on 1 networkdb network create lan --subnet "$lan"
    # shellcheck disable=SC2154
    [[ $stderr == *"warning: network lan has the subnet $lan"* ]]
    eventually has_finding "network-hides-routes: lan; $lan; $lan" on 2
    on 1 networkdb network update lan --label networkdb.hides-routes=yes
    eventually on 2 networkdb status

    on 1 networkdb network create app --label team=shop
    on 2 ip address add 10.237.200.5/24 dev eth0
    await_remedy 'network-hides-routes apply' on 1
    second=$REMEDY
    await_remedy 'network-hides-routes' on 1 'to 10.237.200.0/24'
    on 1 sh -ec "cd $BATS_TEST_TMPDIR; $REMEDY; sed -i 's#10.237.[0-9.]*/#10.238.0.0/#' networks.yaml; $second"
    on 1 networkdb network inspect app | grep shop
    attach 2 app two
    reaches two 10.237.200.5
    eventually on 1 networkdb status

    on 2 ip address add 172.16.3.1/24 dev eth0
    await_remedy 'bridge-hides-route' on 2 'to 172.16.3.0/24'
    on 2 networkdb detach --network app two
    on 2 sh -c "$REMEDY"
    attach 2 app again
    reaches again 172.16.3.1
    eventually on 2 networkdb status
}

@test "the default MTU fits the smallest host, and an update fits one that joins later" {
    set_mtu 1 9000
    set_mtu 3 1400
    cluster on 2
    on 1 networkdb network create app
    one=$(attach 1 app one)
    attach 2 app two
    has_mtu one eth0 1390
    has_mtu one eth1 1500
    eventually passes two "$one"
    eventually on 1 networkdb status

    cluster on 3
    three=$(attach 3 app three)
    has_mtu three eth1 1400
    eventually reaches one "$three"
    await_remedy 'mtu-too-large' on 1 1278
    [ "$REMEDY" = 'networkdb network update app --mtu 1278' ]
    on 1 sh -c "$REMEDY"
    eventually has_mtu one eth0 1278
    eventually has_mtu two eth1 1278
    eventually passes one "$three"
    eventually passes three "$one"
    for host in 1 2 3; do
        eventually on $host networkdb status
    done

    set_mtu 2 9000
    set_mtu 3 9000
    eventually sh -c "testkit hosts exec $HOSTS 1 -- sh -c 'networkdb network update app --mtu 0; networkdb network inspect app' | grep 'MTU: *8878'"
    eventually has_mtu three eth0 8878
    eventually has_mtu three eth1 1500
    eventually inside one ping -c 1 -W 1 -M 'do' -s 8850 "$three"
    eventually on 3 networkdb status
}

@test "the MTU of the route to a member counts, and that of a path that only probes find" {
    on 2 ip route add "$(on 1 getent ahostsv4 host1 | awk '{ print $1; exit }')" dev eth0 mtu 1480
    cluster on 2
    eventually sh -c "testkit hosts exec $HOSTS 1 -- curl -s --unix-socket $AGENT_SOCKET localhost/v1/hosts | grep '\"mtu\": *1430'"
    on 1 networkdb network create app
    one=$(attach 1 app one)
    attach 2 app two
    has_mtu one eth0 1358
    ip -n "tk-$HOSTS-sw" link set p2 mtu 1400
    await_remedy 'large-packets-lost' on 1
    on 1 sh -c "$REMEDY"
    eventually passes two "$one"
    eventually on 1 networkdb status
}

@test "the agent raises its limit on open files to that of its unit, or to the hard limit" {
    cluster on
    hard=$(ulimit -Hn)
    for limits in "1024:4096 4096" "1024:$hard $((hard < 65536 ? hard : 65536))" "$hard:$hard $hard"; do
        on 1 networkdb down
        on 1 prlimit --nofile="${limits% *}" networkdb up 3>&-
        agent=$(on 1 ss -Hlnpt 'sport = :7947' | sed 's/.*pid=\([0-9]*\).*/\1/' | sort -u)
        (($(prlimit --pid "$agent" --nofile --noheadings --output SOFT) == ${limits#* }))
    done
}

@test "a host that cannot read its routes says so, and reads them when it can" {
    cluster on 2
    agent=$(on 2 ss -Hlnpt 'sport = :7947' | sed 's/.*pid=\([0-9]*\).*/\1/' | sort -u)
    files=$(prlimit --pid "$agent" --nofile --noheadings --output SOFT)
    prlimit --pid "$agent" --nofile=3:
    set_mtu 2 1400
    said() { on 2 grep 'not well.*cannot read its own addresses and routes' /var/lib/networkdb/agent.log; }
    eventually --within 60 said
    prlimit --pid "$agent" --nofile=$((files)):
    eventually sh -c "testkit hosts exec $HOSTS 1 -- curl -s --unix-socket $AGENT_SOCKET localhost/v1/hosts | grep '\"mtu\": *1350'"
    eventually on 2 networkdb status
}

@test "running containers of Docker follow the MTU" {
    ENGINES=1
    set_mtu 2 1400
    start_engine 1
    start_engine 2
    cluster at
    at 1 docker network create -d networkdb --ipam-driver networkdb app
    at 1 docker run -d --name one --network app --stop-signal KILL box sleep 1000
    cluster at 2
    eventually at 2 docker network inspect app
    [ "$(at 2 docker run --rm --network app box cat /sys/class/net/eth{0,1}/mtu | xargs)" = '1290 1400' ]
    await_remedy 'mtu-too-large' at 1 1278
    at 1 sh -c "$REMEDY"
    mtus_are() {
        [ "$(at 1 docker exec one cat /sys/class/net/eth{0,1}/mtu | xargs)" = "$1" ]
    }
    eventually mtus_are '1278 1278'
    eventually at 2 docker run --rm --network app box ping -c 1 -W 2 -s 20000 one
    eventually at 1 networkdb status
    eventually at 2 networkdb status
    set_mtu 2 1500
    eventually sh -c "nsenter -t $(cat "$BATS_FILE_TMPDIR/engine1/pid") --all sh -c 'networkdb network update app --mtu 0; networkdb network inspect app' | grep 'MTU: *1390'"
    eventually mtus_are '1390 1500'
}

@test "a host with another VXLAN port is named, and the remedy connects it" {
    plain cluster on 2 3
    on 1 networkdb network create app
    on 3 networkdb up --data-path-port 8472
    one=$(attach 1 app one)
    attach 3 app three
    await_remedy 'tunnel-port-differs' on 1 '8472; 4789'
    gets_no_reply three "$one"
    on 3 sh -c "$REMEDY"
    eventually reaches three "$one"
    eventually on 1 networkdb status
}

@test "wrong checksums of a network card are reported, and the remedy ends them" {
    plain cluster on 2
    on 1 networkdb network create app
    attach 1 app one
    two=$(attach 2 app two)
    serve two
    eventually receives two "$two/80" inside one
    # The relay of this fault passes frames on as they are, like a card that does not compute the checksums.
    testkit hosts fault add "$HOSTS" delay=1ms hosts=1
    # Such cards break only packets in VXLAN. So gossip goes without checksums, or host 1 would soon be down.
    on 1 nft 'add table ip card; add chain ip card out { type filter hook output priority filter; }
        add rule ip card out udp sport 7947 udp checksum set 0'
    on 1 ethtool -K eth0 tx on
    inside one bash -c "for _ in \$(seq 100); do echo >/dev/udp/$two/9; sleep 0.3; done" >/dev/null 2>&1 3>&- &
    await_remedy 'checksums-wrong' on 2
    on 1 sh -c "$REMEDY"
    eventually receives two "$two/80" inside one
    # The finding looks back for half a minute.
    eventually --within 60 on 2 networkdb status
}

@test "create says what it does not apply" {
    cluster on
    id=$(on 1 networkdb network create app --label a=1)
    [ "$(on 1 networkdb network create app --label a=1 --mtu 1390)" = "$id" ]
    fails_with 'run: networkdb network update app --mtu 1300' on 1 networkdb network create app --mtu 1300
    fails_with 'exists with other settings' on 1 networkdb network create app --label a=2
    fails_with 'MTU 5 is not between' on 1 networkdb network create app --mtu 5
    fails_with 'has the driver overlay' on 1 curl -s --unix-socket "$AGENT_SOCKET" --fail-with-body -H Content-Type:application/json -d '{"name": "b", "driver": ""}' localhost/v1/definitions/check-network
    fails_with 'is not internal' on 1 networkdb network create app --internal
    on 1 networkdb network update app --mtu 1300
    [ "$(on 1 networkdb network create app --label a=1 --mtu 1300)" = "$id" ]
    run -0 on 1 networkdb network update app --mtu 9000
    [[ $output == *'warning: network app has the MTU 9000, but host'* ]]
    fails_with 'MTU 5 is not between' on 1 networkdb network update app --mtu 5
    fails_with 'is reserved' on 1 networkdb network create networkdb-gateway
    fails_with 'is reserved' on 1 networkdb network create networkdb-gateway -d bridge --internal
    fails_with 'as in 10.6.0.0/24' on 1 networkdb network create b --subnet 10.6.0.0
    fails_with 'as in 10.6.0.0/16' on 1 networkdb network create b --subnet 10.6.0.0/255.255.0.0
}

@test "a network that a full disk does not store exists" {
    cluster on
    token=$(on 1 networkdb invite)
    on 2 sh -ec "mkdir -p /var/lib/networkdb; mount -t tmpfs -o size=16m tmpfs /var/lib/networkdb; $token
        cat /dev/zero >/var/lib/networkdb/ballast || true
        label=\$(head -c 20000 /dev/zero | tr '\\0' x)
        for number in \$(seq 200); do
            networkdb network create n\$number --label a=\$label >/dev/null 2>$BATS_TEST_TMPDIR/errors ||
                { echo \$? n\$number >$BATS_TEST_TMPDIR/failed; break; }
        done"
    read -r code name <"$BATS_TEST_TMPDIR/failed"
    [ "$code" = 3 ]
    grep -q 'the change is made' "$BATS_TEST_TMPDIR/errors"
    on 1 networkdb network inspect "$name" >/dev/null
}
