# Names in the containers of real Docker engines, and the shim that answers them.

# bats file_tags=nightly, also:newer-dockers, also:plain-engines

load ../lib/helpers
load ../lib/engine

setup_file() {
    export HOSTS
    testkit hosts up "$HOSTS" --hosts 2 >/dev/null
    for host in 1 2; do
        start_engine $host
    done
    stop_docker 2 TERM
    start_docker 2 --live-restore
    form_cluster at 1 2
    at 1 networkdb network create zone --subnet 10.61.0.0/24
    for host in 1 2; do
        eventually at $host docker network inspect zone
    done
    at 2 docker network create own --subnet 10.62.0.0/24
    start 1 far --network zone --ip 10.61.0.50 --network-alias db
    start 2 near --network own --ip 10.62.0.50 --network-alias db
    start 2 client --network own
    at 2 docker network connect zone client
    CLIENT=$(pid_of 2 client)
    export CLIENT
    eventually answers "NOERROR 10.61.0.50" "$CLIENT" A far
}

teardown_file() {
    stop_engines 1 2
    testkit hosts down "$HOSTS"
}

# Starts a container: start HOST NAME [ARGUMENT...]
start() {
    at "$1" docker run -d --name "$2" --stop-signal KILL "${@:3}" box sleep 1000 >/dev/null
}

# Prints the first process of a container: pid_of HOST NAME
pid_of() {
    at "$1" docker inspect -f '{{.State.Pid}}' "$2"
}

# Prints a line for the reply to each name: ask PID UDP|TCP|UDP,TCP TYPE NAME...
ask() {
    python3 "$BATS_TEST_DIRNAME/../tools/ask.py" "$@"
}

# Succeeds if a container gets a reply over UDP and over TCP: answers REPLY PID TYPE NAME
answers() {
    diff <(printf '%s\n' "$1" "$1") <(ask "$2" UDP,TCP "$3" "$4")
}

# Prints the process of a host's shim, which the log names: shim_of HOST
shim_of() {
    at "$1" grep -o 'shim started pid=[0-9]*' /run/networkdb/netns/shim.log | tail -n 1 | cut -d = -f 2
}

# Succeeds if a metric of host 2 has a value that matches a pattern: has_metric NAME PATTERN
has_metric() {
    at 2 curl -s --unix-socket "$AGENT_SOCKET" localhost/metrics | grep -E "^networkdb_$1 $2\$"
}

@test "names of other hosts, of Docker and of the outside resolve over UDP and TCP" {
    answers "NOERROR 10.61.0.50" "$CLIENT" A FAR.zone
    answers "NOERROR" "$CLIENT" AAAA far
    answers "NOERROR" "$CLIENT" MX far
    answers "NOERROR far.zone." "$CLIENT" PTR 50.0.61.10.in-addr.arpa
    answers "NOERROR 10.62.0.50" "$CLIENT" A near
    answers "NOERROR near.own." "$CLIENT" PTR 50.0.62.10.in-addr.arpa
    [ "$(ask "$CLIENT" UDP A example.com)" = NXDOMAIN ]
    [ "$(ask "$CLIENT" UDP TXT far near)" = $'NXDOMAIN\nNXDOMAIN' ]
    eventually has_metric 'dns_queries_total\{outcome="local"\}' '[1-9][0-9]*'
    eventually has_metric 'dns_queries_total\{outcome="engine"\}' '[1-9][0-9]*'
}

@test "a name has more addresses than fit into a datagram" {
    # A long name leaves room for 15.
    local label name
    label=$(printf 'x%.0s' {1..60})
    name=$label.$label
    at 1 networkdb network create "$name" --subnet 10.63.0.0/24
    # shellcheck disable=SC2016 # The inner shell expands it.
    at 1 bash -ec 'for number in {1..16}; do
        ip netns add r$number
        networkdb attach --network $0 --name r$number --alias $0 --netns /run/netns/r$number
    done' "$name"
    eventually at 2 docker network inspect "$name"
    start 2 counter --network "$name"
    has_all() { [ "$(ask "$(pid_of 2 counter)" UDP A "$name.$name" | wc -w)" = 17 ]; }
    eventually has_all
}

@test "a container resolves the aliases that it would resolve on Docker's bridge" {
    local aliases=(_ldap._tcp Upper -dash '*.star' a+b=c 10.9.9.9 'with space' 'a@b' "$(printf 'long.%.0s' {1..40})end")
    start 1 odd --network zone "${aliases[@]/#/--network-alias=}"
    at 1 docker network create plain
    start 1 model --network plain "${aliases[@]/#/--network-alias=}"
    expected=$(ask "$(pid_of 1 model)" UDP A "${aliases[@]}" uPPER | cut -d ' ' -f 1)
    [[ $expected == NOERROR* ]]
    is_same() { diff <(echo "$expected") <(ask "$CLIENT" UDP A "${aliases[@]}" uPPER | cut -d ' ' -f 1); }
    eventually is_same
}

@test "networks are searched in Docker's order, and links come first" {
    eventually answers "NOERROR 10.62.0.50" "$CLIENT" A db
    answers "NOERROR 10.61.0.50" "$CLIENT" A db.zone
    start 2 linked --network own
    at 2 docker network connect --link far:near zone linked
    eventually answers "NOERROR 10.61.0.50" "$(pid_of 2 linked)" A near
}

@test "Docker's name server answers a container that has left our networks" {
    start 2 guest --network own
    pid=$(pid_of 2 guest)
    has_no_rules() { prints_no networkdb-names nsenter --net -t "$pid" nft list tables; }
    for is_down in false true; do
        at 2 docker network connect zone guest
        eventually answers "NOERROR 10.61.0.50" "$pid" A far
        if $is_down; then at 2 networkdb down; fi
        at 2 docker network disconnect zone guest
        if $is_down; then
            answers "NOERROR 10.62.0.50" "$pid" A near
            [ "$(ask "$pid" UDP A far)" = NXDOMAIN ]
            at 2 networkdb up
        fi
        eventually has_no_rules
        answers "NOERROR 10.62.0.50" "$pid" A near
    done
}

@test "names of Docker follow its restart while the agent is down" {
    answers "NOERROR 10.62.0.50" "$CLIENT" A near
    at 2 networkdb down
    stop_docker 2 TERM
    answers "NOERROR 10.61.0.50" "$CLIENT" A far
    [ "$(ask "$CLIENT" UDP A example.com)" = NXDOMAIN ]
    start_docker 2 --live-restore
    eventually answers "NOERROR 10.62.0.50" "$CLIENT" A near
    at 2 networkdb up
}

@test "a shim whose socket was deleted gives way to that of the next agent" {
    start 2 before --network zone
    shim=$(shim_of 2)
    at 2 rm /run/networkdb/netns/shim.sock
    at 2 networkdb down
    at 2 networkdb up
    eventually answers "NOERROR 10.61.0.50" "$CLIENT" A far
    eventually ended "$shim"
    eventually has_metric shim_up 1
    start 2 after --network zone
}

@test "a shim that hangs is reported and replaced" {
    eventually has_metric shim_up 1
    shim=$(shim_of 2)
    kill -STOP "$shim"
    eventually has_finding shim-hangs at 2
    eventually has_metric shim_replacements_total 1
    eventually answers "NOERROR 10.61.0.50" "$CLIENT" A far
    answers "NOERROR 10.62.0.50" "$CLIENT" A near
    [ "$(shim_of 2)" != "$shim" ]
    start 2 later --network zone
    eventually reports_no 'shim-[a-z-]*' at 2
}
