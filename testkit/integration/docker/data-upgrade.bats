# Two databases want one name in a cluster that is upgraded from the last release.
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

@test "containers keep their names, and the new rule applies when they are created again" {
    shop 1 up -d
    gets_rows 1 1
    everywhere shop_default
    shop 2 up -d
    all_rows_go_to_the_first
    upgrade 1
    shop 1 up -d --force-recreate
    all_rows_go_to_the_first
    upgrade 2
    ALL=1 eventually has_finding name-withheld at 1
    shop 2 restart db
    all_rows_go_to_the_first
    fails_with 'has a container on host1' shop 2 up -d --force-recreate db
    eventually has_no_note
    shop 1 down
    shop 1 up -d
    all_rows_go_to_the_first
}
