# Services of swarm on networks of the cluster. Host 3 joins the swarm in the second test. The tests build on each other.

# bats file_tags=nightly, also:newer-dockers, also:plain-engines

load ../lib/helpers
load ../lib/profiles
load ../lib/engine
load ../lib/remedies
load ../lib/services
load swarm

setup_file() {
    strip_programs networkdb
    start_swarm 2
    start_agents
}

teardown() {
    touch "$BATS_TEST_TMPDIR/stop"
    [ -z "${BATS_TEST_COMPLETED:-}" ] || return 0
    at 1 sh -c 'docker service ls -q | xargs -r docker service ps --no-trunc' || true
    for host in 1 2 3; do
        at $host sh -c 'networkdb status; networkdb service ls; docker network ls; grep -v audit /var/lib/networkdb/agent.log | tail' || true
    done
}

teardown_file() {
    stop_swarm
}

# Succeeds if names, endpoints and backends of all hosts are exactly those of the tasks of `web`: only_tasks_are_left COUNT
only_tasks_are_left() {
    local tasks host
    tasks=$(tasks_of web app)
    [ "$(wc -w <<<"$tasks")" = "$1" ] || return
    diff <(echo "$tasks") <(at 3 networkdb ps | awk '/^web\./ { print $4 }' | sort | xargs) || return
    for host in 1 2 3; do
        finds "$tasks" tasks.web $host client$host || return
        has_targets "$1" $host || return
        at $host networkdb status || return
    done
}

start_client() {
    at "$1" docker run -d --name "client$1" --network app-local --stop-signal KILL box sleep 10000
}

# bats test_tags=push
@test "tasks are a service with our VIP and the address of the client, inside and outside the swarm" {
    fails_with 'swarm does not accept the name a.b' at 1 networkdb network create --swarm a.b
    run -0 at 1 networkdb network create --swarm --subnet 10.60.0.0/24 --aux-address router=10.60.0.9 app
    [[ $output == *'--network app-local` does not'* ]]
    fails_with 'network app has the name app-local in Docker' at 2 networkdb network create app-local
    # Swarm spreads the tasks only over the nodes whose plugin it knows. Docker first compresses the program, which can take minutes on busy cores.
    for host in 1 2; do
        PATIENCE=300 patiently at 1 sh -c "docker node inspect host$host | grep networkdb-swarm"
    done
    service create --name web --network app --replicas 2 --hostname 'web{{.Task.Slot}}' --update-monitor 1s \
        --container-label networkdb.publish=8080:80 box sh -c "$SERVER"
    for host in 1 2 3; do
        start_client $host
    done
    eventually only_tasks_are_left 2
    for address in 10.77.0.2 10.77.0.3 10.77.0.4; do
        eventually outside_gets "web1 $OUTSIDE,web2 $OUTSIDE" tcp $address 8080
    done
    vip=$(at 3 networkdb service ls | grep '^web ' | grep -o '10\.60\.0\.[0-9]*')
    finds "$vip" web 3 client3
    finds "$vip" web 2 "$(at 2 docker ps -q -f name=web)"
    for host in 2 3; do
        at $host docker run --rm --network app box wget -qO- http://web | grep '^web[12] 10.60.0.'
    done
    at 3 networkdb check client3 web:80
    at 3 curl -s --unix-socket "$AGENT_SOCKET" "localhost/gettable?nid=$(at 1 docker network inspect -f '{{.Id}}' app)&tname=endpoint_table" | grep 'entries: 5'
}

@test "a node that joins later takes tasks, after its containers have left the name" {
    at 3 docker run -d --name early --network app --stop-signal KILL box sleep 10000
    join_swarm 3
    eventually has_finding 'swarm-name-in-use: app-local' at 3
    at 3 docker rm -f early
    at_last at 1 sh -c 'docker node inspect host3 | grep networkdb-swarm'
    service scale web=3
    [ -n "$(at 3 docker ps -q -f name=web)" ]
    eventually only_tasks_are_left 3
}

@test "a rolling update, a restart of the agents and a drain lose no request, and leave nothing stale" {
    start_load 8080 10.77.0.2 10.77.0.3 10.77.0.4
    service update --force web
    for host in 1 2 3; do
        at $host sh -c 'networkdb down && networkdb up' >/dev/null
    done
    eventually only_tasks_are_left 3
    at 1 docker node update --availability drain host2
    eventually prints_no . at 2 docker ps -q -f name=web
    eventually only_tasks_are_left 3
    at 1 docker node update --availability active host2
    service scale web=2
    eventually only_tasks_are_left 2
    no_request_failed
}

@test "a service keeps its name and its VIP without tasks" {
    vip=$(at 3 networkdb service ls | grep '^web ' | grep -o '10\.60\.0\.[0-9]*')
    service scale web=0
    service create --name brief --network app --stop-signal KILL box sleep 10000
    eventually at 3 sh -c 'networkdb service ls | grep ^brief'
    service rm brief
    # The same time has passed for `web`.
    eventually prints_no '^brief' at 3 networkdb service ls
    finds "$vip" web 3 client3
    service scale web=2
    eventually only_tasks_are_left 2
}

@test "a rolling update that takes away the network with the port loses no request" {
    at 1 networkdb network create --swarm back
    service create --name api --network app --network back --replicas 3 --update-monitor 1s --stop-grace-period 5s \
        --container-label networkdb.publish=8081:80 box sh -c "$SERVER"
    networks_with_port() { at 3 networkdb service ls | awk '/^api .* 3\/3 .*8081/ { print $2 }'; }
    has_port_in() { [[ $(networks_with_port) =~ ^($1)$ ]]; }
    # Docker attaches a task to its networks in any order, and the first one gets the port.
    eventually has_port_in 'app|back'
    for address in 10.77.0.2 10.77.0.3 10.77.0.4; do eventually on_switch "curl -sf -m 2 $address:8081"; done
    start_load 8081 10.77.0.2 10.77.0.3 10.77.0.4
    first=$(networks_with_port)
    service update --network-rm "$first" api
    eventually has_port_in "$(printf 'app\nback\n' | grep -vx "$first")"
    no_request_failed
    service rm api
    at_last at 1 networkdb network rm back
    eventually at 1 networkdb status --all
}

@test "a stack has its short names and aliases, and an unhealthy task gets no request" {
    cat >"$BATS_TEST_TMPDIR/stack.yaml" <<'END'
version: "3.8"
services:
  db:
    image: box
    command: [nc, -ll, -p, "80", -e, sh, -c, echo db]
    stop_signal: SIGKILL
    healthcheck: {test: "[ -e /well ]", interval: 200ms, start_period: 10m}
    networks: {app: {aliases: [sql]}}
    deploy: {placement: {constraints: [node.hostname == host2]}}
networks:
  app: {external: true}
END
    at 1 docker stack deploy --resolve-image never -c "$BATS_TEST_TMPDIR/stack.yaml" shop
    eventually is_listed shop_db 0/1 at 3
    finds '' tasks.db 3 client3
    at 2 docker exec "$(at 2 docker ps -q -f name=shop_db)" sh -c ': >/well'
    for name in db shop_db tasks.db; do
        eventually at 3 sh -c "docker exec client3 nc -w 2 $name 80 | grep -x db"
    done
    eventually at 3 sh -c 'docker run --rm --network app box nc -w 2 sql 80 | grep -x db'
    at 1 docker stack rm shop
    eventually prints_no shop_db at 3 networkdb service ls
}

@test "a task that swarm replaces after each crash is reported, until its service is removed" {
    at 1 docker service create --quiet --detach --no-resolve-image --name broken --network app --restart-delay 1s \
        --constraint node.hostname==host2 box sh -c 'sleep 1; exit 9'
    eventually --within 90 has_finding 'replica-crashing: broken.1; broken; 9' at 2
    lists_crash() { at 3 networkdb service ls | grep -E '^broken .* 0/1 .*broken\.1.* \(exit code 9\)$'; }
    eventually lists_crash
    service rm broken
    eventually --within 70 at 2 networkdb status
}

@test "without a manager, tasks keep their traffic and names, and app-local takes containers" {
    service update --constraint-add node.role==worker web
    eventually only_tasks_are_left 2
    tasks=$(tasks_of web app)
    start_load 8080 10.77.0.3 10.77.0.4
    at 1 docker rm -f client1
    at 1 networkdb down
    stop_docker 1 TERM
    at 2 docker run --rm --network app-local box wget -qO- http://web | grep '^web'
    finds "$tasks" tasks.web 2 client2
    finds "$tasks" tasks.web 3 "$(at 3 docker ps -q -f name=web | head -n 1)"
    no_request_failed

    start_docker 1
    at 1 docker plugin ls | grep 'networkdb-swarm:latest .* true'
    at 1 networkdb up
    start_client 1
    service update --constraint-rm node.role==worker --replicas 3 web
    eventually only_tasks_are_left 3
}

@test "the network outlives its services, a prune and the loss of the plugin" {
    service rm web
    eventually prints_no '^web' at 3 networkdb service ls
    for host in 1 2 3; do
        finds '' tasks.web $host client$host
        at $host docker rm -f client$host
    done
    eventually prints_no '^(web|client)' at 1 networkdb ps
    id=$(at 1 docker network inspect -f '{{.Id}}' app)
    eventually at 1 docker network rm "$id"
    for host in 1 2 3; do
        at $host docker network prune --force
    done
    at 3 docker plugin rm --force networkdb-swarm
    for host in 1 2 3; do
        eventually at $host docker network inspect app-local
        at_last at $host sh -c 'docker plugin ls | grep true'
    done
    eventually at 1 docker network inspect app
    at 3 docker run --rm --network app box hostname
}

@test "an existing network is given to swarm under a second name" {
    at 1 networkdb network create old
    eventually at 2 docker run -d --name kept --network old --stop-signal KILL box sleep 10000
    run -0 at 2 networkdb network create --swarm old
    [[ $output == *'--network old-swarm`'* ]]
    at 3 docker run --rm --network old-swarm box ping -c 1 -W 5 kept
    at 2 docker rm -f kept
}

@test "leave and the removal of the networks leave nothing in Docker" {
    at 3 networkdb leave
    prints_no networkdb at 3 docker plugin ls
    prints_no 'app|old' at 3 docker network ls --format '{{.Name}}'
    eventually at 1 networkdb network rm app
    eventually at 1 networkdb network rm old
    for host in 1 2; do
        eventually prints_no 'app|old' at $host docker network ls --format '{{.Name}}'
        eventually prints_no networkdb at $host docker plugin ls
        eventually at $host networkdb status
    done
}
