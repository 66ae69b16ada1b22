# Containers of real Docker engines on networks of the cluster.

# bats file_tags=release, also:newer-dockers, also:plain-engines

load ../lib/helpers
load ../lib/engine
load ../lib/rules

setup_file() {
    export HOSTS
    testkit hosts up "$HOSTS" --hosts 3 >/dev/null
    for host in 1 2 3; do
        start_engine $host
    done
    form_cluster at 1 2 3
    at 1 networkdb network create app
    for host in 1 2 3; do
        eventually at $host docker network inspect app
    done
}

teardown_file() {
    stop_engines 1 2 3
    testkit hosts down "$HOSTS"
}

teardown() {
    for host in 1 2; do
        at $host sh -c 'docker ps -aq | xargs -r docker rm -f' >/dev/null
    done
}

# Starts a container that serves its name on port 80: serve_in HOST NAME [ARGUMENT...]
serve_in() {
    local host=$1 name=$2
    shift 2
    at "$host" docker run -d --name "$name" --network app --stop-signal KILL "$@" box sh -c "while :; do echo $name | nc -l -p 80 >/dev/null; done" >/dev/null
}

# Succeeds if a container finds another one by name: finds HOST CONTAINER NAME
finds() {
    at "$1" docker exec "$2" ping -c 1 -W 1 "$3"
}

@test "containers of two engines find each other by name" {
    serve_in 1 web
    serve_in 2 db --network-alias database
    for name in db db.app database; do
        eventually finds 1 web $name
    done
    eventually finds 2 db web
    [ "$(at 2 docker exec db sh -c 'nc web 80 </dev/null')" = web ]
    # The first process of a container finds them, too.
    for _ in 1 2 3 4 5; do
        [ "$(at 2 docker run --rm --network app box nc web 80 </dev/null)" = web ]
    done
}

@test "names of containers follow docker rename" {
    serve_in 1 blue --hostname first
    serve_in 1 green
    serve_in 2 client
    id=$(at 1 docker ps -q --filter name=blue)
    # Docker's own networks have these names, too.
    eventually finds 2 client "$id"
    eventually finds 2 client first
    answers() { [ "$(at 2 docker exec client sh -c "nc $1 80 </dev/null")" = "$2" ]; }
    at 1 docker rename blue web
    eventually at 1 sh -c "curl -s --unix-socket $AGENT_SOCKET localhost/v1/endpoints | grep '\"web\"'"
    eventually answers web blue
    at 1 sh -c 'docker rename web old && docker rename green web'
    eventually answers web green
    eventually answers old blue
    # They exchange their names.
    at 1 sh -c 'docker rename web new && docker rename old web && docker rename new old'
    eventually answers web blue
    eventually answers old green
}

@test "published ports, requested addresses and further networks work as usual" {
    subnet=$(at 1 docker network inspect -f '{{(index .IPAM.Config 0).Subnet}}' app)
    ip=${subnet%.*}.77
    serve_in 1 web --ip "$ip" -p 8080:80
    [ "$(at 1 docker inspect -f '{{.NetworkSettings.Networks.app.IPAddress}}' web)" = "$ip" ]
    [ "$(on 3 timeout 5 bash -c 'cat </dev/tcp/10.77.0.2/8080')" = web ]
    at 2 docker network create other
    at 2 docker run -d --name friend --network other box sleep 1000
    serve_in 2 db
    at 2 docker network connect other db
    eventually finds 2 db friend
    eventually finds 2 db web
    at 2 docker network connect --alias late app friend
    eventually finds 1 web late
    at 2 docker network disconnect app friend
    eventually fails_with "bad address 'late'" finds 1 web late
    finds 1 web db
    at 2 docker rm -f friend db
    at 2 docker network rm other
}

@test "containers keep their network while agents and engines are restarted" {
    serve_in 1 web --restart always
    serve_in 2 db
    eventually finds 2 db web
    at 1 networkdb down
    finds 2 db web
    at 1 networkdb up
    finds 2 db web
    for signal in TERM KILL; do
        stop_docker 1 $signal
        start_docker 1
        eventually finds 2 db web
    done
    [ "$(at 1 curl -s --unix-socket "$AGENT_SOCKET" localhost/v1/endpoints | grep -o '"name":' | wc -l)" = 1 ]
}

@test "Docker starts and stops while the agent hangs, and its containers return with the agent" {
    serve_in 1 web --restart always
    serve_in 2 db
    eventually finds 2 db web
    agent=$(agent_of 1)
    kill -STOP "$agent"
    run -125 at 1 docker run -d --name late --network app --restart always --stop-signal KILL box sleep 1000
    [[ $output == *"the networkdb agent does not answer"* ]]
    # Without an answer for Docker, each of these takes 15 s and more.
    local begun=$SECONDS
    stop_docker 1 TERM
    local stopped=$SECONDS
    start_docker 1
    kill -CONT "$agent"
    ((stopped - begun < 15 && SECONDS - stopped < 15))
    eventually finds 2 db web
    eventually finds 2 db late
}

@test "an agent that stops refuses no container with an error of its own" {
    pool=$(at 1 docker network inspect -f '{{(index .IPAM.Config 0).Subnet}}' app)
    ipam() {
        at 1 curl -sS --unix-socket /run/docker/plugins/networkdb.sock -d "{\"PoolID\": \"$pool\", \"Address\": \"$2\"}" "localhost/IpamDriver.$1"
    }
    gets_address() {
        answer=$(ipam RequestAddress '')
        [[ $answer =~ \"Address\":\"([0-9.]+) ]] && ipam ReleaseAddress "${BASH_REMATCH[1]}"
    }
    # An unfinished request keeps the agent for a second after its node has closed.
    sleep 5 | at 1 curl -s --unix-socket "$AGENT_SOCKET" -H Expect: -T - localhost/v1/networks/none/tables/none/entries/none 3>&- &
    gets_address
    kill "$(agent_of 1)"
    for _ in {1..1000}; do
        gets_address || break
    done
    at 1 networkdb down
    at 1 networkdb up
    echo "$answer"
    [[ $answer == *'the networkdb agent does not answer'* ]]
}

@test "an altered rule that guards the bridges of Docker is repaired" {
    serve_in 1 web
    for table in 'inet networkdb-'{docker,engines}; do
        eventually rules_of "$table" at 1
        alter "$table" at 1
        eventually prints_no 7e57 rules_of "$table" at 1
    done
}

@test "a container can have a certain MAC address" {
    serve_in 1 web
    # Newer clients need a newer engine for this option.
    at 2 /usr/bin/docker run -d --name db --network app --mac-address 02:11:22:33:44:55 box sleep 1000
    eventually finds 1 web db
    at 1 docker exec web arp -n | grep -q 02:11:22:33:44:55
}

# Runs Compose with three services: compose HOST ARGUMENT...
compose() {
    at "$1" env IMAGE=box docker-compose -f "$BATS_TEST_DIRNAME/compose/compose.yaml" "${@:2}"
}

# Succeeds if the first service of the example reaches the others: serves HOST
serves() {
    [ "$(at 3 curl -s --max-time 5 "http://10.77.0.$(($1 + 1)):8080")" = "web api db" ]
}

# bats test_tags=push
@test "services of a Compose file run on three hosts, and on one" {
    # With TESTKIT_AT_ONCE all hosts create the network at the same time. Version 1 of Compose fails if it appears in between, and
    # Docker before version 25 can then have it twice.
    local services=(web api db) processes=()
    if [ -z "${TESTKIT_AT_ONCE:-}" ]; then
        eventually compose 1 up -d web 3>&-
        eventually at 2 docker network inspect compose_default
        eventually at 3 docker network inspect compose_default
    fi
    for host in 1 2 3; do
        eventually compose $host up -d "${services[host - 1]}" 3>&- &
        processes+=($!)
    done
    for process in "${processes[@]}"; do
        wait "$process"
    done
    eventually serves 1
    compose 2 up -d web
    eventually at 3 sh -c 'networkdb service ls | grep "^web .* 2/2 "'
    eventually serves 3
    for host in 1 2 3; do
        compose $host down -t 0
    done
    compose 2 up -d
    eventually serves 2
    eventually at 1 docker network inspect compose_default
    compose 2 down -t 0
    eventually lacks_network compose_default at 1
}

@test "networks of swarm work on the same hosts" {
    at 1 docker swarm init --advertise-addr 10.77.0.2
    at 2 docker swarm join --token "$(at 1 docker swarm join-token -q worker)" 10.77.0.2:2377
    at 1 docker network create -d overlay --attachable swarm
    at 1 docker run -d --name one --network swarm box sleep 1000
    at 2 docker run -d --name two --network swarm box sleep 1000
    serve_in 2 db
    eventually at 1 docker exec one ping -c 1 -W 1 two
    at 1 docker network connect app one
    eventually finds 1 one db
    at 1 docker exec one ping -c 1 -W 1 two
    at 1 docker rm -f one
    at 2 docker rm -f two
    at 1 docker network rm swarm
    at 2 docker swarm leave
    at 1 docker swarm leave --force
}

@test "tools accept the name of a network and its id in Docker" {
    serve_in 1 web
    at 1 networkdb config set network-diagnostic-port 2000 3>&-
    # shellcheck disable=SC2153 # helpers.bash sets it.
    eventually at 1 curl -sf "$AGENT/ready"
    for network in app "$(at 1 docker network inspect -f '{{.Id}}' app)"; do
        at 1 diagnosticClient -net "$network" -t sd
        [[ $(at 1 curl -s --unix-socket "$AGENT_SOCKET" "localhost/networkpeers?nid=$network") == *"total entries: 1"* ]]
        at 1 ssd "$network"
    done
}

@test "an engine gives the networks back" {
    serve_in 1 web
    run -0 at 1 networkdb engine status
    echo "$output"
    [[ $output == *"connected; networks: 1, endpoints: 1" ]]
    run -1 at 1 networkdb engine remove
    [[ $output == *"network app"*"has active endpoints"* ]]
    at 1 docker rm -f web
    at 1 networkdb engine remove
    lacks_network app at 1
    at 1 networkdb network inspect app
    at 1 networkdb up
    eventually at 1 docker network inspect app
}

@test "networks follow the cluster" {
    at 1 networkdb network create second --internal
    eventually at 2 docker network inspect second
    serve_in 2 db
    fails_with 'in use' at 1 networkdb network rm app
    at 2 docker rm -f db
    at 1 networkdb network rm second
    eventually lacks_network second at 2
}

@test "a network that is created in Docker exists on all hosts" {
    at 1 docker network create -d networkdb --ipam-driver networkdb --label team=red third
    eventually at 2 docker network inspect third
    [ "$(at 2 docker network inspect -f '{{.Labels.team}}' third)" = red ]
    at 1 docker run -d --name one --network third box sleep 1000
    at 2 docker run -d --name two --network third box sleep 1000
    eventually finds 2 two one
    # It is in use on the other host, so it returns.
    at 1 docker rm -f one
    at 1 docker network rm third
    eventually at 1 docker network inspect third
    at 2 docker rm -f two
    at 1 docker network rm third
    eventually lacks_network third at 2
}

# bats test_tags=push
@test "containers have an IPv6 address if the network has one" {
    at 1 networkdb network create both --subnet 10.66.0.0/24 --subnet fd66::/64
    eventually at 1 docker network inspect both
    eventually at 2 docker network inspect both
    at 1 docker run -d --name one --network both box sleep 1000
    at 2 docker run -d --name two --network both box sleep 1000
    ip=$(at 1 docker inspect -f '{{.NetworkSettings.Networks.both.GlobalIPv6Address}}' one)
    [[ $ip == fd66::* ]]
    eventually at 2 docker exec two ping -6 -c 1 -W 1 "$ip"
    at 1 docker rm -f one
    at 2 docker rm -f two
    # Its agent may still be removing the last container.
    eventually at 1 networkdb network rm both

    # Docker requests the IPv6 addresses of a network that it has created itself.
    at 1 docker network create -d networkdb --ipam-driver networkdb --ipv6 --subnet 10.67.0.0/24 --subnet fd67::/64 six
    eventually at 2 docker network inspect six
    at 2 docker run -d --name two --network six box sleep 1000
    local processes=()
    for name in six1 six2 six3 six4; do
        at 1 docker run -d --name $name --network six box sleep 1000 3>&- &
        processes+=($!)
    done
    for process in "${processes[@]}"; do
        wait "$process"
    done
    for name in six1 six2 six3 six4; do
        ip=$(at 1 docker inspect -f '{{.NetworkSettings.Networks.six.GlobalIPv6Address}}' $name)
        [[ $ip == fd67::* ]]
        eventually at 2 docker exec two ping -6 -c 1 -W 1 "$ip"
    done
}

@test "recorded calls of several versions of Docker have valid answers" {
    local networks=(10.50.0.0/24 10.51.0.0/16 10.52.0.0/24 10.70.0.0/24 10.71.0.0/24 10.90.0.0/24 10.91.0.0/24 10.99.0.0/24)
    for subnet in "${networks[@]}"; do
        local number=${subnet#10.}
        number=${number%%.*}
        at 3 networkdb network create "recorded$number" --subnet "$subnet" --subnet "fd00:$number::/64"
        eventually at 3 docker network inspect "recorded$number"
    done
    at 3 python3 "$BATS_TEST_DIRNAME/replay.py" "$BATS_TEST_DIRNAME/calls.jsonl"
}
