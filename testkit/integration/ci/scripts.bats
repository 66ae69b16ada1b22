# The records of .ci/release and .ci/nightly, the cache of dependencies, the lints of a build, and the tests of an ordinary user.
# The scripts run in a repository of their own, whose steps the tests write.
# shellcheck disable=SC2016 # The steps expand their variables.

# bats file_tags=nightly

load ../lib/helpers

setup() {
    cd "$BATS_TEST_TMPDIR" || return
    ALONE=(env -i "PATH=$PATH" CI_CACHE=cache RESULTS=results "SCRIPTS=$PWD" NVM_BIN=/bin)
    mkdir -p checkout/{.ci,agent}
    cp "$BATS_TEST_DIRNAME"/../../../.ci/{release,nightly,runner,sweep,lib,cache} checkout/.ci
    install /dev/stdin checkout/.ci/steps <<'END'
#!/bin/bash
[ "$2" != --list ] || exec printf '%s\n' 'alone package' 'waits a' 'waits b' 'computes c' 'alone last'
. "$(dirname "$0")/lib"
echo "begin $2" >>"$SCRIPTS/events"
[ ! -e "$SCRIPTS/$2" ] || . "$SCRIPTS/$2"
[ "$2" != package ] || program_of HEAD | install -D /dev/stdin target/packaged/program
echo "end $2" >>"$SCRIPTS/events"
END
    echo target >checkout/.gitignore
    git -C checkout init --quiet
    commit agent/main.rs
}

# Commits a change of a file: commit FILE
commit() {
    echo "$RANDOM" >>"checkout/$1"
    git -C checkout add --all
    git -C checkout -c user.name=test -c user.email=test@example.com commit --quiet --message change
}

# Runs a script, with the variable in WITH: ci release|nightly ARGUMENT...
ci() {
    : >events
    "${ALONE[@]}" ${WITH:+"$WITH"} "checkout/.ci/$1" "${@:2}" 3>&-
}

# Prints the steps that the last run has started.
started() {
    sed -n 's/^begin //p' events | sort | xargs
}

# Records that a nightly step has passed: passed STEP SECONDS DAYS-AGO
passed() {
    mkdir -p results
    printf '%s\t%s\tpassed\t%s\t%s\t1\n' "$(git -C checkout rev-parse --short=12 HEAD)" "$1" "$2" "$(date -d "$3 days ago" +%FT%T%z)" >>results/nightly.tsv
}

@test "a failure stops no other step, and only that step runs again" {
    echo 'echo the cause; exit 1' >a
    run -1 ci release
    [[ $output == *'the cause'* && ${lines[-1]} == 'Not passed: a' ]]
    [ "$(started)" = 'a b c last package' ]
    run -1 ci release --status
    run -0 ci release --status b
    [ "$(started)" = '' ]

    rm a
    commit test.bats
    run -0 ci release
    [[ $(started) == a && ${lines[-1]} == 'All 5 steps have passed.' ]]
    echo 'exit 1' >b
    run -1 ci release --again b
    [ "${lines[-1]}" = 'Not passed: b' ]
}

@test "a release has a fixed seed, and prints the times of the steps that have passed" {
    echo 'echo "$SEED" >"$SCRIPTS/seed"; sleep 2' >b
    echo 'exit 1' >a
    WITH=SEED=7 run -1 ci release
    [ "$(<seed)" = 1 ]
    run -0 ci release --times c b
    [[ $output =~ ^\ +[1-9][0-9]*\ b$'\n'\ +[0-9]+\ c$ && $(started) == '' ]]
    fails_with 'Not passed: a' ci release --times
}

@test "the steps that you name after each repair check the new program" {
    ci release a
    commit agent/main.rs
    ci release a
    [ "$(started)" = 'a package' ]
    commit agent/main.rs
    ci release
    [ "$(started)" = 'a b c last package' ]
}

@test "steps and their files are sorted by their times" {
    printf '%5d %s\n' 20 nat.homes 100 crate 3 nat.paths >checkout/.ci/times
    printf '%s\n' 'waits new' 'waits nat.paths' testkit/integration/nat/homes.bats 'computes crate' >steps
    run -0 "${ALONE[@]}" NETWORKDB_CI_DRY_RUN=1 bash -c '. checkout/.ci/lib && longest_first' <steps
    [ "$(xargs <<<"$output")" = 'computes crate testkit/integration/nat/homes.bats waits nat.paths waits new' ]
}

@test "a new program is checked anew, and no step runs without its packages" {
    ci release
    commit agent/main.rs
    run -0 ci release --status
    [[ $output == *'The program has changed since'* ]]
    echo 'exit 1' >package
    run -1 ci release
    [ "$(started)" = package ]
    rm package
    ci release a
    [ "$(started)" = 'a package' ]
    rm -r checkout/target
    ci release
    [ "$(started)" = 'b c last package' ]
}

@test "steps that wait run side by side, and a step that must be alone is alone" {
    # Each of the three ends only after all have begun.
    echo 'until [ "$(grep -c begin "$SCRIPTS/events")" -ge 4 ]; do sleep 0.1; done' | tee a b >c
    WITH=STEP_LIMIT=60 ci release
    [ "$(head -n 2 events | xargs)" = 'begin package end package' ]
    [ "$(tail -n 2 events | xargs)" = 'begin last end last' ]
    rm a b c
    WITH=LANES=1 ci release --again a b
    [ "$(xargs <events)" = 'begin a end a begin b end b' ]
}

@test "an interrupted run continues on its commit, which neither edits nor later commits change" {
    cp checkout/agent/main.rs first
    echo 'echo $$ >"$SCRIPTS/pid"; exec sleep 600' >a
    "${ALONE[@]}" checkout/.ci/release >printed 3>&- &
    eventually test -s pid
    fails_with 'another run' ci release b
    commit agent/main.rs
    kill $!
    wait $! || [ $? = 130 ]
    eventually ended "$(<pid)"
    grep -E '^a .* interrupted' printed
    grep -E '^last .* not run$' printed

    echo edit >>checkout/agent/main.rs
    echo 'cmp agent/main.rs "$SCRIPTS/first"' >a
    run -0 ci release
    [[ $output == *'is not finished'*'not committed'* && $(started) == 'a '*last && $(started) != *package* ]]
    run -1 ci release
    [ "$(started)" = 'a b c last package' ]
}

@test "neither an interrupted run nor a killed one leaves a process or a host behind" {
    ((EUID == 0)) || lacks 'hosts need root'
    # The container has a namespace of its own, and the test has no teardown.
    echo 'hosts=${TESTKIT_OWNER}1; testkit hosts up $hosts --hosts 1; echo $hosts >"$SCRIPTS/hosts"
        mkdir -p "$(findmnt --first-only --noheadings --types cgroup2 --output TARGET)/$hosts-1/inner"
        setsid testkit hosts exec $hosts 1 -- unshare --fork sh -c "unshare --net sleep 600 & echo \$! >$SCRIPTS/pid; wait" &
        sleep 600' >a
    for signal in TERM KILL; do
        rm -f pid
        "${ALONE[@]}" checkout/.ci/nightly a >printed 3>&- &
        eventually test -s pid
        kill -$signal $!
        eventually ended "$(<pid)"
        eventually prints_no "$(<hosts)" ls /run/netns /etc/netns /run/testkit "$(findmnt --first-only --noheadings --types cgroup2 --output TARGET)"
        eventually fails_with interrupted ci nightly --status a
        eventually flock --nonblock checkout/target/checked.lock true
    done
}

@test "a night begins with the failed and the oldest results, which stay valid for later commits" {
    passed package 1 1
    passed a 1 3
    passed b 1 9
    passed c 1 2
    commit agent/main.rs
    run -1 ci nightly --status
    [[ $output =~ b\ +1\ s\ +passed,\ 9\ days\ ago && ${lines[-1]} == 'Not passed: last' ]]
    echo 'exit 1' >a
    WITH=LANES=1 run -1 ci nightly package a b last
    [ "$(sed -n 's/^begin //p' events | xargs)" = 'last b a package' ]
    rm a
    WITH=LANES=1 ci nightly a b
    [ "$(sed -n 's/^begin //p' events | xargs)" = 'a b' ]

    git -C checkout checkout --quiet HEAD^
    fails_with 'not run' ci nightly --status last
}

@test "a night keeps its budget, and a step for which it has no time keeps its result" {
    passed a 1 3
    passed b 4000 2
    passed c 1 1
    WITH=BUDGET=1h ci nightly a b c
    [ "$(started)" = 'a c' ]
    echo 'sleep 600' >b
    WITH=BUDGET=2s ci nightly b
    grep -P '\tb\tout of time\t' results/nightly.tsv
    run -0 ci nightly --status b
    [[ $output == *'passed, 2 days ago'* ]]
}

@test "a step that checks less than usual, or takes too long, has not passed" {
    WITH=TESTKIT_STEPS=1 run -1 ci release b
    [[ $output == *'passed with TESTKIT_STEPS=1'* ]]
    echo 'sleep 600' >a
    WITH=STEP_LIMIT=0.5 run -1 ci nightly a
    [[ $output == *'timed out'* ]]
}

@test "wrong arguments start nothing" {
    for wrong in nosuch '' 'a b' --all; do
        run -2 ci release a "$wrong"
        [[ $output == "no step or option '$wrong'"* && $(started) == '' ]]
    done
    WITH=LANES=0 run -2 ci release
    WITH=BUDGET=soon run -2 ci nightly
    run -2 ci release --status --again
}

# bats test_tags=push
@test "a second checkout compiles its own crates, and takes the dependencies from an intact cache" {
    cp "$BATS_TEST_DIRNAME"/../../../{.ci/cached,rust-toolchain.toml} checkout/.ci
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
@test "an ordinary user runs the tests that root has built in a closed folder, and can compile nothing" {
    ((EUID == 0)) || lacks 'another user needs root'
    cp "$BATS_TEST_DIRNAME"/../../../.ci/as-user checkout/.ci
    cp "$BATS_TEST_DIRNAME"/../../../rust-toolchain.toml checkout
    printf '[package]\nname = "app"\nedition = "2024"\n[workspace]\n' >checkout/Cargo.toml
    mkdir checkout/src
    printf 'fn main() {}\n#[test]\nfn test() { std::fs::write("/run/as-user", "").unwrap_err(); }\n' >checkout/src/main.rs
    touch private
    chmod 700 . checkout
    cd checkout
    cargo test --offline --no-run
    run -0 .ci/as-user cargo test --offline
    [[ $output == *'1 passed'* && $output != *Compiling* ]]
    .ci/as-user git status
    .ci/as-user test ! -e ../private
    [ "$(stat -c %a . .. | xargs)" = '700 700' ]
    touch src/main.rs
    fails_with 'Permission denied' .ci/as-user cargo test --offline
}

# bats test_tags=push
@test "a warning of clippy fails the build of the tests, and no release build" {
    cp "$BATS_TEST_DIRNAME"/../../../.ci/compile checkout/.ci
    cp "$BATS_TEST_DIRNAME"/../../../rust-toolchain.toml checkout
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
