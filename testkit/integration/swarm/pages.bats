# Runs the commands of Docker's pages for its diagnostic tools, with our images, on a swarm of three nodes. `net1` is our
# network, and `ov2` an overlay of Docker. Where a page has --privileged, these hosts allow only single capabilities; the last test
# runs those lines in a virtual machine.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/engine
load ../lib/services
load swarm
load images

PRIVILEGED=(--cap-add SYS_ADMIN --cap-add NET_ADMIN --cap-add NET_RAW --security-opt seccomp=unconfined)
SSD=(docker run -v /var/run/docker.sock:/var/run/docker.sock -v /var/run/docker/netns:/var/run/docker/netns "${PRIVILEGED[@]}")

setup_file() {
    strip_programs networkdb ssd diagnosticClient networkdb-test
    start_swarm 3
    build_images e2e client diagnostic ssd support
    share_images networkdb-e2e networkdb-ssd
    for host in 1 2 3; do
        echo '{}' >"$BATS_FILE_TMPDIR/daemon$host.json"
        stop_docker $host TERM
        start_docker $host --config-file "$BATS_FILE_TMPDIR/daemon$host.json"
    done
    start_agents
    at 1 networkdb config set network-diagnostic-port=2000 diagnostic-changes=root 3>&-
    at 1 networkdb network create --swarm net1
    await_swarm_network net1 1 2 3
    at 1 docker network create -d overlay --attachable ov2
    service create --name s1 --network ov2 --mode global --endpoint-mode dnsrr --stop-signal KILL box sleep 10000
    service create --name s2 --network net1 --mode global --stop-signal KILL box nc -ll -p 80 -e hostname
}

teardown_file() {
    stop_swarm
}

id_of() {
    at 1 docker network ls --no-trunc --format '{{.ID}} {{.Name}}' | awk -v name="$1" '$2 == name { print $1 }'
}

# Succeeds if a request to a diagnostic server of host 1 prints a pattern: gets PORT TARGET PATTERN
gets() {
    at 1 curl -s "localhost:$1$2" | tee /dev/stderr | grep -E -- "$3"
}

# Sets the keys of the configuration of dockerd on host 1, and reloads it: configure JSON
configure() {
    echo "$1" >"$BATS_FILE_TMPDIR/daemon1.json"
    kill -HUP "$(at 1 cat /run/docker.pid)"
}

e2e() {
    local client=(at 1 docker run --rm -t --network "$1" networkdb-e2e client) port
    service create --name testdb --network "$1" --replicas 3 --env TASK_ID="{{.Task.ID}}" -p mode=host,target=8000 networkdb-e2e server 8000
    eventually at 1 sh -c "docker run --rm --network $1 networkdb-e2e client ready testdb 8000"
    "${client[@]}" join testdb 8000
    "${client[@]}" join-network testdb 8000 test
    "${client[@]}" network-peers testdb 8000 test 3 10
    "${client[@]}" write-delete-unique-keys testdb 8000 test tableBla 3 10
    # shellcheck disable=SC2016 # The shell of the host expands it.
    port=$(at 1 sh -c 'docker port $(docker ps -q -f name=testdb) 8000' | awk -F : '{ print $NF; exit }')
    gets "$port" '/gettable?nid=test&tname=table_name' 'total entries: 0'
    service rm testdb
    eventually prints_no testdb at 1 docker ps
}

@test "the end-to-end test passes on our network" {
    e2e net1
}

@test "the end-to-end test passes on Docker's overlay" {
    e2e ov2
}

@test "both diagnostic servers share a host, and the tools say which one has answered" {
    run -0 at 1 docker run --rm --net host networkdb-client -v -net "$(id_of ov2)" -t sd
    [[ $output == *'The server is networkdb '*'on host1, which does not know the overlays of Docker'* ]]
    configure '{"network-diagnostic-port": 2001}'
    eventually grep 'Starting the diagnostic server listening on 2001 for commands' "$BATS_FILE_TMPDIR/engine1/log"
    fails_with 'this is the diagnostic server of Docker' at 1 ssd --agent 127.0.0.1:2001 ov2 gossip-consistency
    for server in "2000 net1 s2 networkdb" "2001 ov2 s1 not"; do
        read -r port network service name <<<"$server"
        run -0 at 1 docker run --rm --net host networkdb-client -port "$port" -v -net "$(id_of "$network")" -t sd
        [[ $output == *"The server is $name "* && $(grep -c "ServiceName:$service" <<<"$output") == 3 ]]
        at 1 docker run --rm --net host networkdb-client -port "$port" -v -net "$(id_of "$network")" -t overlay 2>&1 |
            grep TunnelEndpointIP:10.77.0.4
    done
}

@test "both servers answer the calls of the API" {
    for server in "2000 net1" "2001 ov2"; do
        read -r port network <<<"$server"
        nid=nid=$(id_of "$network")
        gets "$port" /help /updateentry
        gets "$port" '/join?members=10.77.0.3,10.77.0.4' '^OK'
        gets "$port" /clusterpeers 'total entries: 3'
        gets "$port" "/networkpeers?$nid" 'total entries: 3'
        gets "$port" "/gettable?$nid&tname=endpoint_table" 'total entries: 3'
        gets "$port" "/gettable?$nid&tname=overlay_peer_table" 'total entries: [3-9]'
        gets "$port" "/createentry?$nid&tname=t&key=k&value=b25l" '^OK'
        gets "$port" "/updateentry?$nid&tname=t&key=k&value=dHdv" '^OK'
        gets "$port" "/getentry?$nid&tname=t&key=k" dHdv
        gets "$port" "/deleteentry?$nid&tname=t&key=k" '^OK'
        gets "$port" '/joinnetwork?nid=spare' '^OK'
        gets "$port" '/leavenetwork?nid=spare' '^OK'
    done
    gets 2000 '/leave?members=10.77.0.3' '^FAIL'
    at 1 networkdb status
}

@test "diagnosticClient -a takes no live node off its network" {
    for server in "2000 net1" "2001 ov2"; do
        read -r port network <<<"$server"
        fails_with 'omit -a' at 1 env DIND_CLIENT=1 diagnosticClient -port "$port" -t sd -v -net "$(id_of "$network")" -a
        gets "$port" "/gettable?nid=$(id_of "$network")&tname=endpoint_table" 'total entries: 3'
    done
    at 1 docker run --rm --network ov2 box ping -c 1 -W 5 "$(at 2 docker ps --format '{{.Names}}' -f name=s1)"
    configure '{}'
    eventually grep 'Disabling the diagnostic server' "$BATS_FILE_TMPDIR/engine1/log"
}

@test "the image with a shell starts its server at SIGHUP, joins the cluster and leaves it" {
    inside=(at 1 docker exec net-diagnostic sh -c)
    at 1 docker container run --name net-diagnostic -d "${PRIVILEGED[@]}" --network host networkdb-diagnostic
    # shellcheck disable=SC2016 # The shell of the host expands it.
    eventually "${inside[@]}" 'cat /proc/*/comm | { while read -r name; do [ "$name" != sleep ] || exit 0; done; exit 1; }'
    "${inside[@]}" 'kill -HUP 1'
    # The agent of this host has port 2000.
    eventually at 1 sh -c 'docker logs net-diagnostic | grep "listens on port 2001"'
    gets 2001 /clusterpeers 'total entries: 1'
    "${inside[@]}" "$(at 1 networkdb token)"
    gets 2001 /clusterpeers 'total entries: 4'
    run -0 "${inside[@]}" "./diagnosticClient -port 2001 -t sd -v -net $(id_of net1) -a"
    [ "$(grep -c ServiceName:s2 <<<"$output")" = 3 ]
    "${inside[@]}" "diagnosticClient -port 2001 -t overlay -v -net $(id_of net1) -a" 2>&1 | grep TunnelEndpointIP:10.77.0.4
    at 2 networkdb status --all
    at 1 docker stop net-diagnostic
    eventually gets 2000 /clusterpeers 'total entries: 3'
    eventually at 2 networkdb status --all
}

@test "both lines of ssd check both kinds of networks" {
    for pair in "net1 s2" "ov2 s1"; do
        read -r network service <<<"$pair"
        run -0 at 1 "${SSD[@]}" --net=host networkdb-ssd "$network"
        [[ $output == *"Verifying container /$service."*"service $service... OK"* ]]
        run -0 at 1 "${SSD[@]}" networkdb-ssd "$network" gossip-consistency
        awk '/^Node id: .* gossip hash / { print $NF }' <<<"$output" | uniq -c | grep '^ *3 '
    done
    prints_no ssd at 1 docker service ls
}

@test "the support image prints its report, and leaves an archive with Docker's view on the host" {
    at 1 nsenter --net="$(at 1 sh -c "echo /run/docker/netns/*-$(id_of ov2 | cut -c 1-9)*")" ip neigh flush dev vxlan0 nud permanent
    run -1 at 1 docker run -v /var/run:/var/run --network host "${PRIVILEGED[@]}" networkdb-support
    [[ $output == *'FLAG overlay "ov2" of Docker: service s1: the neighbour entry of s1.'* ]]
    prints_no 'netns/.* (ip|bridge|/usr/bin/(ip|bridge)) .* failed' echo "$output"
    archive=${lines[-1]##* }
    at 1 tar -xzOf "$archive" --wildcards '*/docker/networks/ov2-*' | grep '"Host IP": "10.77.0.4"'
    at 1 tar -tzf "$archive" | grep namespaces/networkdb/
}

@test "with --privileged and IPVS, ssd names dead backends and missing rules, and its commands repair them" {
    dir=$BATS_TEST_TMPDIR/root
    copy_programs "$dir" /usr/bin/docker dockerd containerd containerd-shim-runc-v2 runc docker-proxy docker-init
    copy_iptables "$dir"
    at 1 docker save box networkdb-ssd networkdb-support networkdb-diagnostic >"$dir/images.tar"
    tar -C "$dir" -cf "$dir.tar" .
    testkit vm --tools --ram 6000 --time 4800 --modules ip_vs,br_netfilter,vxlan --file "$dir.tar:/root.tar" \
        --file "$BATS_TEST_DIRNAME/swarm-machine.sh:/test.sh" -- "$(command -v dash)" /test.sh
}
