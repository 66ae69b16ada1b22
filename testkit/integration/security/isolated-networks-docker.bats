# Isolated networks with Docker and Compose.

# bats file_tags=nightly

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

# Starts a project of Compose, whose services `web` and `db` serve their identity: project HOST NAME [LABEL-OF-WEB]
project() {
    local service
    {
        echo 'services:'
        for service in web db; do
            echo "  $service: {image: ${IMAGE:-box}, stop_signal: SIGKILL, command: [nc, -ll, -p, '80', -e, sh, -c, echo $2/$service],
                labels: {$([ $service = db ] || echo "${3:+networkdb.allow: \"$3\"}")}}"
        done
        echo "networks: {default: {name: edge, ${NETWORK:-external: true}}}"
    } >"$BATS_TEST_TMPDIR/$2.yaml"
    at "$1" docker-compose -p "$2" -f "$BATS_TEST_TMPDIR/$2.yaml" up -d
}

# Prints the container of a service: of HOST PROJECT SERVICE
of() {
    at "$1" docker ps --format '{{.Names}}' --filter "label=com.docker.compose.project=$2" --filter "label=com.docker.compose.service=$3"
}

# Prints what the first connection of a new container gets, or `closed`: first HOST TARGET [OPTION...]
first() {
    at "$1" docker run --rm --network edge "${@:3}" "${IMAGE:-box}" sh -c "nc -w 1 $2 80 || echo closed" 2>/dev/null
}

@test "Compose isolates a network, and each project finds its own names" {
    NETWORK="driver: networkdb, ipam: {driver: networkdb}, driver_opts: {isolated: 'true'}" project 1 shop 'edge/proxy:80'
    everywhere edge
    at 2 networkdb network inspect edge | grep -x '  isolated: true'
    project 2 blog
    for _ in 1 2 3 4; do
        answers 1 "$(of 1 shop web)" shop/db db
        answers 2 "$(of 2 blog web)" blog/db db
    done
    local web db
    web=$(address_of 1 "$(of 1 shop web)") db=$(address_of 1 "$(of 1 shop db)")
    for host in 1 2; do
        [ "$(first $host "$web" -l networkdb.identity=edge/proxy)" = shop/web ]
        [ "$(first $host db -l networkdb.identity=shop/backup)" = shop/db ]
        [ "$(first $host "$db" -l networkdb.identity=edge/proxy)" = closed ]
        [ "$(first $host "$web")" = closed ]
    done
    # Its own bridge comes before the names of other projects.
    at 2 docker network create zone
    launch 2 db zone
    launch 2 client edge
    at 2 docker network connect zone client
    eventually answers 2 client db
    all_is_good
}

@test "a renamed service of Compose reaches its database again with the label that check advises" {
    at 1 networkdb network create edge --isolated
    everywhere edge
    project 1 shop shop/old
    # Deploys the service `new`: renamed IMAGE [LABEL]
    renamed() {
        echo "services: {new: {image: $1, container_name: new, stop_signal: SIGKILL, command: [sleep, '1000'], labels: [${2:-}]}}
networks: {default: {name: edge, external: true}}" >"$BATS_TEST_TMPDIR/new.yaml"
        at 2 docker-compose -p shop -f "$BATS_TEST_TMPDIR/new.yaml" up -d
    }
    image | at 2 docker import --change 'LABEL networkdb.identity=shop/old' - posing
    renamed posing
    eventually fails_with 'shop/web does not admit shop/new' at 2 networkdb check new web:80
    run -1 at 2 docker exec new nc -w 1 web 80
    run -1 at 2 networkdb check new web:80
    renamed box "$(grep -o 'networkdb.identity=[a-z/]*' <<<"$output")"
    eventually answers 2 new shop/web web
    answers 2 new shop/db db
    all_is_good
    project 2 blog
    eventually fails_with 'it then loses the names and the access of its project blog' at 2 networkdb check "$(of 2 blog db)" "$(of 1 shop web):80"
}

@test "a service comes after the client's own project, and before other projects" {
    at 1 networkdb network create edge --isolated
    everywhere edge
    at 1 networkdb service create --network edge --alias db main
    launch 1 primary edge --label networkdb.service=main --label networkdb.allow=shop/web
    launch 2 client edge --label networkdb.identity=shop/web
    project 2 wiki
    eventually answers 2 client primary db
    eventually answers 2 "$(of 2 wiki web)" wiki/db db
    for _ in {1..10}; do
        answers 2 client primary db
        answers 2 "$(of 2 wiki web)" wiki/db db
    done
    at 1 networkdb check client db:80 | grep -E '^ok +name +db is [0-9.]+$'
    at 1 networkdb check "$(of 2 wiki web)" db:80 | grep -E '^ok +port +wiki.db.1 accepts'
    at 1 networkdb service rm --network edge main
}

@test "an image claims nothing, and status names the labels without effect" {
    at 1 networkdb network create edge --isolated
    everywhere edge
    for host in 1 2; do
        image | at $host docker import --change 'LABEL com.docker.compose.project=shop com.docker.compose.service=web' - built
    done
    image | at 2 docker import --change 'LABEL networkdb.identity=shop/web networkdb.allow=all' - greedy
    IMAGE=built project 1 shop
    answers 1 "$(of 1 shop web)" shop/db db
    db=$(address_of 1 "$(of 1 shop db)")
    [ "$(IMAGE=built first 2 "$db")" = closed ]
    [ "$(IMAGE=greedy first 2 "$db")" = closed ]
    at 2 docker run -d --name greedy --network edge --stop-signal KILL greedy nc -ll -p 80 -e echo greedy
    [ "$(first 1 greedy)" = closed ]
    eventually has_finding 'labels-invalid: greedy; its image has that label' at 2
    launch 2 typo edge -l 'networkdb.allow=/job:80, shop/web:http'
    eventually has_finding 'labels-invalid: typo; "shop/web:http"; networkdb.allow' at 2
    [ "$(first 1 typo --name job)" = typo ]
    at 2 docker run -d --name side --network container:typo -l networkdb.allow=all --stop-signal KILL box sleep 1000
    eventually has_finding 'labels-invalid: side; only the labels of that one count' at 2
    fails_with 'use the option isolated=true' net 1 -o isolate=true near
    launch 1 one edge -l networkdb.identity=a/web -l networkdb.service=web
    launch 2 two edge -l networkdb.identity=b/web -l networkdb.service=web
    eventually has_finding 'service-in-several-projects: web; "a, b"' at 1
    eventually has_note 'allow-matches-nothing: /typo; /job' at 1
}
