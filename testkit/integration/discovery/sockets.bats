# The sockets that list the containers of all hosts, and the guide for Prometheus. The tests build on each other.

# bats file_tags=nightly, also:newer-dockers, also:plain-engines

load ../lib/helpers
load ../lib/profiles
load ../lib/engine
load ../lib/guides
load ../lib/remedies

SOCKET=/run/networkdb/discovery/app/docker.sock
# Goes on for a while after SIGTERM.
SERVER='mkdir /www; echo "ready 1" >/www/metrics; httpd -p 8000 -h /www; trap "sleep 60" TERM; while :; do sleep 100 & wait; done'

setup_file() {
    export HOSTS
    routed_hosts 3
    for host in 1 2 3; do start_engine $host; done
    form_cluster at 1 2 3
}

teardown() {
    [ -n "${BATS_TEST_COMPLETED:-}" ] || for host in 1 2 3; do
        at $host sh -c 'networkdb status; grep -v audit /var/lib/networkdb/agent.log | tail -n 5; docker logs --tail 5 monitoring_prometheus_1' || true
    done
}

teardown_file() {
    stop_engines 1 2 3
    testkit hosts down "$HOSTS"
}

# Starts a server in the network: launch HOST NAME [OPTION...]
launch() {
    eventually at "$1" docker network inspect app
    at "$1" docker run -d --name "$2" --network app --expose 8000 "${@:3}" box sh -c "$SERVER" >/dev/null
}

# Succeeds if the socket of a host lists some containers: lists HOST NAMES [OPTION...]
lists() {
    local listed
    listed=$(at "$1" docker -H unix://$SOCKET ps --format '{{.Names}}' "${@:3}") || return
    [ "$(sort <<<"$listed" | xargs)" = "$2" ] || { echo "$listed"; false; }
}

@test "every host lists the containers of all, with the chosen labels only" {
    at 1 networkdb network create app
    launch 1 web --label prometheus.scrape=true
    for host in 1 2 3; do at $host test -d /run/networkdb/discovery -a ! -e /run/networkdb/discovery/app; done
    at 2 networkdb network update app --discovery
    launch 2 web --label prometheus.scrape=true --label traefik.users=hash --label my.password=word --env SECRET=environment
    launch 2 sick --health-cmd 'exit 1' --health-interval 100ms
    for host in 1 2 3; do eventually lists $host 'sick web web'; done
    eventually lists 3 sick --filter health=unhealthy
    inspect=(at 3 docker -H "unix://$SOCKET" inspect "$(at 2 docker inspect -f '{{.Id}}' web)")
    "${inspect[@]}" | grep traefik.users
    at 2 docker network connect bridge web
    prints_no 'password|environment|172\.17\.' "${inspect[@]}"
    at 3 networkdb network update app --discovery-prefix my.,prometheus.
    eventually lists 3 web --filter label=my.password=word
    prints_no traefik "${inspect[@]}"

    fails_with 'changes nothing' at 3 docker -H unix://$SOCKET stop sick
    fails_with 'ermission denied' at 2 setpriv --reuid 65534 --regid 65534 --clear-groups docker -H unix://$SOCKET ps
    at 2 curl -sS --unix-socket "$AGENT_SOCKET" "localhost/gettable?nid=$(at 2 networkdb network create app)&tname=discovery" >"$BATS_TEST_TMPDIR/table"
    grep 'total entries: 3' "$BATS_TEST_TMPDIR/table"
    prints_no password sh -c "grep -o 'v:\`[^\`]*' $BATS_TEST_TMPDIR/table | cut -c 4- | base64 -d | strings"
    [ "$(at 3 curl -s -o /dev/null -w '%{http_code}' --unix-socket $SOCKET "http://docker/_ping?$(printf '%020000d' 0)")" = 431 ]

    fails_with 'is withheld' at 3 docker -H unix://$SOCKET ps --filter label=traefik.users
    fails_with 'has the events only since' at 3 docker -H unix://$SOCKET events --since 1h --until 0s

    launch 2 ending
    eventually lists 1 'ending web web' --filter health=none
    at 2 docker kill --signal TERM ending
    eventually lists 1 'ending sick' --filter health=unhealthy
    at 2 docker rm -f sick ending
    eventually lists 1 'web web'
}

@test "neither a restart of an agent nor a rotation takes a container away" {
    at 1 docker -H unix://$SOCKET events --format '{{.Action}}' >"$BATS_TEST_TMPDIR/events" 2>&1 3>&- &
    eventually at 1 sh -c "docker rename web other; sleep 0.2; docker rename other web; grep rename $BATS_TEST_TMPDIR/events"
    at 2 networkdb down
    # It is declared down in this time.
    sleep 6
    at 2 networkdb up 3>&-
    lists 2 'web web'
    at 3 networkdb key rotate
    lists 3 'web web'
    lists 1 'web web'
    prints_no . sed /rename/d "$BATS_TEST_TMPDIR/events"
    at 1 networkdb down
    at 1 networkdb up 3>&-
    lists 1 'web web'
}

@test "Prometheus finds all agents and replicas" {
    for host in 1 2 3; do accept_token at $host; done
    at 2 curl -sSf -o /dev/null -H 'Host: host2.example.com:2000' -H "Authorization: Bearer $(at 2 cat /var/lib/networkdb/read.token)" localhost:2000/metrics
    start_prometheus at 1 docker-compose
    patiently query_gives 2 'sum(ready{job="app"})' at 1
    patiently query_gives 3 'count(networkdb_network_info{name="app", host=~"host[123]"})' at 1
    at 1 docker-compose -f /var/lib/monitoring/compose.yaml down
}

@test "discovery ends with its option, and keeps no network from being removed" {
    at 3 networkdb network update app --discovery=false
    for host in 1 2 3; do eventually at $host test ! -e $SOCKET; done
    for host in 1 2; do at $host docker rm -f web; done
    at 3 docker network create -d networkdb --ipam-driver networkdb -o discovery=true other
    eventually at 1 docker -H unix:///run/networkdb/discovery/other/docker.sock ps
    eventually at 2 networkdb network rm other
    eventually at 2 networkdb network rm app
    eventually at 1 networkdb status --all
}
