# The remedies of findings about encryption, labels and swarm in Docker, and about requests that Docker refuses.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/engine
load ../lib/stack
load ../lib/remedies

setup_file() {
    export REFUSED=$BATS_FILE_TMPDIR/refused
    : >"$REFUSED"
    start_cluster
    at 2 python3 "$BATS_TEST_DIRNAME/../tools/authorizer.py" /run/docker/plugins/policy.sock "$REFUSED" >/dev/null 2>&1 3>&- &
    eventually at 2 test -S /run/docker/plugins/policy.sock
    stop_docker 2 TERM
    start_docker 2 --authorization-plugin policy
}

teardown_file() {
    stop_cluster
}

teardown() {
    : >"$REFUSED"
    testkit hosts fault clear "$HOSTS"
    clear_cluster
}

@test "a network is encrypted only in Docker" {
    at 1 networkdb up --encrypted=false 3>&-
    at 1 networkdb network create app --subnet 10.71.0.0/24
    everywhere app
    launch 1 web app
    eventually at 2 sh -c 'docker network rm app
        docker network create -d networkdb --ipam-driver networkdb --subnet 10.71.0.0/24 -o encrypted app'
    follow 'engine-network-not-encrypted' at 2
    at 1 networkdb network ls | grep ' app .* yes$'
    carries app
    eventually answers 2 db-app web
    at 1 networkdb up --encrypted 3>&-
}

@test "labels ask for ports that the service lacks" {
    net 1 app
    everywhere app
    launch 1 web app --label networkdb.service=web --label networkdb.publish=8080:80
    eventually receives web 10.77.0.3/8080 at 1
    launch 2 web app --label networkdb.service=web --label networkdb.publish=9090:80,9091:80
    follow 'label-ports-differ' at 2
    for port in 8080 9090 9091; do
        eventually receives web "10.77.0.2/$port" at 2
    done
    all_is_good
    # The service no longer ends with its containers.
    at 1 docker rm -f web
    at 2 docker rm -f web
    eventually at 1 networkdb service rm web
}

@test "a label asks for another scheduler" {
    net 1 app
    everywhere app
    launch 1 web app --label networkdb.service=web
    eventually at 1 networkdb service update --scheduler rr web
    launch 2 web app --label networkdb.service=web --label networkdb.scheduler=sh
    follow 'label-scheduler-differs' at 2
    all_is_good
    at 1 docker rm -f web
    at 2 docker rm -f web
    eventually at 1 networkdb service rm web
}

@test "an image has labels that count" {
    net 1 app
    image | at 1 docker import --change 'LABEL networkdb.service=web' - labelled
    at 1 networkdb up --image-labels 3>&-
    at 1 docker run -d --name web --network app labelled sleep 600
    ALL=1 await_remedy 'image-labels-applied' at 2
    at 1 sh -ec "$REMEDY" 3>&-
    eventually has_finding image-labels-ignored at 1
}

@test "Docker refuses to create a network" {
    echo "POST .*/networks/create" >"$REFUSED"
    at 1 networkdb network create app
    follow 'engine-network-missing' at 2
    all_is_good
    : >"$REFUSED"
    net 2 other
    carries other
}

@test "Docker has another network with the name of one for swarm" {
    at 2 docker network create app
    at 1 networkdb network create --swarm app
    follow 'swarm-name-taken' at 2
    carries app
}

@test "Docker does not say whether it is in a swarm" {
    echo "GET .*/info" >"$REFUSED"
    at 1 networkdb network create --swarm app
    await_remedy 'swarm-role-unknown' at 2
    fails_with 'against the policy' at 2 sh -ec "$REMEDY"
    : >"$REFUSED"
    shows 'Swarm: inactive' at 2
    carries app
}

@test "a network has a label that belongs to containers" {
    at 1 networkdb network create app --label networkdb.service=web
    follow 'label-on-network' at 1
    carries app
}
