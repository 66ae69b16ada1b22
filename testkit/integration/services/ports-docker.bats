# Services in the situations of public bug reports, with Docker. TESTKIT_SEED and TESTKIT_STEPS set the comparison with `docker run -p`.

# bats file_tags=nightly, also:plain-engines

load ../lib/helpers
load ../lib/profiles
load ../lib/engine
load ../lib/services
load ../lib/field
load ../lib/remedies

WEB=(--network app --label networkdb.service=web --label 'networkdb.publish=8080:80,8080:80/udp')

setup_file() {
    export HOSTS
    routed_hosts 3
    far_machine
    for host in 1 2 3; do start_engine $host; done
    form_cluster at 1 2 3
    # Some clients are in these subnets. Without the label, no other container may send to that of an encrypted network.
    at 1 networkdb network create app --subnet 10.50.0.0/24 --label networkdb.hides-routes=yes
    at 1 networkdb network create aaa --subnet 10.51.0.0/24 --label networkdb.hides-routes=yes
    for host in 1 2 3; do eventually at $host docker network inspect app aaa; done
}

teardown() {
    touch "$BATS_TEST_TMPDIR/stop"
    for host in 1 2 3; do
        [ -n "${BATS_TEST_COMPLETED:-}" ] || at $host sh -c 'networkdb status; networkdb service ls; grep -v audit /var/lib/networkdb/agent.log | tail' || true
        at $host sh -c 'docker ps -aq | xargs -r docker rm -f' >/dev/null
    done
    eventually prints_no '^[a-z]' at 1 networkdb service ls
}

teardown_file() {
    stop_engines 1 2 3
    remove_containers
    testkit hosts down "$HOSTS"
}

vip_of() {
    at 1 networkdb service ls | awk -v name="$1" '$1 == name { print $3 }'
}

pid_of() {
    at "$1" docker inspect -f '{{.State.Pid}}' "$2"
}

@test "a service keeps its VIP and its ports while its containers stop, and gets the VIP back after their removal" {
    in_docker 2 web1 web "${WEB[@]}"
    in_docker 2 adm1 adm --network app --label networkdb.service=adm
    in_docker 1 client client --network app
    eventually is_listed adm 1/1 at 1
    vip=$(vip_of web)
    at 2 docker stop web1 adm1
    at 2 docker rm adm1
    eventually prints_no '^adm' at 1 networkdb service ls
    is_listed web 0/1 at 1
    gives refused at 1 docker exec client /usr/bin/python3 /field.py ask tcp 0.0.0.0 "$vip" 80
    has_note 'service-without-containers: web' at 1
    at 2 docker rm web1
    eventually prints_no '^web' at 1 networkdb service ls
    in_docker 2 adm1 adm --network app --label networkdb.service=adm
    in_docker 2 web1 web "${WEB[@]}"
    eventually gives 'web *' at 1 docker exec client /usr/bin/python3 /field.py ask tcp 0.0.0.0 "$vip" 80
}

@test "check follows a port of docker run -p" {
    in_docker 2 solo solo --network app --publish 9090:80 --publish 9091:81 --publish 127.0.0.1:9092:80
    in_docker 2 bridged bridged --publish 9093:80
    eventually at 1 networkdb check host2:9090
    at 1 networkdb check host2:9090 | grep 'container solo on host2 publishes port 9090/tcp'
    eventually at 1 networkdb check host2:9093
    fails_with 'let the container listen on port 81' at 1 networkdb check host2:9091
    fails_with 'publishes port 9092/tcp only on 127.0.0.1' at 1 networkdb check host2:9092
    fails_with 'no running container of host host3 does' at 1 networkdb check host3:9090
}

@test "a connection lasts as long as its container, whatever networks that joins" {
    in_docker 2 web1 web "${WEB[@]}" --env LINGER=1
    eventually gives "web $FAR" far ask tcp "$FAR" 10.77.0.2 8080
    far chat "$FAR" 10.77.0.2 8080 >"$BATS_TEST_TMPDIR/chat" 3>&- &
    far subscribe "$FAR" 10.77.0.2 8080 >"$BATS_TEST_TMPDIR/wait" 3>&- &
    at 2 docker network connect aaa web1
    eventually at 1 sh -c 'networkdb service ls | grep "^web  *aaa"'
    eventually gives 'web 10.51.0.200' far ask udp 10.51.0.200 10.77.0.2 8080
    at 2 docker network disconnect aaa web1
    gives "web $FAR" far ask tcp "$FAR" 10.77.0.2 8080
    at 2 docker stop -t 75 web1
    eventually grep ended "$BATS_TEST_TMPDIR/wait"
    (($(grep -c '^web ' "$BATS_TEST_TMPDIR/chat") > 340))
}

@test "a container is in two services, and peers find it before it is healthy" {
    in_docker 2 both 'both 80 81' --network app --label networkdb.service=web,api --label networkdb.publish=8080:80 \
        --label networkdb.publish.api=10.77.0.0/24:8081:81 --label networkdb.scheduler.api=sh
    in_docker 3 early early --network app --label networkdb.service=api --health-cmd 'exit 1'
    for port in 8080 8081; do eventually gives "both $FAR" far ask tcp "$FAR" 10.77.0.2 $port; done
    gives refused at 1 python3 "$FIELD" ask tcp 127.0.0.1 127.0.0.1 8081
    eventually at 1 sh -c 'networkdb service inspect api | grep "scheduler: *sh"'
    addresses=$(at 1 networkdb ps | awk '$1 == "both" || $1 == "early"' | grep -o '10\.50\.0\.[0-9]*' | sort | xargs)
    eventually resolves "$addresses" all.api "$(pid_of 2 both)"
    for name in web api; do
        gives 'both *' at 3 docker exec early /usr/bin/python3 /field.py ask tcp 0.0.0.0 "$(vip_of $name)" 80
    done
    eventually at 1 networkdb status --all
    at 1 networkdb network update --label networkdb.publish=1:1 aaa
    eventually has_finding 'label-on-network: networkdb.publish; aaa' at 2
    at 1 networkdb network update --label-rm networkdb.publish aaa
}

@test "the first process of a container gets its name for its own address" {
    for round in $(seq 10); do
        # shellcheck disable=SC2016 # The container expands it.
        at 1 docker run --rm --name "first$round" --network app --ip 10.50.0.99 box busybox nslookup 10.50.0.99 | grep "name = first$round"
    done
}

@test "a network cannot have the subnet of a bridge" {
    at 1 docker network create --subnet 10.52.0.0/24 old
    fails_with overlap at 1 docker network create -d networkdb --ipam-driver networkdb --subnet 10.52.0.0/24 new
    at 1 docker network rm old
}

@test "a name server beside a stub answers 200,000 clients" {
    in_network 2 "exec python3 $CLIENTS serve stub 127.0.0.53 53" >/dev/null 2>&1 3>&- &
    stub=$!
    eventually served_by stub 127.0.0.53 53 at 2
    server=(-v /usr:/usr:ro -v /lib:/lib:ro -v /lib64:/lib64:ro -v /etc/passwd:/etc/passwd:ro box /usr/sbin/dnsmasq --no-daemon --quiet-dhcp --address=/test/192.0.2.1 --no-resolv)
    at 2 docker run -d -p 9053:53/udp "${server[@]}"
    at 2 docker run -d --network app --label networkdb.service=dns --label networkdb.publish=53:53/udp "${server[@]}"
    for target in '10.77.0.3 9053' '10.77.0.3 53' '10.77.0.2 53'; do
        # shellcheck disable=SC2086 # It has two arguments.
        eventually gives '0 *' far resolve 50 $target "$FAR"
        for host in 1 2 3; do in_network $host 'conntrack -F 2>/dev/null'; done
        # The network's namespace still tracks the last round, and an address has too few ports for two rounds.
        # shellcheck disable=SC2016 # The host expands it.
        at 2 sh -ec 'for id in /run/networkdb/netns/*.id; do nsenter --net="${id%.id}" conntrack -F; done'
        # shellcheck disable=SC2086
        read -r lost seconds < <(far resolve 200000 $target 203.0.113.{2..5})
        echo "# $target: $lost lost in $seconds s" >&3
        ((lost <= ${plain:=$lost} && seconds <= 180))
    done
    served_by stub 127.0.0.53 53 at 2
    pkill -P $stub
}

@test "a service behaves as docker run -p does" {
    in_docker 3 plain web -p 9080:80 -p 9080:80/udp
    in_docker 3 served web "${WEB[@]}" --label "networkdb.scheduler=${TESTKIT_SCHEDULER:-rr}" -p 9081:80 -p 9081:80/udp
    for host in 2 3 4; do eventually gives "web $FAR" far ask tcp "$FAR" 10.77.0.$host 8080; done
    # shellcheck disable=SC2046 # They are several arguments.
    ip netns exec "$HOSTS-far" python3 -B "$BATS_TEST_DIRNAME/../tools/port_oracle.py" "${TESTKIT_SEED:-1}" "${TESTKIT_STEPS:-100}" \
        "$BATS_TEST_DIRNAME/../../../docs/reference/load-balancing.md" $(cat "$BATS_FILE_TMPDIR"/engine[123]/pid) >"$BATS_TEST_TMPDIR/steps" 3>&- ||
        { grep . "$BATS_TEST_TMPDIR/steps" | tail -n 20; false; }
    echo "# $(tail -n 1 "$BATS_TEST_TMPDIR/steps")" >&3
}
