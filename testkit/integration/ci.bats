# The record of .ci/full, the cache of dependencies, and the lints of a build.
# The scripts run in a repository of their own, whose steps the tests write.

load helpers

setup() {
    cd "$BATS_TEST_TMPDIR" || return
    FULL=(env -i "PATH=$PATH" CI_CACHE=cache RESULTS=results "SCRIPTS=$PWD" NVM_BIN=/bin)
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

# Runs the script, with the variable in WITH.
full() {
    : >events
    "${FULL[@]}" ${WITH:+"$WITH"} checkout/.ci/full "$@" 3>&-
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
    WITH=STEP_LIMIT=60 full
    [ "$(head -n 2 events | xargs)" = 'begin first end first' ]
    [ "$(tail -n 2 events | xargs)" = 'begin last end last' ]
    rm a b c
    WITH=LANES=1 full --again a b
    [ "$(xargs <events)" = 'begin a end a begin b end b' ]
}

@test "an interruption ends the steps, and the next run continues with them" {
    # shellcheck disable=SC2016 # The step expands it.
    echo 'echo $$ >"$SCRIPTS/pid"; exec sleep 600' >a
    "${FULL[@]}" checkout/.ci/full >printed 3>&- &
    eventually test -s pid
    fails_with 'another run' full b
    kill $!
    wait $! || [ $? = 130 ]
    eventually ended "$(<pid)"
    grep -E '^a .* interrupted$' printed
    grep -E '^last .* not run$' printed

    WITH=STEP_LIMIT=0.1 run -1 full a
    [[ $output == *'timed out'* ]]
    rm a
    full
    [[ $(started) == 'a '*last && $(started) != *first* ]]
}

@test "a step leaves no process behind, even if the run is killed" {
    # shellcheck disable=SC2016 # The step expands it.
    echo 'sleep 600 & echo $! >"$SCRIPTS/pid"' >a
    full a
    eventually ended "$(<pid)"

    rm pid
    echo wait >>a
    "${FULL[@]}" checkout/.ci/full --again a >printed 3>&- &
    eventually test -s pid
    kill -KILL $!
    eventually ended "$(<pid)"
    fails_with interrupted full --status a
    rm a
    eventually full a
}

@test "a result counts only for the files and settings that it has tested" {
    full a
    echo edit >checkout/file
    run -1 full --status a
    full a
    [ "$(started)" = a ]
    mv checkout/file checkout/other
    run -1 full --status a
    commit
    run -1 full --status a

    echo 'sleep 0.1; echo again >other; echo edit >other' >a
    run -1 full a
    [[ $output == *'passed while files changed'* ]]
    WITH=TESTKIT_STEPS=1 run -1 full b
    [[ $output == *'passed with TESTKIT_STEPS=1'* ]]
}

@test "wrong arguments start nothing" {
    for wrong in nosuch '' 'a b' --all; do
        run -2 full a "$wrong"
        [[ $output == "no step or option '$wrong'"* && $(started) == '' ]]
    done
    WITH=LANES=0 run -2 full
    run -2 full --status --again
}

# bats test_tags=push
@test "a second checkout compiles its own crates, and takes the dependencies from an intact cache" {
    cp "$BATS_TEST_DIRNAME"/../../{.ci/cached,rust-toolchain.toml} checkout/.ci
    mv checkout/.ci/rust-toolchain.toml checkout
    printf '[package]\nname = "app"\nedition = "2024"\n[dependencies]\nitoa = "1"\n[workspace]\n' >checkout/Cargo.toml
    mkdir checkout/src
    # Builds a program that prints a text, from files that seem old: build TEXT
    build() {
        rm -rf "$1"
        cp -r checkout "$1"
        echo "fn main() { println!(\"$1\"); }" >"$1/src/main.rs"
        touch --date 2001-01-01 "$1/src/main.rs"
        CI_CACHE=cache "$1/.ci/cached" target/debug cargo run --offline
    }
    run -0 build one
    [[ $output == *'Compiling itoa'* && ${lines[-1]} == one ]]
    run -0 build two
    [[ $output != *'Compiling itoa'* && ${lines[-1]} == two ]]

    echo damage | dd of="$(echo cache/*.tar)" seek=9 conv=notrunc status=none
    run -0 build three
    [[ $output == *damaged*'Compiling itoa'* ]]
    run -0 build four
    [[ $output != *'Compiling itoa'* ]]
}

# bats test_tags=push
@test "a warning of clippy fails the build of the tests, and no release build" {
    cp "$BATS_TEST_DIRNAME"/../../.ci/compile checkout/.ci
    cp "$BATS_TEST_DIRNAME"/../../rust-toolchain.toml checkout
    printf '[package]\nname = "app"\nedition = "2024"\n[workspace]\n' >checkout/Cargo.toml
    mkdir checkout/src
    printf 'fn main() {}\n#[test]\nfn test() { assert!("".len() == 0); }\n' >checkout/src/main.rs
    cargo_of_ci() {
        env -u RUSTC_WORKSPACE_WRAPPER bash -c '. checkout/.ci/lib && cargo "$@" --offline' - "$@"
    }
    run -0 cargo_of_ci build
    run -101 cargo_of_ci test
    [[ $output == *len_zero* ]]
    run -0 cargo_of_ci test --release
}
