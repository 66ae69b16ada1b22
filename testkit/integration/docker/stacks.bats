# The cases of docker/networks.bats that restart Docker, or need Compose, swarm or a partition.

# bats file_tags=nightly, also:newer-dockers

load ../lib/helpers
load ../lib/engine
load ../lib/stack

setup_file() {
    start_cluster
}

teardown_file() {
    stop_cluster
}

teardown() {
    testkit hosts fault clear "$HOSTS"
    clear_cluster
}

@test "compose down on one host leaves the stopped services of another one intact" {
    write_stack
    stack 1 up -d web
    everywhere shop_default
    stack 2 up -d db
    stack 2 stop
    stack 1 down
    flush_networks
    stack 1 up -d web
    stack 2 up -d db
    eventually answers 1 "$(container_of 1 web)" db
    all_is_good
}

@test "a changed network of a Compose file is refused until the stack was down on all hosts" {
    write_stack
    stack 1 up -d web
    everywhere shop_default
    stack 2 up -d db
    write_stack 'internal: true'
    is_kept_after 1 shop_default stack 1 down
    # Version 1 compares the settings. Later ones create the network, and the agent refuses the container.
    run ! stack 1 up -d web
    grep -E 'needs to be recreated|another value of .internal.* on all hosts' <<<"$output"
    stack 1 down
    stack 2 down
    eventually lacks_network shop_default at 1
    eventually lacks_network shop_default at 2
    stack 1 up -d web
    everywhere shop_default
    stack 2 up -d db
    eventually answers 1 "$(container_of 1 web)" db
    fails_with unreachable at 1 docker exec "$(container_of 1 web)" ping -c 1 "$NAME_SERVER"
    fails_with unreachable at 2 docker exec "$(container_of 2 db)" ping -c 1 "$NAME_SERVER"
    all_is_good
}

# Succeeds if Docker could not start a container: was_refused HOST CONTAINER
was_refused() {
    [[ $(at "$1" docker inspect -f '{{.State.Running}} {{.State.Error}}' "$2") == 'false '?* ]]
}

@test "a refused container with a restart policy starts when the cause has ended" {
    net 1 --subnet 172.28.0.0/24 app
    everywhere app
    launch 2 fixed app --restart always --ip 172.28.0.9
    launch 1 client app
    stop_docker 2 TERM
    eventually at 1 docker run --rm --network app --ip 172.28.0.9 box sleep 0
    launch 1 rival app --ip 172.28.0.9
    start_docker 2
    eventually was_refused 2 fixed
    eventually has_finding 'container-not-started: fixed' at 2
    at 1 docker rm -f rival
    eventually answers 1 client fixed
    all_is_good
}

@test "containers have names if Docker has a mount namespace of its own" {
    stop_docker 2 TERM
    at 2 unshare --mount --propagation private dockerd --exec-root /run/snap.docker >>"$BATS_FILE_TMPDIR/engine2/log" 2>&1 3>&- &
    eventually at 2 docker version
    net 1 app
    everywhere app
    launch 1 web app
    launch 2 db app
    eventually answers 1 web db
    eventually answers 2 db web
    all_is_good
    at 2 docker rm -f db
    stop_docker 2 TERM
    start_docker 2
}

@test "two networks with one name after a partition are reported, and keep no other network out" {
    testkit hosts fault add "$HOSTS" 'partition=1|2'
    for host in 1 2; do
        eventually has_finding down at "$host"
        net "$host" shop
        eventually at "$host" networkdb network inspect shop
        launch "$host" "web$host" shop
    done
    testkit hosts fault clear "$HOSTS"
    eventually has_finding 'network-name-shared: shop' at 1
    eventually has_finding 'network-name-shared: shop' at 2
    for name in net{1..8}; do
        at 1 networkdb network create "$name"
    done
    everywhere net{1..8}
}

@test "the name of an overlay of swarm is refused on a manager, and is reported if another host takes it" {
    at 1 docker swarm init --advertise-addr 10.77.0.2
    at 1 docker network create -d overlay swarmed
    fails_with swarmed at 1 networkdb network create swarmed
    # Host 2 is not in the swarm.
    at 2 networkdb network create swarmed
    for name in net{1..8}; do
        at 2 networkdb network create "$name"
    done
    everywhere net{1..8}
    eventually has_finding 'engine-network-taken: swarmed; docker network rm' at 1
    at 1 docker network rm swarmed
    everywhere swarmed
    all_is_good
    at 1 docker swarm leave --force
}

# bats test_tags=docker28
@test "a network without IPv4 is refused" {
    version=$(at 1 docker version -f '{{.Server.Version}}')
    ((${version%%.*} >= 28)) || lacks "Docker $version has no networks without IPv4; set TESTKIT_DOCKER"
    fails_with IPv4 net 1 --ipv4=false --ipv6 --subnet fd00:28::/64 app
}
