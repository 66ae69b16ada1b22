# Functions of the tests that run stacks on two Docker hosts.

# Starts hosts, by default two. The first two have Docker, and form a cluster: start_cluster [COUNT]
start_cluster() {
    export HOSTS
    testkit hosts up "$HOSTS" --hosts "${1:-2}" >/dev/null
    start_engine 1
    start_engine 2
    form_cluster at 1 2
}

stop_cluster() {
    stop_engines 1 2
    testkit hosts down "$HOSTS"
}

# Removes all containers and networks. After a failure, it first prints the state of the agents.
clear_cluster() {
    local host
    for host in 1 2; do
        [ -n "${BATS_TEST_COMPLETED:-}" ] || report "$host"
        at "$host" sh -c 'docker ps -aq | xargs -r docker rm -f' >/dev/null
    done
    eventually remove_networks
}

# Prints the findings of a host, and the end of its log: report HOST
report() {
    echo "== host $1"
    at "$1" networkdb status || true
    at "$1" grep -v audit /var/lib/networkdb/agent.log | tail -n 15
}

# Removes all networks, and succeeds if none is left.
remove_networks() {
    local host
    at 1 networkdb network ls | awk '$3 == "overlay" { print $1 }' | while read -r id; do
        at 1 networkdb network rm "$id"
    done
    for host in 1 2; do
        at "$host" sh -c 'docker network ls -q --filter type=custom | xargs -r docker network rm'
    done
    prints_no ' overlay ' at 1 networkdb network ls || return
    prints_no . at 1 docker network ls -q --filter driver=networkdb || return
    prints_no . at 2 docker network ls -q --filter driver=networkdb
}

# Creates a network of the cluster through Docker: net HOST ARGUMENT...
net() {
    at "$1" docker network create -d networkdb --ipam-driver networkdb "${@:2}"
}

# Waits until both engines have networks of the cluster: everywhere NAME...
everywhere() {
    eventually has_networks 1 "$@"
    eventually has_networks 2 "$@"
}

# Succeeds if an engine has networks of the cluster: has_networks HOST NAME...
has_networks() {
    local drivers
    drivers=$(at "$1" docker network inspect -f '{{.Driver}}' "${@:2}") || return
    [ "$(sort -u <<<"$drivers")" = networkdb ]
}

# Starts a container that sends its name to each client of port 80: launch HOST NAME NETWORK [OPTION...]
launch() {
    at "$1" docker run -d --name "$2" --network "$3" --stop-signal KILL "${@:4}" box nc -ll -p 80 -e sh -c "echo $2" >/dev/null
}

# Prints the address of a container with one network: address_of HOST CONTAINER [FIELD]
address_of() {
    at "$1" docker inspect -f "{{range .NetworkSettings.Networks}}{{.${3:-IPAddress}}}{{end}}" "$2"
}

# Succeeds if a container gets the answer of another one: answers HOST CLIENT SERVER [NAME-OR-ADDRESS]
answers() {
    [ "$(at "$1" docker exec "$2" nc -w 2 "${4:-$3}" 80)" = "$3" ]
}

# Waits until no host has a finding.
all_is_good() {
    eventually at 1 networkdb status
    eventually at 2 networkdb status
}

# Waits until both hosts are good, and new containers on them reach each other by name: carries NETWORK
carries() {
    everywhere "$1"
    all_is_good
    launch 1 "web-$1" "$1"
    launch 2 "db-$1" "$1"
    eventually answers 1 "web-$1" "db-$1"
    eventually answers 2 "db-$1" "web-$1"
    all_is_good
}

# Waits until both agents have handled the earlier changes of networks.
flush_networks() {
    at 1 networkdb network create barrier
    everywhere barrier
    eventually at 1 networkdb network rm barrier
    eventually lacks_network barrier at 1
    eventually lacks_network barrier at 2
}

# Writes the Compose file of the stack `shop`, with the services `web` and `db`: write_stack [SETTING-OF-THE-NETWORK]
write_stack() {
    cat >"$BATS_TEST_TMPDIR/compose.yaml" <<END
services:
  web: {image: box, stop_signal: SIGKILL, command: [nc, -ll, -p, "80", -e, sh, -c, echo web]}
  db: {image: box, stop_signal: SIGKILL, command: [nc, -ll, -p, "80", -e, sh, -c, echo db]}
networks:
  default:
    driver: networkdb
    ipam: {driver: networkdb}
    ${1:-}
END
}

# Runs Compose with that file: stack HOST ARGUMENT...
stack() {
    at "$1" docker-compose -p shop -f "$BATS_TEST_TMPDIR/compose.yaml" "${@:2}"
}

# Prints the container of a service: container_of HOST SERVICE
container_of() {
    at "$1" docker ps -aq --filter "label=com.docker.compose.service=$2"
}

# Runs a command that removes a network from an engine, and waits until the cluster has kept it: is_kept_after HOST NETWORK COMMAND...
is_kept_after() {
    local count="grep -c 'was removed from the engine .* network=$2 ' /var/lib/networkdb/agent.log" before
    before=$(at "$1" sh -c "$count || true")
    "${@:3}"
    eventually at "$1" sh -c "[ \$($count) -gt $before ]"
    flush_networks
}
