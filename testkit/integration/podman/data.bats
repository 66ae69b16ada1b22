# The name `db` leads to one set of data among the containers of root's Podman, its pods and a rootless user.

# bats file_tags=nightly, also:other-podmans

load ../lib/helpers
load ../lib/profiles
load ../lib/engine
load ../lib/system
load ../lib/podman

setup_file() {
    export HOSTS
    testkit hosts up "$HOSTS" --hosts 1 >/dev/null
    PODMAN_ROOT=$("$BATS_TEST_DIRNAME/../../../.ci/extend" "${TESTKIT_SUITE:-trixie}" "${FOR_ROOTLESS[@]}" podman-compose) start_podman 1
    copy_program 1
    init_cluster in_system 1
    in_system 1 networkdb network create app
    add_podman_user 1 deploy
    in_system 1 networkdb engine grant deploy app
    eventually root network exists app
    root run -d --name client --network app box sleep 1000
    database root first --network app --network-alias db
    eventually prints first ask db
}

teardown_file() {
    remove_systems 1
    testkit hosts down "$HOSTS"
}

teardown() {
    [ -n "${BATS_TEST_COMPLETED:-}" ] || in_system 1 sh -c 'networkdb status --all; podman ps --all' || true
}

root() {
    in_system 1 podman "$@"
}

user() {
    as_user 1 deploy podman "$@"
}

# Starts a container with a volume that answers with its name: database root|user NAME OPTION...
database() {
    "$1" run -d --name "$2" --volume "$2:/data" "${@:3}" box nc -ll -p 80 -e sh -c "echo $2"
}

ask() {
    root exec client nc -w 2 "$1" 80
}

# Prints the number of addresses that `db` has. A client would sort them, and try only the first.
count_addresses() {
    root exec client nslookup -type=a db. | grep -c '^Address: 10\.'
}

# Succeeds if `db` leads only to the first database, and the status has a text: has_only_first TEXT
has_only_first() {
    eventually in_system 1 sh -c "networkdb status | grep '$1'" || return
    prints 1 count_addresses && prints first ask db
}

@test "a second container does not get the name, also while the first is stopped or removed" {
    database root second --network app --network-alias db
    has_only_first 'only first on host1 has the names db'
    prints second ask second
    root stop first
    root restart second
    eventually prints second ask second
    fails_with "bad address 'db'" ask db
    root rm first
    eventually in_system 1 sh -c "networkdb status | grep 'second does not get the names db'"
    fails_with "bad address 'db'" ask db
    database root first --network app --network-alias db
    has_only_first 'only first on host1 has the names db'
    root rm --force second
}

@test "a pod has the data of its members" {
    root pod create --name pod --network app --network-alias db
    database root member --pod pod
    eventually prints member ask pod
    has_only_first 'only first on host1 has the names db'
    root pod rm --force pod
}

@test "a rootless container does not get the name, unless it has no data" {
    database user third --network app --network-alias db
    has_only_first 'user deploy: .*only first on host1 has the names db'
    user run -d --name plain --network app --network-alias db box nc -ll -p 80 -e sh -c 'echo plain'
    eventually prints 2 count_addresses
}
