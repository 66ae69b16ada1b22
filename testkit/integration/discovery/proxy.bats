# Traefik on host 1, with replicas that fail in different ways. Each test prints when its last request failed.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/engine

SOCKET=unix:///run/networkdb/discovery/app/docker.sock

setup_file() {
    export HOSTS TRAEFIK
    TRAEFIK=$("$BATS_TEST_DIRNAME/../../../.ci/guides")/opt/traefik/bin/traefik
    routed_hosts 3
    for host in 1 2 3; do start_engine $host; done
    form_cluster at 1 2 3
    at 1 networkdb network create app --discovery
    for host in 1 2 3; do eventually at $host docker network inspect app; done
    at 1 docker run -d --name proxy --network app -p 80:80 --stop-signal KILL -v /usr:/usr:ro -v /lib:/lib:ro -v /lib64:/lib64:ro \
        -v "$TRAEFIK:/traefik:ro" -v /run/networkdb/discovery/app:/discovery:ro box /traefik --entryPoints.web.address=:80 \
        --providers.docker.endpoint=unix:///discovery/docker.sock --providers.docker.exposedByDefault=false \
        --providers.providersThrottleDuration=500ms
}

teardown() {
    touch "$BATS_TEST_TMPDIR/stop"
    [ -n "${BATS_TEST_COMPLETED:-}" ] || at 1 sh -c "networkdb status; docker -H $SOCKET ps; docker logs --tail 5 proxy" || true
    for host in 1 2 3; do
        on_switch "ip link set p$host up"
        in_network $host 'nft delete table inet fault 2>/dev/null || true'
    done
    for host in 1 2 3; do
        [ -n "$(agent_of $host)" ] || at $host networkdb up >/dev/null 3>&-
        at $host sh -c 'docker ps -aq -f label=traefik.enable | xargs -r docker rm -f' >/dev/null
    done
    eventually --within 60 at 1 networkdb status --all
}

teardown_file() {
    stop_engines 1 2 3
    testkit hosts down "$HOSTS"
}

# Starts a container `web` that answers the requests for a site with the site and its host: site HOST SITE [OPTION...]
site() {
    at "$1" docker run -d --name web --network app --expose 80 -l traefik.enable=true -l "traefik.http.routers.$2.rule=Host(\`$2\`)" \
        "${@:3}" box sh -c "echo $2$1 >index.html; httpd; exec sleep 10000" >/dev/null
}

# Prints a shell command that sends one request for a site: request SITE
request() {
    echo "curl -sf -m 1 -H 'Host: $1' 10.77.0.2 || echo failed"
}

# Succeeds if twelve requests for a site get exactly some answers: answers SITE ANSWERS
answers() {
    [ "$(on_switch "for _ in \$(seq 12); do $(request "$1"); done" | sort -u | xargs | tee /dev/stderr)" = "$2" ]
}

# Succeeds if host 1 lists a number of containers as unhealthy: avoids COUNT
avoids() {
    [ "$(at 1 docker -H $SOCKET ps -q -f health=unhealthy | wc -l)" = "$1" ]
}

replicas() {
    site 2 shop "$@"
    site 3 shop "$@"
    eventually answers shop 'shop2 shop3'
}

# Sends requests for a site until the file `stop` exists. Each line has a time and an answer: start_requests SITE
start_requests() {
    rm -f "$BATS_TEST_TMPDIR/stop"
    on_switch "until [ -e $BATS_TEST_TMPDIR/stop ]; do echo \$(date +%s.%N) \$($(request "$1")); sleep 0.05; done" \
        >"$BATS_TEST_TMPDIR/answers" 3>&- &
    REQUESTS=$!
    grows "$BATS_TEST_TMPDIR/answers"
}

stop_requests() {
    grows "$BATS_TEST_TMPDIR/answers"
    touch "$BATS_TEST_TMPDIR/stop"
    wait "$REQUESTS"
}

# Runs a command that makes the replica of host 3 fail, and waits until the other one gets all requests: survives COMMAND...
survives() {
    local start
    start_requests shop
    start=$(date +%s.%N)
    "$@"
    eventually answers shop shop2
    stop_requests
    awk -v start="$start" '/failed/ { last = $1 - start } END { printf "# the last request failed after %.1f s\n", last }' \
        "$BATS_TEST_TMPDIR/answers" >&3
}

# Runs a command in the network namespace of the replica of host 3: in_replica COMMAND...
in_replica() {
    at 3 nsenter --net --target "$(at 3 docker inspect -f '{{.State.Pid}}' web)" "$@"
}

@test "two sites whose containers have one name stay apart, and replicas merge" {
    site 2 blog
    site 3 shop
    site 1 shop
    eventually answers shop 'shop1 shop3'
    eventually answers blog blog2
}

@test "a container in the network of another one gets its requests" {
    at 2 docker run -d --name vpn --network app -l traefik.enable=false box sleep 10000
    # shellcheck disable=SC2016 # The backquotes are Traefik's.
    at 2 docker run -d --network container:vpn -l traefik.enable=true -l 'traefik.http.routers.x.rule=Host(`x`)' \
        -l traefik.http.services.x.loadbalancer.server.port=80 box sh -c 'echo inner >index.html; httpd -f'
    eventually answers x inner
}

@test "a replica behind a broken tunnel is avoided, unless it is the last one" {
    replicas
    # Host 2 would relay a tunnel that is broken only between the others.
    survives in_network 3 "nft 'add table inet fault; add chain inet fault in { type filter hook prerouting priority -500; }
        add rule inet fault in udp dport { 4788, 4789 } drop'"
    avoids 1
    at 2 docker rm -f web
    eventually avoids 0
    in_network 3 'nft delete table inet fault'
    eventually answers shop shop3
}

@test "a replica is avoided while its server, its firewall or its engine keeps it from answering" {
    replicas
    survives at 3 docker exec web busybox killall httpd
    at 3 docker exec web httpd
    eventually answers shop 'shop2 shop3'
    survives in_replica nft 'add table inet fault; add chain inet fault in { type filter hook input priority 0; policy drop; }'
    in_replica nft delete table inet fault
    eventually answers shop 'shop2 shop3'
    survives at 3 docker pause web
    at 3 docker unpause web
    eventually answers shop 'shop2 shop3'
    survives at 3 docker network disconnect app web
}

@test "a container of a service is checked at the port of the proxy too" {
    replicas -l networkdb.service=shop
    at 3 docker exec web httpd -p 81
    # The old server frees its port only after killall has returned.
    # shellcheck disable=SC2016 # The shell of the container expands it.
    survives at 3 docker exec web sh -c 'busybox killall httpd; for _ in $(busybox seq 100); do httpd -p 81 && exit; sleep 0.1; done; false'
}

@test "a replica on a drained host is avoided, unless it is the last one" {
    replicas
    at 1 networkdb node drain host3
    eventually answers shop shop2
    at 2 docker rm -f web
    eventually answers shop shop3
    at 1 networkdb node resume host3
}

@test "a replica on a dead host is avoided" {
    replicas
    survives on_switch 'ip link set p3 down'
}

@test "no stop or start of an agent takes a route, and a replica without an agent is still checked" {
    replicas
    for host in 2 3; do at $host networkdb down; done
    at 1 sh -c 'networkdb down && networkdb up' >/dev/null 3>&-
    at 1 docker restart proxy
    eventually answers shop 'shop2 shop3'
    start_requests shop
    at 2 networkdb up >/dev/null 3>&-
    eventually at 1 sh -c 'networkdb node ls | grep "^host2 .* up"'
    at 1 sh -c 'networkdb down && networkdb up' >/dev/null 3>&-
    [ "$(at 1 docker -H $SOCKET ps -q -f name=web | wc -l)" = 2 ]
    eventually answers shop 'shop2 shop3'
    stop_requests
    prints_no failed cat "$BATS_TEST_TMPDIR/answers"
    survives at 3 docker exec web busybox killall httpd
}

@test "the last host lists its own containers at once" {
    site 1 shop
    site 2 shop
    eventually answers shop 'shop1 shop2'
    on_switch 'ip link set p2 down; ip link set p3 down'
    at 1 sh -c 'networkdb down && networkdb up' >/dev/null 3>&-
    [ "$(at 1 docker -H $SOCKET ps --format '{{.Names}}' | sort | xargs)" = 'proxy web' ]
    at 1 docker restart proxy
    eventually answers shop shop1
}
