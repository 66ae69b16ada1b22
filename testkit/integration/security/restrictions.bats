# A restriction of access is obeyed or refused: labels, driver options, forms of ports, and the address in an exposed network.
# Host 1 is 10.77.0.2, and the machine `lan` is behind it.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/engine
load ../lib/stack
load ../lib/firewall

DUAL=(--subnet 10.50.0.0/24 --subnet fd50::/64)

setup_file() {
    start_cluster
}

teardown_file() {
    stop_cluster
}

teardown() {
    local service
    remove_containers
    for service in four six; do
        at 1 networkdb service rm $service 2>/dev/null || true
    done
    at 1 networkdb unexpose app 2>/dev/null || true
    clear_cluster
}

# Succeeds if eight connections get exactly some answers. A failed one counts as `closed`: gets 'ANSWER...' ADDRESS/PORT COMMAND_PREFIX...
gets() {
    # shellcheck disable=SC2016 # The inner shell expands it.
    diff <(echo "$1") <("${@:3}" bash -c 'for _ in {1..8}; do
        timeout 0.5 bash -c "cat </dev/tcp/$0" 2>/dev/null || echo closed
    done' "$2" | sort -u | xargs)
}

@test "a published port leads only to containers whose label is at least as wide" {
    at 1 networkdb network create app
    everywhere app
    local db=(app -l networkdb.service=db)
    launch 1 public "${db[@]}" -l networkdb.publish=5432:80
    eventually gets public 10.77.0.2/5432 at 2
    launch 2 private "${db[@]}" -l networkdb.publish=127.0.0.1:5432:80
    launch 2 moved "${db[@]}" -l networkdb.publish=127.0.0.1:5433:80
    launch 1 wrong "${db[@]}" -l networkdb.publish=localhost:5432:80
    launch 2 last "${db[@]}"
    eventually at 1 sh -c "networkdb service ls | grep ' 5/5 '"
    eventually gets 'last public' 10.77.0.2/5432 at 2
    eventually gets 'last public' 10.77.0.3/5432 at 1
    eventually has_finding 'labels-invalid: wrong; no published port' at 1

    at 1 docker rm -f public wrong
    at 2 docker rm -f last moved
    eventually gets private 127.0.0.1/5432 at 1
    gets closed 10.77.0.2/5432 at 2
    # A command cannot widen the label either.
    at 1 networkdb service update db --publish 5432:80
    launch 1 public "${db[@]}"
    eventually gets public 10.77.0.3/5432 at 1
    eventually gets public 10.77.0.2/5432 at 2
    at 1 docker rm -f public
    at 2 docker rm -f private
    eventually at 1 networkdb service rm db
}

@test "0.0.0.0 and [::] open a port for one IP version" {
    add_lan 1
    at 1 networkdb network create app "${DUAL[@]}"
    everywhere app
    at 1 networkdb apply - <<<'services:
      four: {networks: [app], ports: ["0.0.0.0:8300:80", {host_ip: 0.0.0.0, published: 8301, target: 80}]}
      six: {networks: [app], ports: ["[::]:8302:80", "0.0.0.0:8303:80", "[::]:8303:80"]}'
    launch 1 web app -l networkdb.service=four,six,seven -l networkdb.publish.seven=0.0.0.0:8304:80
    for port in 8300 8301 8303 8304; do
        eventually gets web 192.168.70.1/$port inside lan
    done
    for port in 8302 8303; do
        eventually gets web fd00:70::1/$port inside lan
    done
    for port in 8300 8301 8304; do
        gets closed fd00:70::1/$port inside lan
    done
    gets closed 192.168.70.1/8302 inside lan
    at 2 networkdb export -o yaml >"$BATS_TEST_TMPDIR/file"
    grep -F '0.0.0.0:8300:80/tcp' "$BATS_TEST_TMPDIR/file"
    grep -F '[::]:8302:80/tcp' "$BATS_TEST_TMPDIR/file"

    at 1 networkdb run --network app --name own -p '[::]:8305:80' -p 0.0.0.0:8306:80 -- timeout 100 busybox nc -ll -p 80 -e echo own >/dev/null 3>&- &
    eventually gets own fd00:70::1/8305 inside lan
    gets own 192.168.70.1/8306 inside lan
    gets closed 192.168.70.1/8305 inside lan
    gets closed fd00:70::1/8306 inside lan
    at 1 networkdb detach --network app own
}

@test "a container with networkdb.allow starts only if one of its networks is isolated or watched" {
    at 1 networkdb network create app
    at 1 networkdb network create edge --isolated=watch
    everywhere app edge
    fails_with 'no network of the container is isolated' launch 2 db app -l networkdb.allow=none
    fails_with '"networkdb.alow" would have no effect' launch 2 typo edge -l networkdb.alow=none
    image | at 2 docker import --change 'LABEL networkdb.allow=none' - closed
    fails_with 'no network of the container is isolated' at 2 docker run --rm --network app closed sleep 0
    at 2 docker run --rm --network app -l networkdb.allow= closed sleep 0
    launch 1 client app -l networkdb.allow=all
    fails_with 'no network of the container is isolated' at 1 networkdb run --network app --name job --allow none -- true
    prints_no '^job ' at 1 networkdb ps
    at 1 networkdb run --network edge --name job --allow none -- true

    at 2 docker network connect edge db
    at 2 docker start db
    eventually answers 1 client db
    # The operator's command ends the isolation, and only the next start is refused.
    at 1 networkdb network update edge --isolated=false
    eventually has_finding 'access-label-unused: db' at 2
    throughout 2 answers 1 client db
    fails_with 'no network of the container is isolated' at 2 docker restart db

    at 2 docker network create old
    at 1 networkdb network create old
    launch 2 mover old -l networkdb.allow=none
    eventually fails_with 'Container mover would be refused' at 2 networkdb engine move old
}

@test "a container that the driver could not refuse is cut off" {
    at 1 networkdb network create app
    everywhere app
    launch 1 client app
    launch 2 db app
    eventually answers 1 client db
    local db
    db=$(address_of 2 db)
    at 2 docker run -d --name side --network container:db -l networkdb.allow=none --stop-signal KILL box sleep 1000
    eventually has_finding 'labels-invalid: side; cut off' at 2
    eventually at 1 docker exec client sh -c "! nc -w 1 $db 80"
    at 2 docker rm -f side
    eventually answers 1 client db
    all_is_good
}

@test "options and labels of a network that would restrict nothing are refused" {
    for option in com.docker.network.bridge.inhibit_ipv4=true isolate=true networkdb.encrypted=true icc=false; do
        fails_with "the option $option is not supported" net 1 -o $option app
    done
    fails_with 'would restrict nothing' at 1 networkdb network create app --label networkdb.allow=none
    fails_with 'only the driver bridge' at 1 networkdb network create app --driver plugin --icc false
    net 1 -o com.docker.network.bridge.name=shop app
    everywhere app
    launch 1 web bridge
    fails_with 'the option networkdb.allow=none is not supported' at 1 docker network connect --driver-opt networkdb.allow=none app web
}

@test "only the host reaches its address in an exposed network" {
    add_lan 1
    at 1 networkdb network create app "${DUAL[@]}"
    at 1 networkdb network create other
    everywhere app other
    at 1 networkdb expose app
    at 1 timeout 100 busybox nc -ll -p 9000 -e echo host >/dev/null 3>&- &
    local server=$! address addresses
    launch 1 web other -l networkdb.service=web -l networkdb.publish=8080:80
    launch 1 stranger bridge -p 8081:80
    mapfile -t addresses < <(at 1 ip -o address show ndb-app scope global | sed -E 's|.* inet6? ([^/]*)/.*|\1|')
    ((${#addresses[@]} == 2))
    eventually gets host fd00:70::1/9000 inside lan
    eventually gets web 192.168.70.1/8080 inside lan
    for address in "${addresses[@]}"; do
        gets host "$address/9000" at 1
        is_closed "$address/9000" inside lan
    done
    for container in web stranger; do
        [ "$(at 1 docker exec $container nc -w 1 10.77.0.2 9000)" = host ]
        fails_with 'timed out' at 1 docker exec $container nc -w 1 "${addresses[0]}" 9000
    done
    is_closed "${addresses[0]}/8080" inside lan
    is_closed "${addresses[0]}/8081" inside lan
    gets web "${addresses[0]}/8080" at 1
    gets stranger "${addresses[0]}/8081" at 1
    kill $server
}

@test "the archive of support has labels and table entries only on request" {
    net 1 --label SECRET1=SECRET2 -o SECRET3=SECRET4 -o isolated app
    everywhere app
    at 1 networkdb network update app --label SECRET5=SECRET6
    at 1 networkdb table put shop config SECRET7 SECRET8
    at 1 networkdb table get shop config SECRET7
    launch 1 web app -l 'networkdb.allow=SECRET9,SECRET 11' -l networkdb.service=web -l networkdb.check=http:80/SECRET12
    eventually has_finding 'labels-invalid: web; SECRET 11' at 1
    # Prints the files of an archive, and the decoded values of its entries.
    contents() {
        at 1 networkdb support -o - "$@" 2>/dev/null | tar -xzO >"$BATS_TEST_TMPDIR/all"
        cat "$BATS_TEST_TMPDIR/all"
        sed -n 's/^{.*"value":"\([^"]*\)".*/\1/p' "$BATS_TEST_TMPDIR/all" | base64 -d
    }
    contents >"$BATS_TEST_TMPDIR/plain"
    grep -aq 'FLAG service: labels-invalid' "$BATS_TEST_TMPDIR/plain"
    run -1 grep -aiE 'SECRET ?[0-9]' "$BATS_TEST_TMPDIR/plain"
    has_all() {
        contents --user-data >"$BATS_TEST_TMPDIR/full"
        for number in {1..9} 12; do
            grep -aom 1 "SECRET$number" "$BATS_TEST_TMPDIR/full" || return
        done
    }
    # The path of the check appears with its first failure.
    eventually has_all
    at 1 networkdb table detach --force shop
}
