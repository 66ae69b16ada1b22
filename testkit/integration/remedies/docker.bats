# The remedies of findings about Docker, its networks and its containers.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/engine
load ../lib/stack
load ../lib/remedies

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

@test "Docker has another network with the name" {
    at 2 docker network create taken
    at 1 networkdb network create taken
    follow 'engine-network-taken network rm' at 2
    carries taken
    # The last command removes the network of the cluster instead.
    at 2 docker network create kept
    at 1 networkdb network create kept
    follow 'engine-network-taken networkdb network rm' at 2
    eventually lacks_network kept at 1
    all_is_good
    at 2 docker network inspect kept
}

@test "an internal bridge takes the default route of a container" {
    (($(at 1 docker version -f '{{.Server.Version}}' | cut -d . -f 1) < 25)) || lacks 'only a Docker before version 25 has this fault; set TESTKIT_DOCKER'
    net 1 front
    at 1 docker network create --internal back
    launch 1 web front --publish 8080:80
    at 1 docker network connect back web
    follow 'container-without-gateway' at 1
    eventually receives web 10.77.0.2/8080 at 2
    carries front
}

@test "a network has no IPv4 subnet" {
    at 1 networkdb network create six --subnet fd00:6::/64
    follow 'engine-needs-ipv4' at 2
    eventually at 2 networkdb status
    at 2 networkdb up
    eventually has_finding engine-needs-ipv4 at 2
    at 1 networkdb network rm six
    at 1 networkdb network create six --subnet fd00:6::/64 --subnet 10.60.0.0/24
    carries six
}

@test "the cluster cannot have a network of Docker" {
    net 2 'my app'
    follow 'engine-network-invalid' at 2
    lacks_network 'my app' at 2
    net 2 app
    carries app
}

@test "the cluster refuses a network of Docker" {
    net 2 networkdb-gateway
    follow 'engine-network-undefined' at 2
    all_is_good
    net 2 app
    carries app
}

@test "a subnet overlaps docker_gwbridge" {
    at 2 docker network create --subnet 10.70.0.0/24 docker_gwbridge
    at 1 networkdb network create app --subnet 10.70.0.0/24 --label networkdb.hides-routes=yes
    follow 'engine-gateway-overlaps' at 2
    carries app
}

@test "a network is created again with another subnet while a host uses it" {
    net 1 --subnet 10.71.0.0/24 app
    everywhere app
    launch 1 web app
    eventually at 2 sh -c 'docker network rm app; docker network create -d networkdb --ipam-driver networkdb --subnet 10.72.0.0/24 app'
    eventually has_finding 'engine-network-differs: other subnets' at 2
    at 1 docker rm -f web
    at 2 docker network rm app
    at 1 docker network rm --force app
    eventually prints_no ' app ' at 2 networkdb network ls
    eventually lacks_network app at 2
    net 2 --subnet 10.72.0.0/24 app
    carries app
    [[ $(address_of 1 web-app) == 10.72.0.* ]]
}

@test "a network becomes internal while containers use it" {
    at 1 networkdb network create app
    everywhere app
    launch 2 db app
    at 1 curl -sS --unix-socket "$AGENT_SOCKET" --fail-with-body -X PUT --json '{"internal": true}' localhost/v1/definitions/networks/app
    eventually has_finding engine-network-not-internal at 2
    at 2 docker rm -f db
    is_internal() { [ "$(at 2 docker network inspect -f '{{.Internal}}' app)" = true ]; }
    eventually is_internal
    carries app
}

@test "a container with a restart policy does not start" {
    net 1 --subnet 10.73.0.0/24 app
    everywhere app
    launch 2 fixed app --restart always --ip 10.73.0.9
    stop_docker 2 TERM
    eventually at 1 docker run --rm --network app --ip 10.73.0.9 box sleep 0
    launch 1 rival app --ip 10.73.0.9
    start_docker 2
    follow 'container-not-started' at 2
    carries app
    answers 2 db-app rival
}

@test "the address of a container is given away while its host is removed" {
    at 1 networkdb network create app
    everywhere app
    launch 2 db app
    node=$(at 2 sed -n 's/.*"node_id": *"\([^"]*\)".*/\1/p' /var/lib/networkdb/node.json)
    at 2 sh -c 'networkdb down && rm /var/lib/networkdb/state.redb'
    eventually at 1 networkdb leave --node "$node" --force
    eventually at 1 docker run --rm --network app --ip "$(address_of 2 db)" box sleep 0
    launch 1 rival app --ip "$(address_of 2 db)"
    # Otherwise the agent can connect the container before it has joined, and then reports a conflict of addresses.
    dockerd=$(at 2 cat /run/docker.pid)
    kill -STOP "$dockerd"
    at 2 sh -c "$(at 1 networkdb invite)" 3>&-
    kill -CONT "$dockerd"
    follow 'container-not-reclaimed' at 2
    eventually answers 1 rival db
    eventually answers 2 db rival
    all_is_good
}

@test "a partition gives two containers one address" {
    at 1 networkdb network create app --subnet 10.74.0.0/24 --ip-range 10.74.0.128/25
    everywhere app
    testkit hosts fault add "$HOSTS" 'partition=1|2'
    for host in 1 2; do
        eventually has_finding down at "$host"
        launch "$host" "web$host" app --ip 10.74.0.9
    done
    testkit hosts fault clear "$HOSTS"
    patiently find_host container-not-connected at
    at "$FOUND" docker rm -f "web$FOUND"
    launch "$FOUND" "web$FOUND" app
    eventually answers 1 web1 web2
    eventually answers 2 web2 web1
    all_is_good
}

@test "Docker hangs" {
    at 1 networkdb network create app
    everywhere app
    docker=$(at 2 cat /run/docker.pid)
    kill -STOP "$docker"
    await_remedy 'engine-silent' at 2 || { kill -CONT "$docker"; false; }
    kill -CONT "$docker"
    shows 'CONTAINER ID' at 2
    carries app
}

@test "the socket for Docker is removed" {
    at 1 networkdb network create app
    everywhere app
    at 2 rm /run/docker/plugins/networkdb.sock
    follow 'shim-unreachable' at 2
    carries app
}
