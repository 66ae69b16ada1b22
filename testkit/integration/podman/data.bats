# Podman describes its mounts only after a start, so a second database of Compose runs without its name.

# bats file_tags=nightly, also:other-podmans

load ../lib/helpers
load ../lib/profiles
load ../lib/engine
load ../lib/system
load ../lib/podman

setup_file() {
    export HOSTS
    testkit hosts up "$HOSTS" --hosts 2 >/dev/null
    for host in 1 2; do start_podman $host; done
    copy_program 1
    copy_program 2
    form_cluster in_system 1 2
    in_system 1 networkdb network create app
    for host in 1 2; do eventually in_system $host podman network exists app; done
    in_system 2 podman run -d --name client --network app box sleep 1000
}

teardown_file() {
    remove_systems 1 2
    testkit hosts down "$HOSTS"
}

teardown() {
    [ -n "${BATS_TEST_COMPLETED:-}" ] || in_system 1 sh -c 'networkdb status --all; podman ps --all' || true
}

# Starts a container of the Compose service `shop/db` that answers with its name: database HOST NAME
database() {
    in_system "$1" podman run -d --name "$2" --network app --network-alias db --volume "$2:/data" --stop-signal KILL \
        --label com.docker.compose.project=shop --label com.docker.compose.service=db box nc -ll -p 80 -e sh -c "echo $2"
}

# Prints the number of addresses that `db` has. A client would sort them, and try only the first.
count_addresses() {
    in_system 2 podman exec client nslookup -type=a db. | grep -c '^Address: 10\.'
}

ask() {
    in_system 2 podman exec client nc -w 2 db 80
}

@test "a second database gets the name only when the first is removed" {
    database 1 first
    eventually prints first ask
    database 2 second
    eventually has_finding 'name-lost: second' in_system 2
    prints 1 count_addresses
    prints first ask
    in_system 1 podman rm --force first
    eventually prints second ask
    eventually in_system 2 networkdb status
}
