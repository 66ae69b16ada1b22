# Containers of Docker while engines, agents, shims and hosts are restarted and killed at random. Each kind of event happens once. If
# TESTKIT_STEPS is larger than their number, random ones follow. TESTKIT_SEED chooses other hosts and events.

# bats file_tags=nightly, also:newer-dockers

load ../lib/helpers
load ../lib/engine
load ../lib/system
load ../lib/remedies

setup_file() {
    export HOSTS
    testkit hosts up "$HOSTS" --hosts 2 >/dev/null
    for host in 1 2; do
        prepare_system $host
        boot $host
        in_system $host systemctl enable --now docker
        image | in_system $host docker import - box
    done
    form_cluster in_system 1 2
    in_system 1 networkdb network create app --subnet 10.60.0.0/24
    for host in 1 2; do
        eventually in_system $host docker network inspect app
        start $host "fixed$host" --ip "10.60.0.$((200 + host))"
        start $host "free$host"
    done
}

teardown_file() {
    remove_systems 1 2
    testkit hosts down "$HOSTS"
}

# Starts a container that pings the others all the time: start HOST NAME [OPTION...]
start() {
    # shellcheck disable=SC2016 # The shell of the container expands it.
    in_system "$1" docker run -d --name "$2" --network app --restart always --stop-signal KILL "${@:3}" box sh -c \
        'while :; do for name in fixed1 fixed2 free1 free2; do ping -c 1 -W 1 $name; done >/dev/null 2>&1; sleep 0.1; done'
}

# Succeeds if all containers run, reach each other by name, and have addresses of their own, and nothing else is left: is_well
is_well() {
    local host name addresses=()
    for host in 1 2; do
        for name in fixed free; do
            [ "$(in_system $host docker inspect -f '{{.State.Running}}' $name$host)" = true ] || return 1
            addresses+=("$(in_system $host docker inspect -f '{{.NetworkSettings.Networks.app.IPAddress}}' $name$host)")
            in_system $((3 - host)) docker exec "fixed$((3 - host))" ping -c 1 -W 1 $name$host || return 1
        done
        [ "$(in_system $host curl -s --unix-socket "$AGENT_SOCKET" localhost/v1/endpoints | grep -o '"name":' | wc -l)" = 2 ] || return 1
        prints_no '^dk' in_system "$host" ip -br link show type veth || return 1
    done
    [ "$(printf '%s\n' "${addresses[@]}" | sort -u | wc -l)" = 4 ] || return 1
    [ "${addresses[0]} ${addresses[2]}" = "10.60.0.201 10.60.0.202" ]
}

# Restarts or kills something on a host: disturb HOST EVENT
disturb() {
    # systemd does not start a service that has ended too often.
    in_system "$1" systemctl reset-failed
    case $2 in
        0) in_system "$1" systemctl restart docker ;;
        1) in_system "$1" systemctl kill --signal KILL docker ;;
        2) in_system "$1" systemctl restart networkdb ;;
        3) in_system "$1" systemctl kill --signal KILL networkdb ;;
        4) in_system "$1" systemctl kill --signal KILL networkdb-shim ;;
        5) in_system "$1" systemctl kill --signal STOP networkdb
            in_system "$1" docker restart "free$1" || true
            in_system "$1" systemctl kill --signal CONT networkdb
            # Docker 20.10 records the failed restart as a stop, so the agent only reports the container.
            [[ $(in_system "$1" docker version -f '{{.Server.Version}}') == 20.* ]] || return 0
            ALL=1 await_remedy 'container-left-stopped start' in_system "$1" "container free$1"
            # The shim waits only 100 ms for an agent that has missed its last call.
            eventually in_system "$1" sh -c "$REMEDY" ;;
        6) power_off "$1"
            boot "$1" ;;
        7) in_system "$1" docker rm -f "free$1"
            start "$1" "free$1" ;;
        8) in_system "$1" systemctl restart docker networkdb ;;
    esac
}

@test "containers survive random restarts and kills" {
    local seed=${TESTKIT_SEED:-1} step host event
    RANDOM=$seed
    for step in $(seq "${TESTKIT_STEPS:-9}"); do
        host=$((RANDOM % 2 + 1)) event=$((step <= 9 ? step - 1 : RANDOM % 9))
        echo "seed $seed, step $step: event $event on host $host"
        disturb $host $event
        eventually is_well || {
            for host in 1 2; do
                in_system $host docker ps -a
                in_system $host curl -s --unix-socket "$AGENT_SOCKET" localhost/v1/endpoints
                in_system $host ip -br link show type veth
                in_system $host journalctl -u networkdb --no-pager | grep -v audit | tail -n 30
            done
            return 1
        }
    done
}
