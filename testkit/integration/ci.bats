# The record and the order of the steps of .ci/full. It runs in a repository of its own, whose steps are scripts of the tests.
# bats file_tags=push

load helpers

setup() {
    cd "$BATS_TEST_TMPDIR" || return
    export CI_CACHE=$PWD/cache RESULTS=$PWD/results SCRIPTS=$PWD
    unset LANES SEED SOAK_HOURS STEP_LIMIT "${!TESTKIT_@}"
    mkdir -p checkout/.ci
    cp "$BATS_TEST_DIRNAME"/../../.ci/{full,lib,cache} checkout/.ci
    install /dev/stdin checkout/.ci/steps <<'END'
#!/bin/sh
[ "$1" != --list ] || exec printf '%s\n' 'alone first' 'waits a' 'waits b' 'computes c' 'alone last'
echo "begin $1" >>"$SCRIPTS/events"
[ ! -e "$SCRIPTS/$1" ] || . "$SCRIPTS/$1"
echo "end $1" >>"$SCRIPTS/events"
END
    git -C checkout init --quiet
    commit
}

commit() {
    git -C checkout add --all
    git -C checkout -c user.name=test -c user.email=test@example.com commit --quiet --allow-empty --message change
}

full() {
    : >events
    checkout/.ci/full "$@" 3>&-
}

# Prints the steps that the last run has started.
started() {
    sed -n 's/^begin //p' events | sort | xargs
}

@test "a failure stops no other step, and only that step runs again" {
    echo 'echo the cause; exit 1' >a
    run -1 full
    [[ $output == *'the cause'* && ${lines[-1]} == 'Not passed on this commit: a' ]]
    [ "$(started)" = 'a b c first last' ]
    grep -P "^$(git -C checkout rev-parse HEAD | cut -c -12)\ta\tfailed\t\d+\t" results/record.tsv
    run -1 full --status
    run -0 full --status b
    [ "$(started)" = '' ]

    rm a
    run -0 full
    [[ $(started) == a && ${lines[-1]} == 'All 5 steps have passed on this commit.' ]]
    echo 'exit 1' >b
    run -1 full --again b
    [ "${lines[-1]}" = 'Not passed on this commit: b' ]
}

@test "steps that wait run side by side, and a step that must be alone is alone" {
    # Each of the three ends only after all have begun.
    # shellcheck disable=SC2016 # The step expands it.
    echo 'until [ "$(grep -c begin "$SCRIPTS/events")" -ge 4 ]; do sleep 0.1; done' | tee a b >c
    STEP_LIMIT=60 full
    [ "$(head -n 2 events | xargs)" = 'begin first end first' ]
    [ "$(tail -n 2 events | xargs)" = 'begin last end last' ]
    rm a b c
    LANES=1 full --again a b
    [ "$(xargs <events)" = 'begin a end a begin b end b' ]
}

@test "an interruption ends the steps, and the next run continues with them" {
    # shellcheck disable=SC2016 # The step expands it.
    echo 'echo $$ >"$SCRIPTS/pid"; exec sleep 600' >a
    checkout/.ci/full >printed 3>&- &
    eventually test -s pid
    kill $!
    wait $! || [ $? = 130 ]
    eventually ended "$(<pid)"
    grep -E '^a .* interrupted$' printed
    grep -E '^last .* not run$' printed

    STEP_LIMIT=0.1 run -1 full a
    [[ $output == *'timed out'* ]]
    rm a
    full
    [[ $(started) == 'a '*last && $(started) != *first* ]]
}

@test "a result counts only for the files and settings that it has tested" {
    full a
    echo edit >checkout/file
    run -1 full --status a
    full a
    [ "$(started)" = a ]
    commit
    run -1 full --status a

    echo 'echo again >file' >a
    run -1 full a
    [[ $output == *'passed while files changed'* ]]
    TESTKIT_STEPS=1 run -1 full b
    [[ $output == *'passed with TESTKIT_STEPS=1'* ]]
}

@test "wrong arguments start nothing" {
    for wrong in nosuch '' 'a b' --all; do
        run -2 full a "$wrong"
        [[ $output == "no step or option '$wrong'"* && $(started) == '' ]]
    done
    LANES=0 run -2 full
    run -2 full --status --again
}
