# Containers on networks of the cluster, with common settings of Docker.

# bats file_tags=nightly, also:newer-dockers

load ../lib/helpers
load ../lib/engine

setup_file() {
    export HOSTS
    testkit hosts up "$HOSTS" --hosts 2 >/dev/null
    start_engine 1
    init_cluster at 1
    command=$(at 1 networkdb invite)
    on 2 sh -c "$command"
    at 1 networkdb network create app
    eventually at 1 docker network inspect app
    ip netns add "$HOSTS-db"
    on 2 networkdb attach --network app --name db --netns "/run/netns/$HOSTS-db"
}

teardown_file() {
    stop_engines 1
    remove_containers
    testkit hosts down "$HOSTS"
}

# Starts Docker with a setting, and a container that is found by name, and finds others: check SETTING
check() {
    echo "{$1}" >"$BATS_TEST_TMPDIR/daemon.json"
    stop_docker 1 TERM
    start_docker 1 --config-file "$BATS_TEST_TMPDIR/daemon.json"
    eventually at 1 docker network inspect app
    at 1 docker run -d --name web --network app --publish 8080:80 --stop-signal KILL box sh -c 'while :; do echo web | nc -l -p 80 >/dev/null; done'
    eventually on 2 networkdb run --network app --name client -- ping -c 1 -W 1 web
    at 1 docker exec web ping -c 1 -W 1 db
}

# Succeeds if the published port of the container is reachable from the other host.
is_published() {
    [ "$(on 2 timeout 5 bash -c 'cat </dev/tcp/10.77.0.2/8080')" = web ]
}

teardown() {
    at 1 docker rm -f web || true
}

@test "bip: another subnet for Docker's own bridge" {
    check '"bip": "172.30.0.1/24"'
    eventually is_published
}

@test "dns: other name servers" {
    check '"dns": ["10.77.0.250"]'
    eventually is_published
}

@test "icc: containers of Docker's own bridge are separated" {
    check '"icc": false'
    eventually is_published
}

@test "iptables: Docker changes no packet filter" {
    check '"iptables": false'
}

@test "userland-proxy: only the packet filter forwards ports" {
    check '"userland-proxy": false'
    eventually is_published
}

@test "live-restore: containers outlive Docker" {
    check '"live-restore": true'
    at 1 docker network create other
    at 1 docker run -d --name friend --network other box sleep 1000
    at 1 docker network connect other web
    eventually at 1 docker exec web ping -c 1 -W 1 friend
    stop_docker 1 TERM
    on 2 networkdb run --network app --name client -- ping -c 1 -W 1 web
    start_docker 1 --config-file "$BATS_TEST_TMPDIR/daemon.json"
    on 2 networkdb run --network app --name client -- ping -c 1 -W 1 web
    at 1 docker exec web ping -c 1 -W 1 db    # Docker's own name server has another port now.
    eventually at 1 docker exec web ping -c 1 -W 1 friend
    at 1 docker rm -f friend web
    at 1 docker network rm other
}

# bats test_tags=docker28
@test "default-network-opts: published ports stay on loopback" {
    at 1 docker network rm --force docker_gwbridge
    check '"default-network-opts": {"bridge": {"com.docker.network.bridge.host_binding_ipv4": "127.0.0.1"}}'
    [ "$(at 1 docker port web)" = '80/tcp -> 127.0.0.1:8080' ]
    run ! is_published
    at 1 sh -c 'docker rm -f web; docker network rm docker_gwbridge'
}
