# Hosts that have run containers before they got our networks.

# bats file_tags=nightly, also:newer-dockers

load ../lib/helpers
load ../lib/engine
load ../lib/stack
load ../lib/remedies
load ../lib/load

setup_file() {
    start_cluster
}

teardown_file() {
    stop_cluster
}

teardown() {
    touch "$BATS_TEST_TMPDIR/load.stop"
    [ -z "${EXPOSED:-}" ] || at 1 networkdb unexpose "$EXPOSED"
    clear_cluster
}

# Succeeds if the Docker of the hosts has at least a version: docker_is_at_least VERSION
docker_is_at_least() {
    printf '%s\n' "$1" "$(at 1 docker version -f '{{.Server.Version}}')" | sort --version-sort --check=quiet
}

# Runs the commands that the last `run` has advised.
take_advice() {
    echo "$output"
    [[ $output == *'run: '* ]]
    at 1 sh -ec "$(sed -n 's/.*run: //p' <<<"$output")" 3>&-
}

# Requires that a move is refused with a text, takes the advice, and moves: moves_after_advice NETWORK TEXT
moves_after_advice() {
    run -1 at 1 networkdb engine move "$1"
    [[ $output == *'nothing was moved'*"$2"* ]]
    take_advice
    run -0 at 1 networkdb engine move "$1"
}

# Prints the lines for a Compose file that the last `run` has printed.
advised_lines() {
    grep -E '^(networks:$|  [a-z]+:$|    [a-z]+: )' <<<"$output"
}

@test "a Compose project moves under load" {
    cat >"$BATS_TEST_TMPDIR/compose.yaml" <<'END'
services:
  proxy: {image: box, stop_signal: SIGKILL, ports: ["8080:80"], command: [nc, -ll, -p, "80", -e, nc, www, "80"]}
  web:
    image: box
    stop_signal: SIGKILL
    command: [sh, -c, "mkdir /www; echo shop >/www/index.html; exec httpd -f -h /www"]
    networks: {default: {aliases: [www]}}
  job: {image: box, stop_signal: SIGKILL, command: [nc, -ll, -p, "80", -e, sh, -c, echo job]}
END
    stack 1 up -d
    stack 1 stop job
    before=$(start_times at 1)
    run -0 at 2 networkdb network create shop_default
    [[ $output == *'on host host1, network shop_default is missing in docker'*'run: networkdb engine move shop_default'* ]]
    run -0 at 1 networkdb up 3>&-
    [[ $output == *'run: networkdb engine move shop_default'* ]]
    run -0 at 1 networkdb engine move shop_default --dry-run
    [[ $output == *'new addresses'*nginx*'would move '*job*proxy*web* ]]
    for_file=$(advised_lines)

    eventually on 2 curl -fsS 10.77.0.2:8080
    start_load 10.77.0.2:8080 on 2
    follow 'engine-network-taken engine move' at 1
    failed_for_at_most $((5 * SLOWNESS))
    [ "$(start_times at 1)" = "$before" ]
    [ "$(at 1 networkdb engine move shop_default)" = 'moved no containers' ]

    at 1 docker start "$(container_of 1 job)"
    launch 2 client shop_default
    eventually answers 2 client job
    [[ $(stack 1 version --short) == 1.* ]] || fails_with shop_default stack 1 up -d
    echo "$for_file" >>"$BATS_TEST_TMPDIR/compose.yaml"
    stack 1 up -d
    stack 1 restart
    eventually at 2 docker exec client wget -qO- proxy
    all_is_good
    eventually prints_no networkdb-move at 1 docker network ls
}

@test "the printed advice takes a Compose project with a named, internal network and a fixed address" {
    cat >"$BATS_TEST_TMPDIR/compose.yaml" <<'END'
services:
  web: {image: box, stop_signal: SIGKILL, command: [sleep, "1000"], networks: [back]}
  db:
    image: box
    stop_signal: SIGKILL
    command: [nc, -ll, -p, "80", -e, sh, -c, echo db]
    networks: {back: {ipv4_address: 10.91.0.9}}
networks:
  back: {name: private, internal: true, ipam: {config: [{subnet: 10.91.0.0/24, gateway: 10.91.0.254}]}}
END
    stack 1 up -d
    moves_after_advice private --internal
    [[ $output == *nginx*'10.91.0.9 ('*'moved '* ]]
    EXPOSED=private
    take_advice
    eventually receives db 10.91.0.9/80 at 1
    sed -i '/^networks:/,$d' "$BATS_TEST_TMPDIR/compose.yaml"
    # Compose 1 does not record the key of a named network.
    [[ $(stack 1 version --short) != 1.* ]] || printf 'networks:\n  back:\n' >>"$BATS_TEST_TMPDIR/compose.yaml"
    advised_lines >>"$BATS_TEST_TMPDIR/compose.yaml"
    stack 1 up -d
    stack 1 down
    stack 1 up -d
    launch 2 client private
    eventually answers 2 client db
    answers 2 client db 10.91.0.9
    all_is_good
}

@test "the first advice fits a bridge with IPv6, a range or reserved addresses" {
    fails_with 'Docker has no bridge typo' at 1 networkdb engine move typo
    at 1 docker network create --ipv6 --subnet fd00:92::/64 --label 'team=a; b' six
    launch 1 plain six
    moves_after_advice six '--subnet fd00:92::/64'
    [[ $(address_of 1 plain GlobalIPv6Address) == fd00:92::* ]]
    [ "$(at 1 docker network inspect -f '{{.Labels.team}}' six)" = 'a; b' ]

    at 1 docker network create --subnet 10.93.0.0/24 --ip-range 10.93.0.64/26 --aux-address printer=10.93.0.70 \
        --ipv6 --subnet fd00:93::/64 planned
    launch 1 first planned --ip 10.93.0.1
    launch 1 both planned --ip 10.93.0.9 --ip6 fd00:93::9
    launch 1 client planned
    moves_after_advice planned printer
    eventually answers 1 client first 10.93.0.1
    eventually answers 1 client both fd00:93::9
    all_is_good
}

@test "the refusal of a network that does not fit prints its replacement" {
    at 1 docker network create --internal app
    for name in one two; do launch 1 $name app; done
    at 1 networkdb network create app --subnet 10.94.0.0/24 --discovery --label team=red
    eventually has_networks 2 app
    moves_after_advice app 'The bridge is internal'
    [ "$(at 1 docker network inspect -f '{{.Internal}} {{.Labels.team}}' app)" = 'true red' ]
    [[ $(address_of 1 one) == 10.94.0.* ]]
    eventually at 1 test -S /run/networkdb/discovery/app/docker.sock
    eventually answers 1 one two

    at 1 docker network create guarded
    launch 1 three guarded
    at 1 networkdb network create guarded --isolated
    moves_after_advice guarded --isolated=watch
}

@test "a container that is also in an internal bridge keeps its ports" {
    at 1 docker network create front
    at 1 docker network create --internal back
    launch 1 proxy front -p 8080:80
    launch 1 db back
    at 1 docker network connect back proxy
    at 1 networkdb network create front
    if ! docker_is_at_least 25; then
        for flag in --dry-run ''; do
            fails_with 'internal bridge back. Move that bridge first' at 1 networkdb engine move front $flag
        done
        moves_after_advice back --internal
    fi
    at 1 networkdb engine move front
    eventually receives proxy 10.77.0.2/8080 at 2
    at 1 docker restart proxy
    eventually receives proxy 10.77.0.2/8080 at 2
    eventually answers 1 proxy db
    all_is_good
}

# Creates a container with a chosen MAC address. Newer clients refuse that flag for old daemons: create_with_mac NAME MAC
create_with_mac() {
    at 1 curl -fsS --unix-socket /run/docker.sock "localhost/containers/create?name=$1" -H 'Content-Type: application/json' -d '{
        "Image": "box", "Cmd": ["sleep", "1000"], "StopSignal": "KILL", "MacAddress": "'"$2"'",
        "HostConfig": {"NetworkMode": "app"}, "NetworkingConfig": {"EndpointsConfig": {"app": {"MacAddress": "'"$2"'"}}}}'
}

@test "a chosen MAC address survives a move, or the move is refused" {
    declare -A macs=([running]=02:11:22:33:44:01 [stopped]=02:11:22:33:44:02 [new]=02:11:22:33:44:03)
    at 1 docker network create app
    launch 1 plain app
    for name in "${!macs[@]}"; do create_with_mac "$name" "${macs[$name]}"; done
    at 1 docker start running stopped
    at 1 docker stop stopped
    at 1 networkdb network create app
    refused=()
    ! docker_is_at_least 25 || refused=(running stopped)
    ! docker_is_at_least 29.3 || refused=(stopped)
    for name in "${refused[@]}"; do
        fails_with "Container $name has a chosen MAC address" at 1 networkdb engine move app
        at 1 docker rm -f "$name"
    done
    at 1 networkdb engine move app
    for name in "${refused[@]}"; do create_with_mac "$name" "${macs[$name]}"; done
    for command in start restart; do
        for name in "${!macs[@]}"; do
            at 1 docker "$command" "$name"
            at 1 docker exec "$name" sh -c 'cat /sys/class/net/*/address' | grep "${macs[$name]}"
        done
    done
}

@test "a move names an interface that loses its name" {
    at 1 docker network create app
    at 1 docker create --name web box sleep 1000
    at 1 docker network connect --driver-opt com.docker.network.endpoint.ifname=lan0 app web
    at 1 networkdb network create app
    run -0 at 1 networkdb engine move app --dry-run
    [[ $output == *'container web loses the interface name lan0'* ]]
}

@test "a move is refused until it can keep all settings" {
    at 1 docker network create --subnet 10.90.0.0/24 app
    launch 1 fixed app --ip 10.90.0.9
    launch 1 random app -p 80
    at 1 docker create --name new --network app --network-alias fresh box nc -ll -p 80 -e sh -c 'echo new'
    fails_with 'networkdb network create app' at 1 networkdb engine move app
    at 1 networkdb network create app
    fails_with 'Container fixed has the fixed address 10.90.0.9, which is outside' at 1 networkdb engine move app
    fails_with 'Container random is published on a random host port' at 1 networkdb engine move app --dry-run
    launch 1 named app -h named
    fails_with 'Container named would keep its old address in /etc/hosts' at 1 networkdb engine move app
    answers 1 random fixed

    at 1 docker stop random named
    run -1 at 1 networkdb engine move app
    take_advice
    eventually at 2 sh -c 'docker network inspect app | grep 10.90.0.0/24'
    launch 2 rival app --ip 10.90.0.9
    fails_with '10.90.0.9, which is already in use' at 1 networkdb engine move app
    at 2 docker rm -f rival
    eventually at 1 networkdb engine move app --dry-run
    eventually has_finding 'engine-network-taken: docker network rm app' at 1
    at 1 networkdb engine move app
    reports_no 'any: docker network rm' at 1
    at 1 docker start new random
    launch 2 client app
    eventually answers 2 client fixed 10.90.0.9
    eventually answers 2 client new fresh
    all_is_good

    at 1 docker network create -o com.docker.network.bridge.host_binding_ipv4=127.0.0.1 private
    at 1 networkdb network create private
    fails_with host_binding_ipv4 at 1 networkdb engine move private
}

@test "a move continues after the agent was killed" {
    at 1 docker network create app
    for name in one two three four; do launch 1 $name app --network-alias $name.alias; done
    at 1 networkdb network create app
    agent=$(agent_of 1) since=$EPOCHREALTIME
    at 1 networkdb engine move app 3>&- &
    read -r < <(at 1 timeout 30 docker events --since "$since" --filter event=disconnect 3>&-)
    kill -KILL "$agent"
    eventually ended "$agent"
    at 1 docker network ls | grep networkdb-move
    at 1 networkdb up 3>&-
    launch 2 client app
    for name in one two three four; do eventually answers 2 client $name $name.alias; done
    at 1 networkdb engine move app
    all_is_good
}

@test "a container that ends during a move is named" {
    at 1 docker network create app
    at 1 docker run -d --name fragile --network app box sh -c 'while [ -e /sys/class/net/eth0 ]; do sleep 0.01; done'
    launch 1 sturdy app
    at 1 networkdb network create app
    fails_with 'container fragile has stopped' at 1 networkdb engine move app
    at 1 docker start fragile
    eventually answers 1 fragile sturdy
}

# bats test_tags=wireguard-process
@test "a host that cannot encrypt keeps its bridge" {
    needs_wireguard_process
    at 1 docker network create app
    for name in one two; do launch 1 $name app; done
    at 1 networkdb leave
    at 1 mount --bind /dev/null /dev/net/tun
    at 1 sh -c "$(at 2 networkdb invite)" 3>&-
    at 1 networkdb network create app --encrypted
    for flag in --dry-run ''; do
        fails_with 'this host cannot encrypt' at 1 networkdb engine move app $flag
    done
    answers 1 one two
    at 1 umount /dev/net/tun
    eventually at 1 networkdb engine move app
    eventually answers 1 one two
}

@test "a move is refused while Docker lacks its rules" {
    at 1 docker network create app
    launch 1 web app -p 8080:80 --restart always
    at 1 networkdb network create app
    at 1 nft flush ruleset
    for flag in --dry-run ''; do
        fails_with 'systemctl restart docker' at 1 networkdb engine move app $flag
    done
    at 1 docker port web 80
    stop_docker 1 TERM
    start_docker 1
    eventually at 1 networkdb engine move app --dry-run
    at 1 networkdb engine move app
    eventually on 2 sh -c 'busybox nc -w 2 10.77.0.2 8080 | grep web'
    lacks_network networkdb-trial at 1
}

@test "a container that loses its ports during a move is named" {
    at 1 docker network create app
    net 1 other
    launch 1 web app -p 8080:80
    # Docker creates its gateway network for this one.
    launch 1 early other
    at 1 networkdb network create app
    agent=$(agent_of 1) since=$EPOCHREALTIME
    fails_with 'web has moved, but has lost its published ports' at 1 networkdb engine move app 3>&- &
    move=$!
    read -r < <(at 1 timeout 30 docker events --since "$since" --filter event=disconnect 3>&-)
    kill -STOP "$agent"
    at 1 nft flush ruleset
    kill -CONT "$agent"
    wait "$move"
    stop_docker 1 TERM
    start_docker 1
}

# Succeeds if the answers to many connections come from certain containers: answered_by 'CONTAINER...' NAME
answered_by() {
    [ "$(at 1 docker exec client sh -c "for it in $(echo {1..24}); do nc -w 2 $2 80 || echo none; done" | sort -u | xargs)" = "$1" ]
}

@test "a name leads to the same host first, and an alias takes turns" {
    at 1 networkdb network create app
    everywhere app
    launch 1 client app
    for host in 1 2; do
        launch $host cache$host app --network-alias any
        at $host docker rename cache$host cache
    done
    eventually answered_by 'cache1 cache2' any
    eventually fails_with 'bad address' at 1 docker exec client nc cache2 80
    answered_by cache1 cache
    at 1 docker stop cache
    eventually answered_by cache2 cache
}

@test "a container in the namespace of another one serves while it is ready" {
    at 1 networkdb network create app
    everywhere app
    launch 1 client app
    for host in 1 2; do
        at $host docker run -d --name base --network app box sleep 1000
        launch $host task$host container:base -l networkdb.service=web --health-cmd '[ ! -e /sick ]' --health-interval 1s --health-retries 1
    done
    eventually answered_by 'task1 task2' web
    all_is_good
    at 1 docker exec task1 mkdir /sick
    eventually answered_by task2 web
    at 1 docker exec task1 busybox rmdir /sick
    # As the first process, the server ignores it.
    at 2 docker kill --signal TERM task2
    eventually answered_by task1 web
}

@test "a sidecar without labels does not drain its owner" {
    at 1 networkdb network create app
    everywhere app
    launch 1 client app
    launch 1 only app -l networkdb.service=web
    eventually answered_by only web
    # Docker makes its first check after 30 s.
    at 1 docker run -d --name side --network container:only --health-cmd false box sleep 1000
    all_is_good
    answered_by only web
    # As the first process, it ignores the signal.
    at 1 docker kill --signal TERM side
    all_is_good
    answered_by only web
}

@test "a sidecar starts after its refused owner" {
    at 1 networkdb network create app
    everywhere app
    at 1 docker run -d --name base --network app --restart always --stop-signal KILL box sleep 1000
    launch 1 side container:base --restart always
    launch 2 client app
    at 1 networkdb down
    stop_docker 1 TERM
    start_docker 1
    at 1 docker inspect -f '{{.State.Error}}' side | grep 'cannot join network'
    at 1 networkdb up 3>&-
    eventually answers 2 client side base
    all_is_good
}

@test "apply and join warn of a bridge" {
    at 2 docker network create app
    for flag in --dry-run ''; do
        run -0 at 1 sh -c "echo '{\"networks\": [{\"name\": \"app\"}]}' | networkdb apply $flag -"
        [[ $output == *'on host host2, '*'run: networkdb engine move app'* ]]
    done
    at 2 networkdb leave
    run -0 at 2 sh -c "$(at 1 networkdb invite)" 3>&-
    at 2 sh -ec "$(sed -n 's/.*warning: .* run: //p' <<<"$output")"
    carries app
}
