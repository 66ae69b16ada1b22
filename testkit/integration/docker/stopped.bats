# The agent starts a container of Docker only if Docker or our driver has failed, and never one that a user has stopped.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/engine
load ../lib/stack
load ../lib/remedies

setup_file() {
    export HOSTS
    testkit hosts up "$HOSTS" --hosts 1 >/dev/null
    start_engine 1
    init_cluster at 1
    at 1 networkdb network create app
    eventually at 1 docker network inspect app
}

teardown_file() {
    stop_engines 1
    testkit hosts down "$HOSTS"
}

teardown() {
    at 1 networkdb up 3>&-
    at 1 sh -c 'docker ps -aq | xargs -r docker rm -f' >/dev/null
}

# Succeeds if exactly some containers run: running NAME...
running() {
    [ "$(at 1 docker ps --format '{{.Names}}' | sort | xargs | tee /dev/stderr)" = "$*" ]
}

# Kills the program of a container, as a crash does: crash NAME
crash() {
    kill -9 "$(at 1 docker inspect -f '{{.State.Pid}}' "$1")"
}

@test "a stopped container whose start has failed stays stopped when Docker and the agent forget the stop" {
    mkdir "$BATS_TEST_TMPDIR/app"
    printf '#!/bin/sh\nexec sleep 1000\n' >"$BATS_TEST_TMPDIR/app/run"
    chmod 755 "$BATS_TEST_TMPDIR/app/run"
    launch 1 old app --restart unless-stopped --publish 9000:80
    at 1 docker run -d --name broken --network app --restart unless-stopped --stop-signal KILL --volume "$BATS_TEST_TMPDIR/app:/app" box /app/run
    # An earlier restart by Docker is no evidence.
    for name in old broken; do crash $name; done
    eventually has_restarted old broken
    at 1 docker stop old broken
    launch 1 new app --publish 9000:80
    fails_with 'already allocated' at 1 docker start old
    at 1 networkdb down
    at 1 docker rm -f new
    stop_docker 1 TERM
    start_docker 1
    at 1 networkdb up 3>&-
    throughout 8 running

    # This start fails so late that Docker clears its record of the stop.
    chmod 644 "$BATS_TEST_TMPDIR/app/run"
    fails_with 'permission denied' at 1 docker start broken
    chmod 755 "$BATS_TEST_TMPDIR/app/run"
    at 1 sh -c 'networkdb down; networkdb up' 3>&-
    throughout 8 running
    at 1 networkdb status
    ALL=1 await_remedy 'container-left-stopped start' at 1 'container old'
    at 1 sh -ec "$REMEDY"
    ALL=1 await_remedy 'container-left-stopped update' at 1 'container broken'
    at 1 sh -ec "$REMEDY"
    running old
    ALL=1 eventually is_good_without container-left-stopped at 1
}

has_restarted() {
    [ "$(at 1 docker inspect -f '{{.RestartCount}} {{.State.Status}}' "$@" | uniq)" = '1 running' ]
}

@test "of the containers that our driver has refused, only those start that no user has stopped" {
    for name in crashed restarted stopped; do launch 1 $name app --restart always; done
    at 1 docker stop stopped
    at 1 networkdb down
    crash crashed
    # Docker 20.10 records a restart as a stop.
    if [[ $(at 1 docker version -f '{{.Server.Version}}') == 20.* ]]; then crash restarted; else run ! at 1 docker restart restarted; fi
    run ! at 1 docker start stopped
    run ! launch 1 new app --restart on-failure
    for name in crashed restarted; do eventually was_refused $name; done
    at 1 networkdb up 3>&-
    eventually running crashed new restarted
    throughout 5 running crashed new restarted
    ALL=1 await_remedy 'container-left-stopped start' at 1 'container stopped'
}

@test "a signal that a container has outlived is no stop" {
    for name in reloaded stopped; do
        at 1 docker run -d --name $name --network app --restart always --stop-signal QUIT box sh -c 'trap : HUP; trap exit QUIT; while :; do sleep 0.2; done'
        crash $name
    done
    eventually has_restarted reloaded stopped
    at 1 docker kill --signal HUP reloaded stopped
    at 1 docker stop stopped
    at 1 networkdb down
    crash reloaded
    run ! at 1 docker start stopped
    eventually was_refused reloaded
    at 1 networkdb up 3>&-
    eventually running reloaded
    throughout 5 running reloaded
}

was_refused() {
    [[ $(at 1 docker inspect -f '{{.State.Running}} {{.State.Error}}' "$1") == 'false '?* ]]
}
