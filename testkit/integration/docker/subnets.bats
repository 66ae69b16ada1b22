# A stack whose file has no subnets gets its earlier ones after `down` and `up`.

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

setup() {
    cat >"$BATS_TEST_TMPDIR/compose.yaml" <<'END'
services:
  web: {image: box, stop_signal: SIGKILL, command: [nc, -ll, -p, "80", -e, sh, -c, echo web], networks: [front, back]}
  db: {image: box, stop_signal: SIGKILL, command: [nc, -ll, -p, "80", -e, sh, -c, echo db], networks: [back]}
networks:
  front: {driver: networkdb, ipam: {driver: networkdb}}
  back: {driver: networkdb, ipam: {driver: networkdb}, enable_ipv6: true}
END
}

teardown() {
    clear_cluster
}

# Runs Compose for a project: project HOST NAME ARGUMENT...
project() {
    at "$1" docker-compose -p "$2" -f "$BATS_TEST_TMPDIR/compose.yaml" "${@:3}"
}

# Starts a project so that its networks are created one at a time, also by Compose 5.4 and later: up_in_turn HOST NAME
up_in_turn() {
    project "$1" "$2" up -d db
    project "$1" "$2" up -d
}

# Prints the name and the subnets of each network of the cluster.
subnets() {
    at 1 networkdb network ls | awk '$3 == "overlay" { print $2, $4 }' | sort
}

# Succeeds if the cluster and the Docker of a host have the networks that `subnets` has printed: has_subnets HOST LIST
has_subnets() {
    local name nets
    diff <(subnets) - <<<"$2" || return
    while read -r name nets; do
        at "$1" docker network inspect -f '{{range .IPAM.Config}}{{println .Subnet}}{{end}}' "$name" | grep . | sort |
            paste -sd , | diff - <(echo "$nets") || return
    done <<<"$2"
}

# Waits until both hosts have lost the networks that match a pattern: are_gone PATTERN
are_gone() {
    eventually prints_no "$1" at 1 networkdb network ls
    eventually prints_no "$1" at 2 networkdb network ls
    eventually prints_no "$1" at 1 docker network ls
    eventually prints_no "$1" at 2 docker network ls
}

needs_names() {
    (($(at 1 docker version -f '{{.Server.Version}}' | cut -d . -f 1) >= 25)) || lacks 'this Docker does not lock names; set TESTKIT_DOCKER'
}

@test "each network of a stack gets its subnets back, also after a restart of the agent" {
    up_in_turn 1 shop
    before=$(subnets)
    [[ $before == 'shop_back 10.'*,fd*'shop_front 10.'* ]]
    project 1 shop down
    up_in_turn 1 shop
    eventually has_subnets 1 "$before"
    project 1 shop down
    are_gone shop_
    at 1 networkdb down
    at 1 networkdb up 3>&-
    up_in_turn 1 shop
    has_subnets 1 "$before"
    eventually answers 1 "$(container_of 1 web)" db
    all_is_good
}

@test "a subnet does not return if another network or a route of a host has it" {
    project 1 mail up -d db
    before=$(subnets)
    IFS=' ,' read -r _ four six < <(grep mail_back <<<"$before")
    project 1 mail down
    are_gone mail_
    at 2 networkdb network create other --subnet "$four"
    at 2 ip route add "$six" dev eth0
    eventually at 1 sh -c "curl -s --unix-socket $AGENT_SOCKET localhost/v1/hosts | grep -F $six"
    project 1 mail up -d db
    subnets | grep '^mail_back 10\..*,fd'
    prints_no "mail_.*($four|$six)" subnets
    all_is_good
    at 2 ip route del "$six"
}

@test "networks that are created at the same moment get different subnets" {
    pids=()
    for number in {1..8}; do
        net 1 "n$number" 3>&- &
        pids+=($!)
    done
    for pid in "${pids[@]}"; do wait "$pid"; done
    everywhere n{1..8}
    has_subnets 1 "$(subnets)"
    [ "$(subnets | cut -d ' ' -f 2 | sort -u | wc -l)" = 8 ]
}

# bats test_tags=docker28
@test "stacks get their own subnets back in any order and on any host, and a new stack takes none of them" {
    needs_names
    project 1 one up -d web
    project 1 two up -d db
    everywhere one_back
    project 2 one up -d db
    before=$(subnets)
    project 1 two down
    project 2 one down
    project 1 one down
    are_gone 'one_|two_'
    project 1 new up -d db
    project 2 two up -d db
    project 2 one up -d db
    project 1 one up -d web
    project 1 new down
    are_gone new_
    eventually has_subnets 1 "$before"
    eventually has_subnets 2 "$before"
    eventually answers 1 "$(container_of 1 web)" db
    # The search for the name leaves no network and no error in Docker.
    [ "$(at 2 docker network ls --filter driver=null --format '{{.Name}}')" = none ]
    prints_no 'configuration network' cat "$BATS_FILE_TMPDIR/engine2/log"
    all_is_good
}

# bats test_tags=docker28
@test "a network that is created together with a returning one never gets its subnet" {
    needs_names
    net 1 old
    everywhere old
    read -r _ earlier < <(subnets)
    at 1 docker network rm old
    are_gone old
    pids=()
    for name in new{1..4} old; do
        net 1 "$name" 3>&- &
        pids+=($!)
    done
    for pid in "${pids[@]}"; do wait "$pid"; done
    everywhere new{1..4} old
    prints_no "^new. $earlier" subnets
}
