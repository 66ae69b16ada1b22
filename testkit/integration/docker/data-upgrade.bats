# Two databases want one name in a cluster that is upgraded from the last release. The cases build on each other.
# shellcheck disable=SC2034 # data.bash reads RUNNER.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/engine
load ../lib/stack
load ../lib/data

RUNNER='at'

setup_file() {
    released start_cluster
    write_shop 1
    write_shop 2
}

teardown_file() {
    stop_cluster
}

teardown() {
    [ -n "${BATS_TEST_COMPLETED:-}" ] || { report 1; report 2; }
}

all_rows_go_to_the_first() {
    gets_rows 1 1 2 && [ "$(rows 2)" = 0 ]
}

upgrade() {
    at "$1" networkdb down
    at "$1" networkdb up 3>&-
}

@test "a name stays with its data in an upgrade, also when its containers are created again" {
    shop 1 up -d
    gets_rows 1 1
    everywhere shop_default
    shop 2 up -d
    all_rows_go_to_the_first
    upgrade 1
    shop 1 up -d --force-recreate
    all_rows_go_to_the_first
    upgrade 2
    eventually reports volume-on-several-hosts 0
    all_rows_go_to_the_first
    for host in 1 2; do
        shop $host down
        upgrade $host
        shop $host up -d
        all_rows_go_to_the_first
    done
}

@test "a name that is new after the upgrade is shared only without data" {
    for host in 1 2; do
        launch $host "cache$host" shop_default --network-alias cache
        launch $host "mail$host" shop_default --network-alias mail --volume mail:/data
        eventually answers 1 cache1 "mail$host"
    done
    for host in 1 2; do
        eventually answers 2 mail2 "cache$host" cache
    done
    for _ in {1..10}; do answers 2 cache2 mail1 mail; done
}

@test "two projects in one network each reach their own database" {
    for project in blog wiki; do
        launch 1 "$project-sql" shop_default --network-alias sql --volume "$project:/data" --label "com.docker.compose.project=$project" --label com.docker.compose.service=sql
        launch 2 "$project-app" shop_default --label "com.docker.compose.project=$project" --label com.docker.compose.service=app
        eventually answers 2 "$project-app" "$project-sql" sql
    done
    for _ in {1..10}; do
        answers 2 blog-app blog-sql sql
        answers 2 wiki-app wiki-sql sql
        answers 2 cache2 blog-sql sql
    done
    at 1 docker stop wiki-sql
    eventually fails_with "bad address 'sql'" at 2 docker exec wiki-app nc -w 2 sql 80
    launch 1 wiki-job shop_default --label "com.docker.compose.project=wiki" --label com.docker.compose.service=job
    at 1 docker rm wiki-sql
    eventually reports name-reserved 0
    fails_with "bad address 'sql'" at 2 docker exec wiki-app nc -w 2 sql 80
    at 1 docker volume rm wiki
    eventually --within 60 answers 2 wiki-app blog-sql sql
}

@test "a container that replaces another on its host gets the name" {
    for name in old new; do launch 1 $name shop_default --network-alias site --volume /cache; done
    eventually answers 2 cache2 old site
    at 1 docker rm --force old
    eventually answers 2 cache2 new site
}

@test "neither an alias of a service nor engine move leads a name to other data" {
    launch 2 main shop_default --volume main:/data --label networkdb.service=store
    eventually answers 2 cache2 main store
    fails_with 'has the name mail for other data' at 2 networkdb service update --network shop_default --alias-add mail store
    at 2 docker network create later
    launch 2 ledger later --volume ledger:/data
    at 1 networkdb network create later
    eventually has_networks 1 later
    launch 1 ledger later --volume ledger:/data
    eventually fails_with 'would lose the name ledger' at 2 networkdb engine move later --dry-run
}
