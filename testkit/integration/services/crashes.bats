# Containers that their engine restarts again and again. Host 1 has Docker, and host 2 Podman.

# bats file_tags=nightly, also:newer-dockers, also:other-podmans

load ../lib/helpers
load ../lib/engine
load ../lib/system
load ../lib/profiles
load ../lib/podman
load ../lib/services
load ../lib/remedies

setup_file() {
    export HOSTS
    testkit hosts up "$HOSTS" --hosts 2 >/dev/null
    prepare_system 1
    boot 1
    in_system 1 systemctl start docker
    image | in_system 1 docker import - box
    start_podman 2
    copy_program 1
    copy_program 2
    form_cluster in_system 1 2
    in_system 1 networkdb network create app
    eventually in_system 1 docker network inspect app
    eventually in_system 2 podman network exists app
}

teardown() {
    [ -n "${BATS_TEST_COMPLETED:-}" ] || in_system 1 sh -c 'networkdb status --all; networkdb service ls; networkdb ps --wide' || true
}

teardown_file() {
    remove_systems 1 2
    testkit hosts down "$HOSTS"
}

# Starts a container with a restart policy: launch HOST ENGINE NAME SCRIPT [OPTION...]
launch() {
    in_system "$1" "$2" run -d --name "$3" --network app --restart always --stop-signal KILL "${@:5}" box sh -c "$4"
}

# Succeeds if a command of networkdb prints a line that matches a pattern of `grep -E`: shows PATTERN ARGUMENT...
shows() {
    { in_system 1 networkdb "${@:2}" || true; } | tee /dev/stderr | grep -E -- "$1"
}

@test "replicas that keep crashing are reported with their exit codes, until their user stops them" {
    launch 1 docker steady "$(server steady)" --label networkdb.service=web
    launch 1 docker stopped "$(server stopped)" --label networkdb.service=web
    eventually is_listed web 2/2 in_system 2
    in_system 1 docker stop stopped
    eventually is_listed web 1/2 in_system 2
    shows 'stopped on host1, stopped$' service inspect web
    in_system 1 docker rm stopped
    eventually is_listed web 1/1 in_system 2
    in_system 1 networkdb status --all
    shows '^steady +host1 .* web +ready +docker +[0-9]+ s +box$' ps --wide

    launch 1 docker fast 'exit 3' --label networkdb.service=web
    launch 2 podman slow 'sleep 2; exit 4' --label networkdb.service=web,admin
    eventually shows '^web .* 1/3 .*fast \(exit code 3\), slow \(exit code 4\)$' service ls
    eventually shows '^admin .* 0/1 .*slow \(exit code 4\)$' service ls
    eventually shows 'slow on host2, .*crashing with exit code 4; .* in admin' service inspect web
    await_remedy 'replica-crashing' in_system 1 'fast; web; 3'
    in_system 1 sh -c "$REMEDY"
    FILTER='--service ADMIN --host 10.77.0.3' eventually has_event 'finding-began/replica-crashing: host2; slow; web; admin; 4' in_system 1
    throughout 10 has_finding 'replica-crashing: slow' in_system 2

    in_system 1 docker stop fast
    eventually in_system 2 podman stop slow
    eventually in_system 1 networkdb status --all
    eventually is_listed web 1/3 in_system 1
    prints_no CRASHING in_system 1 networkdb service ls
}

@test "a replica stays reported after its policy has given up, and check and ps name it" {
    launch 1 docker client 'sleep 1000'
    launch 1 docker one 'exit 8' --label networkdb.service=spent --restart on-failure:2 --network-alias first
    launch 2 podman two 'exit 9' --label networkdb.service=spent --restart on-failure:2
    eventually in_system 1 sh -c 'docker inspect -f "{{.State.Status}} {{.RestartCount}}" one | grep "exited 2"'
    eventually in_system 2 sh -c 'podman inspect -f "{{.State.Status}} {{.RestartCount}}" two | grep "exited 2"'
    eventually shows '^spent .* 0/2 .*one \(exit code 8\), two \(exit code 9\)$' service ls
    throughout 8 shows '^spent .* 0/2 ' service ls
    shows 'container (one|two) on host[12] keeps crashing, with exit code [89]' check client spent:80
    shows 'container one on host1 keeps crashing, with exit code 8' check client first:80
    in_system 1 networkdb ps 2>&1 | grep 'keep crashing.*: one, two'
    in_system 1 docker rm -f one client
    in_system 2 podman rm two
    eventually in_system 1 networkdb status --all
}

@test "a container in no service is a problem too, and a repeated job is none" {
    launch 1 docker job 'exit 0'
    launch 1 docker worker 'sleep 1; exit 5'
    await_remedy 'container-crashing' in_system 1 'worker; 5'
    in_system 1 sh -c "$REMEDY"
    run -1 in_system 1 networkdb status
    [[ $output != *'container job'* ]]
    in_system 1 docker rm -f worker
}

# Installs and starts a unit that runs a new container after each exit: unit HOST ENGINE NAME SCRIPT
unit() {
    case $2 in
    docker) in_system "$1" sh -c "cat >/run/systemd/system/$3.service" <<END ;;
[Service]
ExecStart=/usr/bin/docker run --rm --name $3 --network app --label networkdb.service=$3 box sh -c "$4"
END
    podman) in_system "$1" sh -c "mkdir -p /run/containers/systemd; cat >/run/containers/systemd/$3.container" <<END ;;
[Container]
Image=localhost/box
ContainerName=$3
Network=app
Label=networkdb.service=$3
StopTimeout=1
Exec=sh -c "$4"
END
    esac
    in_system "$1" sh -ec "mkdir -p /run/systemd/system/$3.service.d
        printf '[Unit]\nStartLimitIntervalSec=0\n[Service]\nRestart=always\nRestartSec=1\n' >/run/systemd/system/$3.service.d/restart.conf
        systemctl daemon-reload; systemctl start --no-block $3"
}

@test "replicas that systemd replaces after each crash are reported, until their units stop" {
    unit 1 docker api 'exit 6'
    unit 2 podman site 'exit 7'
    eventually --within 60 shows '^api .* 0/1 .*api \(exit code 6\)$' service ls
    eventually --within 60 shows '^site .* 0/1 .*site \(exit code 7\)$' service ls
    has_finding 'replica-crashing: site; site; 7' in_system 2
    prints_no 'podman logs' in_system 2 sh -c 'networkdb status || true'
    eventually has_event 'finding-began/replica-crashing: host1; api; api; 6' in_system 1
    in_system 2 curl -s --unix-socket "$AGENT_SOCKET" localhost/metrics |
        grep -x 'networkdb_service_containers_crashing{network="app",service="site"} 1'
    in_system 1 systemctl stop api
    in_system 2 systemctl stop site
    eventually --within 70 in_system 1 networkdb status --all
}

@test "a unit that its user restarts again and again is not reported" {
    # The first server exits with an error at the stop signal, and the second one must be killed.
    unit 1 docker quick "trap 'exit 1' TERM; sleep 1000 & wait"
    unit 2 podman quick "trap 'exit 1' TERM; sleep 1000 & wait"
    unit 2 podman deaf 'sleep 1000'
    for _ in {1..8}; do
        eventually shows '^quick .* ./2( |$)' service ls
        eventually shows '^deaf .* ./1( |$)' service ls
        in_system 1 systemctl restart quick
        in_system 2 systemctl restart quick deaf
        prints_no CRASHING in_system 1 networkdb service ls
    done
    for name in quick deaf; do lacks_event "finding-began/replica-crashing|finding-began/container-crashing: $name" in_system 1; done
}

@test "a restart of the agent does not end a slow loop" {
    launch 1 docker slow 'sleep 12; exit 5' --label networkdb.service=slow
    unit 1 docker lazy 'sleep 12; exit 6'
    has_both() {
        shows '^slow .*slow \(exit code 5\)$' service ls && shows '^lazy .*lazy \(exit code 6\)$' service ls
    }
    eventually --within 90 has_both
    in_system 1 systemctl restart networkdb
    # Three further crashes take at least 24 s.
    eventually --within 15 has_both
    throughout 30 has_both
}
