# A network that Compose removes and creates again is never more open than its user has requested.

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
    clear_cluster
}

# Succeeds if the network of the stack has a mode of isolation: is_isolated true|false
is_isolated() {
    at 1 networkdb network inspect shop_default -o json | jq -e "(.[0].isolated // false) == $1"
}

# Takes the stack down, and starts it again when its network has gone.
recreate_stack() {
    stack 1 down
    eventually prints_no shop_default at 1 networkdb network ls
    eventually lacks_network shop_default at 2
    stack 1 up -d web
}

@test "isolation from a command outlasts down and up, and isolation from the file ends with it" {
    write_stack 'driver_opts: {isolated: "true"}'
    stack 1 up -d web
    is_isolated true
    write_stack
    recreate_stack
    is_isolated false
    at 1 networkdb network update shop_default --isolated
    for _ in 1 2; do
        recreate_stack
        is_isolated true
    done
    everywhere shop_default
    launch 2 stranger shop_default
    stack 2 up -d db
    eventually answers 1 "$(container_of 1 web)" db
    run ! answers 2 stranger db "$(address_of 2 "$(container_of 2 db)")"
    all_is_good
}

# Does what `up` of Compose 2.26 does, which uses an existing network as it is: old_up HOST CONTAINER [OPTION-OF-THE-NETWORK...]
old_up() {
    at "$1" docker network inspect app >/dev/null || net "$1" --label com.docker.compose.version=2.26.1 "${@:3}" app
    launch "$1" "$2" app
}

# Does what `down` does while another host uses the network: old_down HOST CONTAINER
old_down() {
    at "$1" docker rm -f "$2"
    is_kept_after "$1" app at "$1" docker network rm app
}

@test "a Compose that never compares networks starts no container with outdated settings" {
    old_up 1 web
    everywhere app
    old_up 2 db
    subnet=$(at 1 docker network inspect -f '{{.IPAM.Config}}' app)
    old_down 1 web
    old_up 1 web
    eventually answers 1 web db
    version=$(at 1 docker version -f '{{.Server.Version}}')
    ((${version%%.*} < 25)) || prints "$subnet" at 1 docker network inspect -f '{{.IPAM.Config}}' app
    all_is_good
    old_down 1 web
    at 1 networkdb down
    at 1 networkdb up
    flush_networks
    fails_with 'another value of' old_up 1 web --internal
}
