# The same commands on Podman's bridge (host 3) and on our driver (hosts 1 and 2) have the same results. See oracle/docker.bats.

# bats file_tags=nightly, also:fast-path-mode, also:other-podmans

load ../lib/helpers
load ../lib/engine
load ../lib/system
load ../lib/podman

setup_file() {
    export HOSTS
    testkit hosts up "$HOSTS" --hosts 3 >/dev/null
    local host
    for host in 1 2 3; do
        start_podman $host
        in_system $host systemctl start podman.socket
    done
    copy_program 1
    copy_program 2
    form_cluster in_system 1 2
}

teardown_file() {
    remove_systems 1 2 3
    testkit hosts down "$HOSTS"
}

# Runs the oracle on the hosts: compare MODE ARGUMENT...
compare() {
    local pids
    mapfile -t pids < <(cat "$BATS_FILE_TMPDIR"/system{1,2,3}.system)
    python3 -B "$BATS_TEST_DIRNAME" --engine podman "$@" --ours "${pids[@]:0:2}" --bridge "${pids[2]}"
}

@test "the manual lists exactly the allowed differences" {
    python3 -B "$BATS_TEST_DIRNAME" --engine podman manual "$BATS_TEST_DIRNAME/../../../docs/reference/engines.md"
}

@test "written sequences have the results of the bridge" {
    compare written "${TESTKIT_SEQUENCES:-$BATS_TEST_DIRNAME/podman.txt}"
}

@test "random sequences have the results of the bridge" {
    compare random --seed "${TESTKIT_SEED:-1}" --steps "${TESTKIT_STEPS:-20}"
}
