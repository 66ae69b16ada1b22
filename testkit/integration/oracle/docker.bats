# The same commands on Docker's bridge (host 3) and on our driver (hosts 1 and 2) have the same results. See oracle/.
#
# TESTKIT_SEQUENCES names another file with sequences. TESTKIT_SEED and TESTKIT_STEPS choose other random ones.

# bats file_tags=nightly, also:fast-path-mode, also:newer-dockers

load ../lib/helpers
load ../lib/engine
load ../lib/stack

setup_file() {
    start_cluster 3
    # Docker's default pools include the subnets that the sequences request.
    start_engine 3 --default-address-pool base=172.16.0.0/12,size=20
}

teardown_file() {
    stop_engines 3
    stop_cluster
}

teardown() {
    [ -n "${BATS_TEST_COMPLETED:-}" ] || { report 1; report 2; }
}

# Runs the oracle on the hosts: compare MODE ARGUMENT...
compare() {
    local pids
    mapfile -t pids < <(cat "$BATS_FILE_TMPDIR"/engine{1,2,3}/pid)
    python3 -B "$BATS_TEST_DIRNAME" "$@" --ours "${pids[@]:0:2}" --bridge "${pids[2]}"
}

@test "the manual lists exactly the allowed differences" {
    python3 -B "$BATS_TEST_DIRNAME" manual "$BATS_TEST_DIRNAME/../../../docs/reference/engines.md"
}

@test "the oracle reports a difference that is not allowed" {
    printf '%s\n' '1$ create --name web' '2$ create --name web' >"$BATS_TEST_TMPDIR/sequence"
    fails_with 'at step 2' compare written "$BATS_TEST_TMPDIR/sequence" --strict
}

# bats test_tags=push
@test "written sequences have the results of the bridge" {
    compare written "${TESTKIT_SEQUENCES:-$BATS_TEST_DIRNAME/short.txt}"
}

@test "random sequences have the results of the bridge" {
    compare random --seed "${TESTKIT_SEED:-1}" --steps "${TESTKIT_STEPS:-20}"
}
