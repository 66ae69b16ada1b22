# Docker on host 1, Podman on host 2 and containerd on host 3. The last two run systemd.

# bats file_tags=nightly, also:newer-dockers, also:other-podmans, also:plain-engines

load ../lib/helpers
load ../lib/engine
load ../lib/system
load ../lib/podman
load ../lib/remedies

HOST2=10.77.0.3

setup_file() {
    export HOSTS
    testkit hosts up "$HOSTS" --hosts 3 >/dev/null
    start_engine 1
    init_cluster at 1
    at 1 networkdb network create --subnet 10.60.0.0/24 app
    local host
    for host in 2 3; do
        start_podman $host
        copy_program $host
        in_system $host sh -c "$(at 1 networkdb invite)" >"$BATS_FILE_TMPDIR/up$host"
    done
    start_containerd 3
    eventually at 1 docker network inspect app
}

teardown_file() {
    at 1 networkdb leave --force
    stop_engines 1
    remove_systems 2 3
    testkit hosts down "$HOSTS"
}

teardown() {
    [ -n "${BATS_TEST_COMPLETED:-}" ] || in_system 2 sh -c 'networkdb status; journalctl -o cat -u networkdb | grep -v audit | tail -n 5' || true
    podman pod rm --all --force --time 0 >/dev/null
    podman rm --all --force --time 0 >/dev/null
    at 1 docker ps -aq | xargs -r nsenter -t "$(cat "$BATS_FILE_TMPDIR/engine1/pid")" --all docker rm -f >/dev/null
}

podman() {
    in_system 2 podman "$@"
}

# Starts a server of the service `web` with containerd, as the manual does: start_task NAME
start_task() {
    in_system 3 sh -c 'echo nameserver 127.0.0.11 >/etc/resolv.networkdb'
    in_system 3 ctr run -d --cni --mount type=bind,src=/etc/resolv.networkdb,dst=/etc/resolv.conf,options=bind:ro \
        --cpu-shares 0 --label networkdb.service=web --rootfs /srv/box "$1" /bin/sh -c "$(server "$1")"
}

# Has `ctr` on host 3 run a script before it describes a container: before_query SCRIPT
before_query() {
    printf '#!/bin/sh\ncase $* in *"containers info"*) %s\nesac\nexec /usr/bin/ctr "$@"\n' "$1" |
        in_system 3 sh -c 'cat >/usr/local/bin/ctr && chmod +x /usr/local/bin/ctr'
}

# Prints the page that a container of Podman gets: fetch CONTAINER ADDRESS
fetch() {
    podman exec "$1" wget -qO- "http://$2"
}

# Prints the pages that a new container gets: pages NETWORKS ADDRESS...
pages() {
    podman run --rm --network "$1" box wget -qO- "${@:2}" | xargs
}

# Prints the containers that the cluster has, with their engines.
listed() {
    at 1 networkdb ps | awk 'NR > 1 { print $1 ":" $NF }' | sort -u | xargs
}

# Prints the containers that answer the requests of a Docker container for a name: answers NAME
answers() {
    at 1 docker run --rm --network app box sh -c "for i in 1 2 3 4 5 6 7 8 9; do wget -qO- http://$1; done" | sort -u | xargs
}

# bats test_tags=push
@test "containers of three engines find each other by name, and serve one service" {
    grep 'Found podman' "$BATS_FILE_TMPDIR/up2"
    at 1 docker run -d --name d1 --network app --label networkdb.service=web box sh -c "$(server d1)"
    podman run -d --name p1 --network app --label networkdb.service=web --label networkdb.publish=8000:80 box sh -c "$(server p1)"
    in_system 3 networkdb engine cni app --default
    start_task c1
    for name in d1 p1 c1; do
        eventually prints $name at 1 docker exec d1 wget -qO- "http://$name"
        prints $name fetch p1 $name
        prints $name in_system 3 ctr task exec --exec-id "$name" c1 /bin/wget -qO- "http://$name"
    done
    eventually prints 'c1 d1 p1' answers web
    eventually on 3 curl -fs -m 2 127.0.0.1:8000
    # ctr sends no DEL for a task that has ended.
    in_system 3 sh -c 'ctr task rm --force c1 && ctr container rm c1'
    start_task c1
    eventually prints c1 fetch p1 c1
    prints 'c1:cni d1:docker p1:podman' listed
    at 1 networkdb check p1 c1:80
    at 1 networkdb check c1 web:80
    in_system 2 networkdb engine status | grep -x 'podman [0-9].*: connected; networks: 1, endpoints: 1'
    in_system 3 networkdb engine status | grep -x 'cni 1.1.0: connected; networks: 1, endpoints: 1'
    eventually at 1 networkdb status --all

    fails_with 'container c1 of CNI' in_system 3 networkdb engine remove
    in_system 3 ctr task rm --force c1
    in_system 3 ctr container rm c1
    eventually prints 'd1:docker p1:podman' listed
}

# bats test_tags=push
@test "a task gets its name from a slow containerd, and does not start without it" {
    in_system 3 networkdb engine cni app --default
    before_query 'echo ctr: unavailable >&2; exit 1'
    fails_with 'containerd does not describe the container: ctr: unavailable' start_task refused
    local pid
    pid=$(in_system 3 systemctl show --value --property MainPID containerd)
    before_query "kill -STOP $pid; (sleep 2; kill -CONT $pid) >/dev/null 2>&1 &"
    # The plugin first looks for the container b-slow in the namespace a.
    in_system 3 ctr --namespace a-b run -d --cni --cpu-shares 0 --rootfs /srv/box slow /bin/httpd -f
    eventually prints slow:cni listed
    in_system 3 sh -ec 'rm /usr/local/bin/ctr; ctr --namespace a-b task rm --force slow'
    eventually prints '' listed
}

@test "aliases, fixed addresses and published ports work from the first instruction" {
    podman run -d --name one --network app --network-alias first --ip 10.60.0.77 --mac-address 02:42:aa:bb:cc:dd \
        -p 8080-8081:80-81 -p 127.0.0.1:8090:80 box sh -c "$(server one)"
    eventually prints one on 1 curl -s -m 2 "$HOST2:8080"
    prints one on 2 curl -s -m 2 127.0.0.1:8090
    fails_with 'Connection refused' on 1 curl -sv -m 2 "$HOST2:8090"
    prints 'one one one' pages app first one.app 10.60.0.77
    podman run --rm --network app box ping -c 1 "$NAME_SERVER"
    prints 02:42:aa:bb:cc:dd podman exec one cat /sys/class/net/eth0/address
    fails_with 10.60.0.77 podman run --rm --network app --ip 10.60.0.77 box sleep 0
    fails_with 10.9.9.9 podman run --rm --network app --ip 10.9.9.9 box sleep 0
    fails_with 8080 podman run --rm --network app -p 8080:80 box sleep 0
    # A refused start keeps no port.
    fails_with 10.60.0.77 podman run --rm --network app --ip 10.60.0.77 -p 8091:80 box sleep 0
    podman run --rm --network app -p 8091:80 box sleep 0
    in_system 2 nft flush ruleset
    eventually prints one on 1 curl -s -m 2 "$HOST2:8080"
    podman network reload one
    podman restart one
    eventually prints one on 1 curl -s -m 2 "$HOST2:8080"
    prints one answers first
    podman rm -f one
    fails_with 'Connection refused' on 1 curl -sv -m 2 "$HOST2:8080"
    prints '' listed
}

@test "names work on a host that runs a name server" {
    in_system 2 systemd-run --unit dns python3 -c 'import socket, time; it = socket.socket(type=2); it.bind(("", 53)); time.sleep(600)'
    eventually in_system 2 grep ':0035 ' /proc/net/udp
    podman run -d --name peer --network app box sh -c "$(server peer)"
    eventually prints peer podman run --rm --network app box wget -qO- peer
    in_system 2 systemctl stop dns
}

@test "podman network create defines a network of the cluster, and rm removes it" {
    podman network create -d networkdb --ipv6 --label team=red -o mtu=1300 made
    subnets=$(at 1 networkdb network inspect made | grep -E 'fd.*/64')
    # It gets the same subnets again.
    podman network rm made
    podman network create -d networkdb --ipv6 --label team=red -o mtu=1300 made
    at 1 networkdb network inspect made | grep -Fx "$subnets"
    eventually at 1 docker network inspect made
    prints 1300 podman run --rm --network made box cat /sys/class/net/eth0/mtu
    for round in 1 2 3; do
        podman network rm made
        podman network create -d networkdb --subnet 10.61.0.0/24 --ip-range "10.61.0.$((round * 64))/26" made
        podman run --rm --network made box cat /etc/hosts | grep -E "^10\.61\.0\.($((round * 64))|$((round * 64 + 1)))\s"
    done
    fails_with overlap podman network create -d networkdb --subnet 10.60.0.0/25 clash
    fails_with 'is not supported' podman network create -d networkdb -o vlan=5 clash

    # A stopped container keeps it.
    podman create --name stopped --network made box sleep 1000
    fails_with 'in use' in_system 2 networkdb network rm made
    podman rm stopped
    podman network rm made
    eventually lacks_network made at 1
    eventually at 1 networkdb status --all
}

@test "a container is in several networks, also in a bridge of Podman" {
    in_system 2 networkdb network create --internal back
    podman network create own
    podman run -d --name front --network app box sh -c "$(server front)"
    podman run -d --name db --network back box sh -c "$(server db)"
    podman run -d --name cache --network own --network-alias memo box sh -c "$(server cache)"
    # Podman orders the name servers at random.
    for _ in 1 2 3 4; do
        prints 'cache db front' pages app,back,own memo db front
    done
    podman run -d --name both --network app,back -p 8082:80 box sh -c "$(server both)"
    eventually prints both on 1 curl -s -m 2 "$HOST2:8082"
    podman run -d --name mixed --network app,own -p 8083:80 box sh -c "$(server mixed)"
    eventually prints mixed on 1 curl -s -m 2 "$HOST2:8083"

    fails_with 'bad address' fetch front db
    podman network connect --alias late back front
    prints db fetch front db
    prints front fetch db late
    podman network disconnect back front
    fails_with 'bad address' fetch front db
    prints both fetch front both.dns.podman
    podman network disconnect app both
    prints db fetch both db
    podman network connect app both
    podman network disconnect back both
    prints front fetch both front
    podman exec both ping -c 1 "$NAME_SERVER"
    podman network connect app cache
    prints front fetch cache front
    podman network disconnect app cache
    prints cache fetch cache memo
    fails_with unreachable podman exec db ping -c 1 "$NAME_SERVER"
    eventually in_system 2 networkdb status
    podman rm --all --force
    podman network prune --force | grep -x back
    eventually podman network inspect back
    in_system 2 networkdb network rm back
}

# bats test_tags=push
@test "a container that Podman cannot inspect keeps its network, and holds up no other" {
    in_system 2 networkdb network create --subnet 10.63.0.0/24 spare
    podman run -d --name odd --network app box sh -c "$(server odd)"
    fails_with reserved podman network connect --ip 10.63.0.1 spare odd
    podman run -d --name next --network app --label networkdb.service=after box sh -c "$(server next)"
    eventually prints next answers after
    prints odd fetch next odd
    # Podman 5.8 undoes a refused connect itself.
    if ! podman inspect odd >/dev/null; then
        await_remedy 'podman-cannot-inspect' in_system 2
        # Podman reports an error, because the container has no interface there.
        in_system 2 sh -ec "${REMEDY/NETWORK/spare}" || true
    fi
    eventually in_system 2 networkdb status
    eventually prints odd fetch next odd
    podman rm --all --force
    in_system 2 networkdb network rm spare
}

@test "a pod is one container, and gets requests while it is healthy" {
    podman pod create --name shop --network app -p 8084:80
    podman run -d --pod shop --name server --label networkdb.service=store --health-cmd 'cat /well' --health-interval disable \
        --health-retries 1 box sh -c "$(server shop)"
    eventually prints shop answers shop
    prints shop on 1 curl -s -m 2 "$HOST2:8084"
    eventually fails_with 'is starting' at 1 networkdb check shop store:80
    podman exec server sh -c ': >/well'
    podman healthcheck run server
    eventually prints shop answers store
    podman pause server
    eventually fails_with 'podman unpause' at 1 networkdb check shop store:80
    podman unpause server
    prints shop:podman listed
}

@test "a container that is being stopped gets no new requests" {
    podman run -d --name slow --network app --label networkdb.service=late --stop-signal TERM box sh -c "trap '' TERM; $(server slow) & wait"
    eventually prints slow answers late
    podman stop --time 60 slow 3>&- &
    eventually at 1 sh -c 'networkdb ps | grep "slow.*stopping"'
    podman kill slow
    wait $!
}

@test "without the agent a start fails, a removal succeeds, and nothing leaks" {
    in_system 2 networkdb network create second
    for state in stopped hung; do
        podman run -d --name gone --network app -p 8085:80 box sleep 1000
        podman run -d --name stays --network app,second box sleep 1000
        case $state in
            stopped) in_system 2 systemctl stop networkdb ;;
            hung) in_system 2 systemctl kill --signal STOP networkdb ;;
        esac
        start=$EPOCHREALTIME
        fails_with 'the networkdb agent of this host does not answer' podman run --rm --network app box sleep 0
        echo "# $state: podman run failed after $(((${EPOCHREALTIME/./} - ${start/./}) / 1000)) ms" >&3
        podman rm -f gone
        podman network disconnect second stays
        prints 2 podman exec stays sh -c 'set -- /sys/class/net/eth* /sys/class/net/gw*; echo $#'
        podman exec stays ping -c 1 stays
        in_system 2 sh -c 'systemctl kill --signal CONT networkdb 2>/dev/null; systemctl start networkdb'
        eventually prints stays:podman listed
        eventually prints_no second at 1 networkdb ps
        eventually prints_no 8085 in_system 2 nft list ruleset
        podman rm -f stays
        prints '' in_system 2 sh -c 'ls /run/networkdb/unplugged; ip -o link show type veth | grep " nd" || true'
    done
    in_system 2 networkdb network rm second
    run -1 podman network exists second
}

@test "a container that could not restart without the agent is started by it" {
    podman run -d --name again --network app --restart always box sleep 1000
    podman run -d --name once --network app box sleep 1000
    in_system 2 systemctl stop networkdb
    for name in again once; do
        in_system 2 kill -9 "$(podman inspect --format '{{.State.Pid}}' $name)"
    done
    fails_with 'does not answer' podman start once
    eventually in_system 2 grep -r "$(podman inspect --format '{{.Id}}' again).*true" /run/networkdb/unplugged
    in_system 2 systemctl start networkdb
    eventually prints again:podman listed
}

@test "a container and a member of a pod that Podman could not restart run when the cause has ended" {
    local name
    in_system 2 mkdir /srv/data
    podman pod create --name group --network app
    podman run -d --name alone --network app --restart always -v /srv/data:/data box sleep 1000
    podman run -d --name member --pod group --restart always -v /srv/data:/data box sleep 1000
    podman run -d --name resting --network app --restart always --stop-signal KILL box sleep 1000
    eventually prints 'alone:podman group:podman resting:podman' listed
    podman stop resting
    in_system 2 rmdir /srv/data
    for name in alone member; do
        in_system 2 kill -9 "$(podman inspect --format '{{.State.Pid}}' $name)"
    done
    for name in alone member; do
        patiently has_finding "container-not-started: $name" in_system 2
    done
    in_system 2 mkdir /srv/data
    eventually prints 'true true false' podman_runs alone member resting
    eventually in_system 2 networkdb status
}

podman_runs() {
    podman inspect --format '{{.State.Running}}' "$@" | xargs
}

@test "running containers are taken back after a loss of state" {
    podman run -d --name kept --network app:interface_name=lan0 --network-alias old -p 8086:80 box sh -c "$(server kept)"
    in_system 2 sh -c 'systemctl stop networkdb && cd /var/lib/networkdb && cp -a . /root/backup && systemctl start networkdb'
    podman run -d --name newer --network app -p 8087:80 box sh -c "$(server newer)"
    in_system 2 sh -c 'systemctl stop networkdb && rm -r /var/lib/networkdb && mv /root/backup /var/lib/networkdb && systemctl start networkdb'
    eventually prints 'kept:podman newer:podman' listed
    eventually prints newer fetch kept newer
    eventually prints kept fetch newer old
    eventually prints newer on 1 curl -s -m 2 "$HOST2:8087"
    podman exec newer ping -c 1 "$NAME_SERVER"
    eventually in_system 2 networkdb status
}

@test "the interface to the outside does not count as a second container with the same labels" {
    in_system 3 networkdb engine cni app --default
    in_system 3 ctr run -d --cni --cpu-shares 0 --label networkdb.identity=lone --rootfs /srv/box lone /bin/sleep 1000
    await_remedy 'access-label-unused' in_system 3 lone
    run count_in all access-label-unused in_system 3
    in_system 3 sh -ec 'ctr task rm -f lone; ctr container rm lone'
    [ "$output" = 1 ]
}

@test "a container with networkdb.allow is cut off until its network is watched, and CNI refuses it" {
    at 1 networkdb network create open
    eventually podman network inspect open
    podman run -d --name client --network open box sleep 1000
    podman run -d --name db --network open -l networkdb.allow=none box sh -c "$(server db)"
    await_remedy 'access-label-refused' in_system 2 db
    # shellcheck disable=SC2016 # The shell of the container expands it.
    eventually podman exec db sh -c '[ "$(busybox ls /sys/class/net)" = lo ]'
    follow 'access-label-refused' in_system 2
    eventually prints db fetch client db
    podman rm --force --time 0 client db
    eventually at 1 networkdb network rm open

    in_system 3 networkdb engine cni app --default
    fails_with 'no network of the container is isolated' \
        in_system 3 ctr run --rm --cni --cpu-shares 0 --label networkdb.allow=none --rootfs /srv/box closed /bin/sleep 0
}

@test "a plugin that does not run as root is refused" {
    in_system 2 useradd --create-home user
    fails_with 'rootless containers cannot use' in_system 2 runuser -u user -- /usr/local/libexec/netavark/networkdb create <<<'{"name": "x"}'
}

@test "the plugins answer by their protocols" {
    in_system 3 networkdb network create --subnet 10.62.0.0/24 --subnet fd00:62::/64 dual
    in_system 3 python3 - <"$BATS_TEST_DIRNAME/plugins.py"
    in_system 3 networkdb engine cni dual --remove
    in_system 3 networkdb network rm dual
}

@test "Quadlet units return after a reboot, also if the agent is late" {
    in_system 2 sh -c 'mkdir -p /etc/containers/systemd; cat >/etc/containers/systemd/site.container' <<END
[Container]
Image=localhost/box
ContainerName=site
Network=app
IP=10.60.0.99
Label=networkdb.service=sites
Exec=sh -c "$(server site)"
[Install]
WantedBy=multi-user.target
END
    in_system 2 sh -c 'mkdir /etc/systemd/system/networkdb.service.d
        printf "[Service]\nExecStartPre=/bin/sleep 3\n" >/etc/systemd/system/networkdb.service.d/late.conf'
    power_off 2
    boot 2
    eventually prints site answers sites
    in_system 2 sh -c 'systemctl stop site; rm -r /etc/containers/systemd/site.container /etc/systemd/system/networkdb.service.d'
}

@test "the labels of an image are a note, and have no effect on a host that ignores them" {
    image | in_system 3 podman import --change 'ENV PATH=/bin' --change 'LABEL networkdb.publish=8443:80' - eager
    in_system 3 sh -ec 'podman save eager | ctr images import -; networkdb engine cni app --default'
    for trusts in false true; do
        in_system 3 networkdb up --image-labels=$trusts
        eventually in_system 3 podman network exists app
        in_system 3 podman run -d --name pod-$trusts --network app --label networkdb.service=eager --stop-signal KILL eager httpd -f
        in_system 3 ctr run -d --cni --cpu-shares 0 --label networkdb.service=eager localhost/eager:latest ctr-$trusts /bin/httpd -f
        for name in {pod,ctr}-$trusts; do
            pattern="image-labels-ignored: $name; localhost/eager:latest"
            [ $trusts = false ] || pattern="image-labels-applied: $name"
            eventually is_in all "$pattern; \"networkdb.publish=8443:80\"" in_system 3
        done
        eventually at 1 networkdb service inspect eager
        if $trusts; then eventually on 3 curl -s -m 2 127.0.0.1:8443; else prints_no 8443 at 1 networkdb service ls; fi
        in_system 3 sh -ec "podman rm -f pod-$trusts; ctr task rm -f ctr-$trusts; ctr container rm ctr-$trusts"
    done
}

# It must be the last test, because the hosts leave.
@test "engine remove and leave take everything back" {
    podman run -d --name user --network app box sleep 1000
    fails_with 'network app' in_system 2 networkdb engine remove podman
    podman rm -f user
    in_system 2 networkdb engine remove podman
    run -1 podman network exists app
    in_system 2 networkdb engine status | grep 'podman.*not connected'
    in_system 2 networkdb up
    podman network exists app
    for host in 2 3; do
        in_system $host networkdb leave
        run -1 in_system $host podman network exists app
        prints '' in_system $host find /etc /opt /usr/lib/cni /usr/local/libexec /run -xdev -name '*networkdb*' \
            -not -name '*.lock' -not -name resolv.networkdb -not -type d
    done
}
