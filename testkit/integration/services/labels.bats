# Services that the labels of Docker's containers define. REPLICAS sets the size of the largest one.

# The file runs alone because it stops ten containers at once, and each must be drained within a second.
# bats file_tags=nightly, alone, also:fast-path-mode, also:newer-dockers, also:plain-engines

load ../lib/helpers
load ../lib/profiles
load ../lib/engine
load ../lib/services

setup_file() {
    export HOSTS
    routed_hosts 3
    for host in 1 2 3; do
        start_engine $host
    done
    form_cluster at 1 2 3
    at 1 networkdb network create app
    for host in 1 2 3; do
        eventually at $host docker network inspect app
    done
}

teardown() {
    touch "$BATS_TEST_TMPDIR/stop"
    for host in 1 2 3; do
        [ -n "${BATS_TEST_COMPLETED:-}" ] || at $host sh -c 'networkdb status; networkdb service ls; tail /var/lib/networkdb/agent.log' || true
    done
    for host in 1 2 3; do
        at $host sh -c 'docker ps -aq | xargs -r docker rm -f' >/dev/null
    done
    eventually prints_no '^[a-z]' at 1 networkdb service ls
}

teardown_file() {
    stop_engines 1 2 3
    testkit hosts down "$HOSTS"
}

# Starts to listen after half a second, answers with its name and the client's address, and goes on for a second after SIGTERM.
# shellcheck disable=SC2016 # The container expands it.
SERVER='mkdir -p /www/cgi-bin; cd /www/cgi-bin
    printf "#!/bin/sh\necho; echo %s \$REMOTE_ADDR" $(hostname) >index.cgi; chmod +x index.cgi
    trap "sleep 1; exit" TERM; trap : HUP; sleep 0.5; httpd -p 0.0.0.0:80 -h /www; while :; do sleep 100 & wait; done'

# Starts a container of the service `web`: launch HOST NAME [OPTION...]
launch() {
    at "$1" docker run -d --name "$2" --hostname "$2" --network app --label networkdb.service=web "${@:3}" box sh -c "$SERVER" >/dev/null
}

# Runs Compose with a service that publishes port 8080: compose HOST ARGUMENT...
compose() {
    python3 - "$SERVER" >"$BATS_TEST_TMPDIR/compose.yaml" <<'END'
import json, sys
labels = {"networkdb.service": "web", "networkdb.publish": "8080:80"}
web = {"image": "box", "command": ["sh", "-c", sys.argv[1].replace("$", "$$")], "labels": labels}
network = {"driver": "networkdb", "ipam": {"driver": "networkdb"}}
print(json.dumps({"services": {"web": web}, "networks": {"default": network}}))
END
    at "$1" docker-compose -p shop -f "$BATS_TEST_TMPDIR/compose.yaml" "${@:2}"
}

@test "labels define a service that follows the health of its containers" {
    launch 1 one --label networkdb.publish=8080:80
    launch 2 two --health-cmd '[ ! -e /sick ]' --health-interval 200ms --health-retries 1
    for address in 10.77.0.2 10.77.0.3 10.77.0.4; do
        eventually outside_gets "one $OUTSIDE,two $OUTSIDE" tcp $address 8080
    done
    at 3 docker run --rm --network app box wget -qO- http://web | grep -E '^(one|two) '
    at 1 docker exec one wget -qO- http://10.77.0.2:8080 | grep -E '^(one|two) '
    at 2 docker exec two sh -c ': >/sick'
    eventually outside_gets "one $OUTSIDE" tcp 10.77.0.4 8080
    at 3 networkdb ps | grep -E '^two .* app .* web +not-ready\(unhealthy\) +docker$'
    at 3 networkdb check two web:80
    at 1 docker pause one
    eventually is_listed web 0/2 at 3
    eventually outside_gets ConnectionRefusedError tcp 10.77.0.4 8080
    fails_with 'no container of service web is ready: one is paused' at 3 networkdb check two web:80
    at 1 docker unpause one
    at 1 docker kill --signal HUP one
    eventually outside_gets "one $OUTSIDE" tcp 10.77.0.4 8080

    launch 3 three --label networkdb.publish=9090:80
    launch 3 four --label networkdb.publish=eighty
    eventually has_finding 'label-ports-differ: three; 9090:80/tcp; 8080:80/tcp' at 3
    eventually has_finding 'labels-invalid: four; "networkdb.publish"' at 3
    eventually outside_gets "four $OUTSIDE,one $OUTSIDE,three $OUTSIDE" tcp 10.77.0.2 8080
    at 1 docker rm -f one
    at 3 docker rm -f four
    eventually outside_gets "three $OUTSIDE" tcp 10.77.0.2 9090
    eventually at 3 networkdb status
}

@test "each service judges a container by its own check" {
    for host in 1 2; do
        launch $host db$host --label networkdb.service=web,read --label networkdb.check=http:80/web --label networkdb.check.read=http:80/read \
            --label networkdb.publish=8080:80 --label networkdb.publish.read=8081:80
    done
    eventually at 1 docker exec db1 sh -c ': >/www/web'
    eventually at 2 docker exec db2 sh -c ': >/www/read'
    eventually served_by db1 10.77.0.4 8080 at 3
    eventually served_by db2 10.77.0.4 8081 at 3
    at 3 networkdb ps | grep -E '^db2 .* web,read +not-ready,ready '
    at 3 networkdb check db1 read:80 | grep db2
    eventually at 3 sh -c 'networkdb service inspect read | grep "db1 .*not-ready: it fails its check http:80/read.*; ready in web$"'

    at 1 sh -c 'networkdb down; networkdb up' 3>&-
    throughout 3 served_by db2 10.77.0.4 8081 at 3
    at 1 docker exec db1 sh -c ': >/www/read'
    eventually is_listed read 2/2 at 3
    is_listed web 1/2 at 3
}

@test "no request fails while a Compose service scales, its containers are replaced, and agents restart" {
    local replicas=${REPLICAS:-4} host container
    compose 1 up -d
    for host in 1 2 3; do
        eventually at $host docker network inspect shop_default
        eventually served_by "$(at 1 docker inspect -f '{{.Config.Hostname}}' "$(compose 1 ps -q)")" 127.0.0.1 8080 at $host
    done
    start_load 8080 10.77.0.2 10.77.0.3 10.77.0.4
    compose 2 up -d --scale web=$((replicas / 2))
    compose 1 up -d --scale web=$((replicas / 2))
    eventually is_listed web "$replicas/$replicas" at 3
    for host in 1 2 3; do
        at $host sh -c 'networkdb down && networkdb up' >/dev/null
    done
    for container in $(compose 2 ps -q); do
        at 2 docker rm "$(at 2 docker stop "$container")"
        compose 2 up -d --scale web=$((replicas / 2))
    done
    compose 2 rm --stop --force
    compose 1 up -d --scale web=1
    no_request_failed

    compose 1 down
    for host in 1 2 3; do
        eventually lacks_network shop_default at $host
    done
    prints_no shop at 3 networkdb network ls
}
