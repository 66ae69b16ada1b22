# A manager and a worker with the Debian package, on hosts where systemd starts the services. The tests build on each other.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/engine
load ../lib/system
load ../lib/services
load swarm

at() {
    in_system "$@"
}

setup_file() {
    export HOSTS
    routed_hosts 2
    strip_programs networkdb ssd diagnosticClient
    for version in 1 2; do
        mv "$(package_of "$BATS_FILE_TMPDIR/programs" $version)" "$BATS_FILE_TMPDIR/$version.deb"
    done
    PATH=/usr/local/bin:/usr/sbin:/usr/bin:$PATH
    for host in 1 2; do
        prepare_system $host
        boot $host
        at $host systemctl enable --now docker
        image | at $host docker import - box
        install_version $host 1
    done
    at 1 docker swarm init --advertise-addr 10.77.0.2
    join_swarm 2
    form_cluster at 1 2
}

teardown() {
    touch "$BATS_TEST_TMPDIR/stop"
    [ -z "${BATS_TEST_COMPLETED:-}" ] || return 0
    at 1 docker service ps --no-trunc web || true
    for host in 1 2; do
        at $host sh -c 'networkdb status; docker network ls; journalctl -n 15 -u networkdb -u docker' || true
    done
}

teardown_file() {
    remove_systems 1 2
    testkit hosts down "$HOSTS"
}

install_version() {
    at "$1" sh -c 'cat >/root/new.deb && dpkg --install /root/new.deb' <"$BATS_FILE_TMPDIR/$2.deb"
}

# Succeeds if both hosts serve the two tasks, and have nothing else.
all_is_well() {
    local host
    [ "$(at 2 networkdb ps | grep -c '^web\.')" = 2 ] || return
    for host in 1 2; do
        outside_gets "host1 $OUTSIDE,host2 $OUTSIDE" tcp 10.77.0.$((host + 1)) 8080 || return
        [ "$(at $host curl -s --unix-socket "$AGENT_SOCKET" localhost/v1/services | grep -o ':80": *1' | wc -l)" = 2 ] || return
        at $host networkdb status || return
    done
}

# Starts the Docker of host 2, and prints how long that takes: time_docker CASE
time_docker() {
    local start
    start=$(date +%s%3N)
    at 2 systemctl start docker
    echo "# Docker starts in $(($(date +%s%3N) - start)) ms $1" >&3
    at 2 docker plugin ls | grep 'networkdb-swarm:latest .* true'
}

@test "the agent installs the plugin with the rights of its unit" {
    at 1 networkdb network create --swarm app
    await_swarm_network app 1 2
    service create --name web --network app --mode global --hostname '{{.Node.Hostname}}' \
        --container-label networkdb.publish=8080:80 box sh -c "$SERVER"
    eventually all_is_well
    at 2 ssd --agent /run/docker/netns/networkdb.sock app gossip-consistency
}

@test "an upgrade of the agents loses no request, and needs no new plugin" {
    plugin=$(at 2 docker plugin ls -q)
    start_load 8080 10.77.0.2 10.77.0.3
    install_version 1 2
    install_version 2 2
    eventually all_is_well
    no_request_failed
    service update --force web
    eventually all_is_well
    [ "$(at 2 docker plugin ls -q)" = "$plugin" ]
}

@test "after a power cut of the manager, its task returns and nothing is stale" {
    power_off 1
    eventually outside_gets "host2 $OUTSIDE" tcp 10.77.0.3 8080
    boot 1
    at_last all_is_well
}

@test "the plugin is replaced if it hangs" {
    at 2 pkill -STOP --exact --full '/networkdb swarm-plugin'
    at_last at 2 sh -c 'journalctl -u networkdb | grep "plugin for swarm hangs"'
    service update --force web
    at_last all_is_well
}

@test "Docker starts with its plugin while the agent is missing or hangs" {
    at 2 systemctl stop docker
    time_docker 'with the agent'
    at_last all_is_well
    at 2 systemctl stop docker networkdb
    time_docker 'without the agent'
    at 2 systemctl start networkdb
    at_last all_is_well
    at 2 systemctl stop docker
    at 2 systemctl kill --signal STOP networkdb
    time_docker 'with a hung agent'
    at 2 systemctl kill --signal CONT networkdb
    at_last all_is_well
}

@test "leave removes the plugin, with --force also while tasks run" {
    fails_with 'Stop the containers first' at 2 networkdb leave
    at 2 docker plugin ls | grep networkdb-swarm
    at 2 networkdb leave --force
    prints_no networkdb at 2 docker plugin ls
    service rm web
    # The last host has the only copy of the network. Wait until no task is a further reason to refuse.
    eventually fails_with 'networkdb: no other host' at 1 networkdb leave
    at 1 networkdb leave --force
    prints_no networkdb at 1 docker plugin ls
    # Docker cannot remove the config network after the power cut.
    prints_no '^app(-local)?$' at 1 docker network ls --format '{{.Name}}'
}
