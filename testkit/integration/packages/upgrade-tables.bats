# A cluster of the last release has entries of every kind, and is upgraded host by host while all hosts write.

# bats file_tags=release

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load ../lib/remedies

# The kinds of entry, as the last release names them in a query.
KINDS=(lasting=false lasting=true table_option=stored table_option=cluster-owned)

# Writes entries of all kinds until the file `stop` exists, and lists the confirmed ones in the file `confirmed`: keep_writing HOST
keep_writing() {
    local kind round=0
    until [ -e "$BATS_TEST_TMPDIR/stop" ]; do
        round=$((round + 1))
        for kind in "${KINDS[@]}"; do
            if api "$1" PUT "networks/data/tables/t/entries/$1-$round-$kind?raw&$kind" --data-binary "v$round" >/dev/null 2>&1; then
                echo "$1-$round-$kind	v$round" >>"$BATS_TEST_TMPDIR/confirmed"
            fi
        done
        sleep 0.1
    done
}

# Succeeds if a host has confirmed more than a number of writes: has_written HOST COUNT
has_written() {
    (($(grep -c "^$1-" "$BATS_TEST_TMPDIR/confirmed") > $2))
}

# Waits until each host has written each kind again.
all_write() {
    local host
    for host in 1 2 3; do
        eventually has_written "$host" $(($(grep -c "^$host-" "$BATS_TEST_TMPDIR/confirmed") + 8))
    done
}

# Succeeds if a host shows all confirmed entries: has_all HOST
has_all() {
    on "$1" networkdb table get data t '' --prefix | sort >"$BATS_TEST_TMPDIR/shown"
    prints_no . comm -23 <(sort "$BATS_TEST_TMPDIR/confirmed") "$BATS_TEST_TMPDIR/shown"
}

@test "no key is lost, and the cluster then keeps its copies" {
    released form_cluster on 1 2 3
    touch "$BATS_TEST_TMPDIR/confirmed"
    for host in 1 2 3; do
        api "$host" PUT networks/data
        keep_writing "$host" 3>&- &
        writers+=($!)
    done
    api 1 PUT networks/single
    api 1 PUT 'networks/single/tables/t/entries/k?raw&lasting' --data-binary v
    all_write
    for host in 2 1 3; do
        restart "$host"
        all_write
    done
    touch "$BATS_TEST_TMPDIR/stop"
    wait "${writers[@]}"
    for host in 1 2 3; do
        eventually has_all "$host"
        eventually on "$host" networkdb table get single t k
        eventually on "$host" networkdb status
        [ "$(on "$host" networkdb table get data t 1-1-table_option=cluster-owned -o json | jq .lasting)" = true ]
        [ "$(on "$host" networkdb table get data t 1-1-table_option=stored -o json | jq .lasting)" = false ]
    done
}
