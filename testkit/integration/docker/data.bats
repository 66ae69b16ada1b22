# Compose starts one database on three hosts, and as many replicas as its user declares. The cases build on each other.
# shellcheck disable=SC2034 # data.bash reads RUNNER.

# bats file_tags=nightly, also:newer-dockers

load ../lib/helpers
load ../lib/profiles
load ../lib/engine
load ../lib/stack
load ../lib/data

RUNNER='at'
LOGS='volumes: ["./logs:/logs"]'

setup_file() {
    export HOSTS
    testkit hosts up "$HOSTS" --hosts 3 >/dev/null
    for host in 1 2 3; do
        start_engine $host
        write_shop $host
    done
    form_cluster at 1 2 3
}

teardown_file() {
    stop_engines 1 2 3
    testkit hosts down "$HOSTS"
}

teardown() {
    [ -n "${BATS_TEST_COMPLETED:-}" ] || for host in 1 2 3; do report $host; done
}

# Requires that `up` is refused on a host, and sets STEP to the end of the line with some words: refused HOST WORDS [SERVICE...]
refused() {
    run ! shop "$1" up -d "${@:3}"
    echo "$output"
    STEP=$(grep -m 1 -F -- "$2" <<<"$output" | sed -E 's/^[^:]*: //; s/^sudo //')
    [ -n "$STEP" ]
}

# Prints the addresses of a name for a new container, one on each line: addresses HOST NETWORK NAME
addresses() {
    at "$1" docker run --rm --network "$2" box nslookup -type=a "$3." | sed -n 's/^Address: \([0-9.]*\)$/\1/p'
}

# Succeeds if a name has a number of addresses: has_addresses COUNT HOST NETWORK NAME
has_addresses() {
    [ "$(addresses "${@:2}" | wc -l)" = "$1" ]
}

@test "an accidental second database is refused, and gets no row" {
    shop 1 up -d
    gets_rows 1 1
    for host in 2 3; do eventually has_networks $host shop_default; done
    refused 2 --no-deps
    [[ $output == *'"shop/db" has a container on host1'* ]]
    shop 2 up -d --no-deps web
    gets_rows 1 1 2
    shop 1 stop db
    refused 2 --no-deps db
    shop 1 up -d --force-recreate db
    gets_rows 1 1 2
    [ "$(rows 2)" = 0 ]
    prints_no db at 2 docker ps --format '{{.Names}}'
    eventually at 1 networkdb status --all
}

@test "a web tier with a log folder is refused on a further host, and works on all after the printed step" {
    for host in 1 2 3; do write_shop $host "$LOGS"; done
    for host in 1 2; do shop $host up -d --no-deps web; done
    refused 3 'Only if these are replicas' --no-deps web
    write_shop 3 "$LOGS" "labels: {$STEP}"
    shop 3 up -d --no-deps web
    gets_rows 1 1 2 3
    # These two have shared the service before it had the folder.
    shop 2 down
    shop 2 up -d --no-deps web
    gets_rows 1 2
}

@test "the database moves by the printed step, and the former one is refused" {
    refused 2 'To move the service' db
    at 1 sh -c "$STEP"
    shop 2 up -d db
    gets_rows 2 1 2 3
    refused 1 'on host2' db
}

@test "the database replaces that of a dead host, which returns without its name" {
    at 2 networkdb down
    on_switch 'ip link set p2 down'
    refused 3 'will not return' db
    eventually --within 90 at 3 sh -c "$STEP"
    shop 3 up -d db
    gets_rows 3 1 3
    on_switch 'ip link set p2 up'
    at 2 sh -c "$(at 1 networkdb invite)" 3>&-
    ALL=1 eventually --within 90 has_finding name-lost at 1
    gets_rows 3 1 2
    eventually has_addresses 1 2 shop_default db
    shop 2 down
    eventually has_no_note
}

@test "a volume of services on different hosts is noted" {
    for host in 1 2; do
        launch $host "part$host" shop_default --volume wiki_files:/files --label com.docker.compose.project=wiki --label com.docker.compose.service=part$host
    done
    ALL=1 eventually is_good_with volume-not-shared at 1
    for host in 1 2; do at $host docker rm -f "part$host"; done
}

@test "containers of one host share their names as on a bridge" {
    at 1 docker network create plain
    for network in plain shop_default; do
        for name in old new next; do
            launch 1 "$network-$name" $network --network-alias site --volume /cache --volume shared:/shared \
                --label com.docker.compose.project=site --label com.docker.compose.service=site
        done
        eventually has_addresses 3 1 $network site
        at 1 docker stop "$network-old"
        eventually has_addresses 2 1 $network site
    done
}

@test "containers outside Compose share a name, with the own host first and then the oldest" {
    for host in 2 1; do
        at $host docker run -d --name proxy --network shop_default --volume config:/config --stop-signal KILL box nc -ll -p 80 -e echo "on$host"
        eventually has_addresses $((3 - host)) 3 shop_default proxy
    done
    ALL=1 eventually is_good_with volume-on-several-hosts at 1
    for _ in {1..4}; do
        [ "$(addresses 1 shop_default proxy | head -n 1)" = "$(at 1 docker inspect -f '{{.NetworkSettings.Networks.shop_default.IPAddress}}' proxy)" ]
        [ "$(addresses 3 shop_default proxy | head -n 1)" = "$(at 2 docker inspect -f '{{.NetworkSettings.Networks.shop_default.IPAddress}}' proxy)" ]
    done
}

@test "two projects in one network each reach their own database" {
    for project in blog wiki; do
        launch 1 "$project-sql" shop_default --network-alias sql --volume "$project:/data" --label "com.docker.compose.project=$project" --label com.docker.compose.service=sql
        launch 2 "$project-app" shop_default --label "com.docker.compose.project=$project" --label com.docker.compose.service=app
    done
    eventually has_addresses 2 2 shop_default sql
    eventually answers 2 wiki-app wiki-sql sql
    for _ in {1..10}; do
        answers 2 blog-app blog-sql sql
        answers 2 wiki-app wiki-sql sql
    done
    at 1 docker stop wiki-sql
    eventually fails_with "bad address 'sql'" at 2 docker exec wiki-app nc -w 2 sql 80
}

@test "engine move obeys the same rule" {
    ledger=(--volume ledger:/data --label com.docker.compose.project=books --label com.docker.compose.service=ledger)
    at 2 docker network create later
    launch 2 ledger later "${ledger[@]}"
    at 1 networkdb network create later
    eventually has_networks 1 later
    launch 1 ledger later "${ledger[@]}"
    eventually fails_with 'has a container on host1' at 2 networkdb engine move later --dry-run
}

@test "the database is restored after all hosts are lost, by following the messages" {
    for host in 1 2 3; do at $host networkdb down; done
    for host in 2 3; do on_switch "ip link set p$host down"; done
    at 3 tar -C /var/lib/docker/volumes/shop_data/_data -c rows | at 1 tar -C /var/lib/docker/volumes/shop_data/_data -x
    saved=$(rows 1 3)
    # Host 1 stands for a new machine that has got the backup of its state directory.
    at 1 networkdb up 3>&-
    refused 1 'will not return' db
    eventually --within 90 at 1 sh -c "$STEP"
    shop 1 up -d
    gets_rows 1 1
    (($(rows 1 3) == saved && saved > 0))
}
