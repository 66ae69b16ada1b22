# The agent starts a container of Podman only if Podman or our plugin has failed, and never one that a user has stopped.

# bats file_tags=nightly, also:other-podmans

load ../lib/helpers
load ../lib/engine
load ../lib/system
load ../lib/profiles
load ../lib/podman
load ../lib/remedies

setup_file() {
    export HOSTS
    testkit hosts up "$HOSTS" --hosts 1 >/dev/null
    start_podman 1
    copy_program 1
    init_cluster in_system 1
    in_system 1 networkdb network create app
    eventually podman network exists app
}

teardown_file() {
    remove_systems 1
    testkit hosts down "$HOSTS"
}

teardown() {
    [ -n "${BATS_TEST_COMPLETED:-}" ] || in_system 1 sh -c 'networkdb status --all; podman ps --all' || true
    in_system 1 systemctl start networkdb
    podman pod rm --all --force --time 0 >/dev/null
    podman rm --all --force --time 0 >/dev/null
}

podman() {
    in_system 1 podman "$@"
}

# Starts a container with a restart policy: launch NAME [OPTION...]
launch() {
    podman run -d --name "$1" --restart always "${@:2}" box sleep 1000
}

# Succeeds if exactly some containers run, apart from those that hold a pod: running NAME...
running() {
    [ "$(podman ps --format '{{.Names}}' | grep -v infra | sort | xargs | tee /dev/stderr)" = "$*" ]
}

# Succeeds if a container has a value: has NAME FORMAT VALUE
has() {
    [ "$(podman inspect --format "$2" "$1")" = "$3" ]
}

@test "a stopped container whose start has failed stays stopped after a reboot" {
    in_system 1 mkdir /srv/data
    launch old --network app -v /srv/data:/data
    launch refused --network app
    podman stop old refused
    in_system 1 rmdir /srv/data
    run ! podman start old
    in_system 1 sh -c 'mkdir /srv/data; systemctl stop networkdb; systemctl disable podman-restart'
    fails_with 'does not answer' podman start refused
    reboot 1
    eventually in_system 1 networkdb status
    throughout 10 running
    for name in old refused; do
        ALL=1 await_remedy 'container-left-stopped start' in_system 1 "container $name"
    done
}

@test "a container that ends without a record of the stop and without a restart is only reported" {
    launch db --network app
    # An earlier restart by Podman is no evidence.
    in_system 1 kill -9 "$(podman inspect --format '{{.State.Pid}}' db)"
    eventually has db '{{.RestartCount}} {{.State.Status}}' '1 running'
    eventually in_system 1 sh -c 'networkdb ps | grep ^db'
    # `podman stop --service` of Podman 5.8 leaves the same state: it stops the container, and does not set the flag.
    # shellcheck disable=SC2016 # The shell of the host expands it.
    in_system 1 sh -ec 'systemctl kill --signal STOP networkdb; podman stop db
        python3 -c "import sqlite3, sys; db = sqlite3.connect(sys.argv[1]); db.execute(sys.argv[2]); db.commit()" "$0" "$1"
        systemctl kill --signal CONT networkdb' /var/lib/containers/storage/db.sql \
        "update ContainerState set JSON = json_remove(cast(JSON as text), '\$.stoppedByUser')"
    has db '{{.State.StoppedByUser}}' false
    ALL=1 await_remedy 'container-left-stopped start' in_system 1 'container db'
    throughout 10 running
}

@test "containers and pods that were refused before the first agent has run are started" {
    podman pod create --name group --network app --restart always
    launch alone --network app
    podman run -d --name member --pod group box sleep 1000
    in_system 1 systemctl disable networkdb
    reboot 1
    run ! podman start alone member
    in_system 1 systemctl enable --now networkdb
    eventually running alone member
}
