# The name `db` leads to one database, although both hosts start one. The cases build on each other.
# shellcheck disable=SC2034 # data.bash reads RUNNER.

# bats file_tags=nightly, also:newer-dockers

load ../lib/helpers
load ../lib/engine
load ../lib/system
load ../lib/profiles
load ../lib/data

RUNNER=in_system

setup_file() {
    export HOSTS
    testkit hosts up "$HOSTS" --hosts 2 >/dev/null
    for host in 1 2; do
        prepare_system $host
        boot $host
        in_system $host systemctl enable --quiet --now docker
        image | in_system $host docker import - box
        write_shop $host
    done
    form_cluster in_system 1 2
}

teardown_file() {
    remove_systems 1 2
    testkit hosts down "$HOSTS"
}

teardown() {
    [ -n "${BATS_TEST_COMPLETED:-}" ] || for host in 1 2; do
        in_system $host sh -c 'networkdb status --all; docker ps --all; journalctl -o cat -u networkdb | grep -v audit | tail -n 8' || true
    done
}

all_rows_go_to_the_first() {
    gets_rows 1 1 2 && [ "$(rows 2)" = 0 ]
}

# Waits until host 2 has tried to send further rows, and requires that its own database has got none.
second_stays_empty() {
    rises attempts 2 && [ "$(rows 2)" = 0 ]
}

shut_down() {
    in_system "$1" systemctl poweroff
    eventually ended "$(cat "$BATS_FILE_TMPDIR/system$1.system")"
    clear_kernel "$1"
}

@test "all rows go to the first database when the second starts" {
    shop 1 up -d
    gets_rows 1 1
    eventually in_system 2 docker network inspect shop_default
    shop 2 up -d web
    all_rows_go_to_the_first
    eventually reports volume-on-several-hosts 0
    in_system 2 networkdb status | grep 'service "shop/db" runs on host1, host2.* on host1 has the names db, shop.db.1'
    in_system 2 networkdb status | grep 'networkdb.service.*--no-deps'
    in_system 1 networkdb check web@host2 db:80 | grep -E '^ok +port +shop.db.1 accepts connections on 80/tcp$'
    fails_with 'does not get the name db' in_system 1 networkdb check web@host1 db@host2:80
}

@test "all rows go to the first database while it restarts" {
    shop 1 stop db
    second_stays_empty
    shop 2 restart db
    second_stays_empty
    shop 1 start db
    all_rows_go_to_the_first
}

@test "all rows go to the first database while it is created again" {
    shop 1 up -d --force-recreate db
    all_rows_go_to_the_first
    shop 1 down
    eventually reports name-withheld 0
    second_stays_empty
    shop 2 up -d --force-recreate
    second_stays_empty
    shop 1 up -d
    all_rows_go_to_the_first
}

@test "all rows go to the first database after down on both hosts, and up on the second first" {
    shop 1 down
    shop 2 down
    eventually prints_no shop_default in_system 1 networkdb network ls
    shop 2 up -d
    second_stays_empty
    eventually in_system 1 docker network inspect shop_default
    shop 1 up -d
    all_rows_go_to_the_first
}

@test "all rows go to the first database after both hosts reboot in either order" {
    for first in 2 1; do
        shut_down 1
        shut_down 2
        boot $first
        eventually --within 90 is_at_least 1 attempts $first
        rises attempts $first
        boot $((3 - first))
        all_rows_go_to_the_first
    done
}

@test "the database moves as in the Compose guide, and the former one is not silent when it returns" {
    shop 2 stop web
    shop 1 stop web
    shop 1 rm --stop --force db
    shop 2 rm --stop --force db
    in_system 2 docker volume rm --force shop_data
    shop 2 up -d db
    before=$(rows 1)
    shop 2 up -d
    shop 1 up -d --no-deps web
    gets_rows 2 1 2
    eventually reports name-passed 0
    has_no_note
    shop 1 up -d
    eventually reports name-lost 1
    gets_rows 2 1 2
    [ "$(rows 1)" = "$before" ]
    shop 1 rm --stop --force db
    eventually has_no_note
}

@test "the label makes replicas of both, and answers the finding" {
    for host in 1 2; do
        write_shop $host 'labels: {networkdb.service: store}'
        shop $host up -d
    done
    gets_rows 1 1 2
    gets_rows 2 1 2
    eventually has_no_note
}

@test "a host that is down keeps its name, and has lost it when it returns after its removal" {
    in_system 1 networkdb network create app
    for host in 1 2; do eventually in_system $host docker network inspect app; done
    serve=(--name mail --network app --restart always --stop-signal KILL box nc -ll -p 80 -e hostname)
    ask=(in_system 1 docker run --rm --network app box nc -w 2 mail 80)
    in_system 2 docker run -d -h first -v one:/data "${serve[@]}"
    eventually "${ask[@]}"
    shut_down 2
    in_system 1 docker run -d -h second -v one:/data "${serve[@]}"
    eventually --within 90 in_system 1 networkdb node rm host2
    eventually reports name-withheld 0
    fails_with "bad address 'mail'" "${ask[@]}"
    in_system 1 docker rm -f mail
    in_system 1 docker run -d -h third -v two:/data "${serve[@]}"
    [ "$("${ask[@]}")" = third ]
    boot 2
    in_system 2 sh -c "$(in_system 1 networkdb invite)" 3>&-
    eventually --within 90 reports name-lost 1
    for _ in {1..6}; do [ "$("${ask[@]}")" = third ]; done
}
