# Docker's prune and the networks of the cluster.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/engine
load ../lib/services

setup_file() {
    export HOSTS
    testkit hosts up "$HOSTS" --hosts 1 >/dev/null
    start_engine 1
    init_cluster at 1
}

teardown_file() {
    at 1 networkdb leave --force
    stop_engines 1
    testkit hosts down "$HOSTS"
}

@test "a prune spares the network of a command, and docker network rm removes it" {
    at 1 networkdb network create --subnet 10.60.0.0/24 --internal batch
    at 1 docker network create -d networkdb --ipam-driver networkdb stack
    eventually at 1 docker network inspect batch
    eventually at 1 networkdb network inspect stack
    at 1 docker system prune -f | grep -x batch
    eventually prints_no stack at 1 networkdb network ls
    eventually at 1 docker run --rm --network batch box sleep 0
    at 1 docker network rm batch
    eventually prints_no batch at 1 networkdb network ls
}

@test "a name in another case is no other network" {
    at 1 networkdb network create app
    fails_with 'network app exists, and names are equal regardless of case' at 1 networkdb network create APP
}

@test "a label in another case joins the service" {
    at 1 networkdb service create --network app shop
    at 1 docker run -d --name upper --network app --label networkdb.service=SHOP box httpd -f
    eventually is_listed shop 1/1 at 1
    eventually at 1 networkdb status
    at 1 docker rm -f upper
}
