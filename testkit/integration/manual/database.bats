# The pages about the database, typed by an ordinary user into one shell on a host without an agent, and `compose.yaml`.
# shellcheck disable=SC2034 # pages.bash reads QUERY.

# bats file_tags=release

load ../lib/helpers
load ../lib/engine
load ../lib/remedies
load ../swarm/swarm
load ../swarm/images
load pages

setup() {
    export HOSTS
    testkit hosts up "$HOSTS" --hosts 1 >/dev/null
    # The user may be unable to enter the directories of the build and of bats.
    READER=$(mktemp -d /tmp/reader.XXXXXX)
}

teardown() {
    [ -n "${BATS_TEST_COMPLETED:-}" ] || tail -n 20 "$READER"/*.log || true
    [ ! -e "$BATS_FILE_TMPDIR/engine1/pid" ] || stop_engines 1
    testkit hosts down "$HOSTS"
    rm -r "$READER"
}

# Starts the reader's shell, which keeps its jobs from one command to the next.
start_shell() {
    local program
    mkdir "$READER/bin"
    for program in networkdb networkdb-test ssd diagnosticClient; do cp "$(command -v $program)" "$READER/bin"; done
    # At a terminal, curl shows no progress.
    echo no-progress-meter >"$READER/.curlrc"
    chown -R nobody "$READER"
    coproc SHELL_OF_READER {
        on 1 setpriv --reuid 65534 --regid 65534 --clear-groups env -i -C "$READER" HOME="$READER" PATH="$READER/bin:$PATH" bash 3>&-
    }
    # Subshells do not get the descriptors of `coproc`.
    exec {TYPED}>&"${SHELL_OF_READER[1]}" {STATUSES}<&"${SHELL_OF_READER[0]}"
}

# Runs a line in that shell, in place of the function of pages.bash: as_reader HOST LINE
as_reader() {
    local status
    printf '{ %s\n} </dev/null >printed 2>&1; echo $?\n' "$2" >&"$TYPED"
    read -rt $((200 * SLOWNESS)) -u "$STATUSES" status || { echo 'the command does not end' && return 1; }
    cat "$READER/printed"
    return "$status"
}

has_no_listeners() {
    prints_no . on 1 ss -Hlntu
}

# bats test_tags=push
@test "the database in five minutes" {
    # shellcheck disable=SC2016 # The backticks are those of Markdown.
    sed -n '/^```python$/,/^```$/{/^```/!p}' "$DOCS/database.md" >"$READER/watch.py"
    start_shell
    QUERY+='|^(ssd|diagnosticClient) '
    follow "$DOCS/database.md"
    eventually has_no_listeners
}

# bats test_tags=push
@test "the diagnostic API with the demo" {
    start_shell
    follow "$DOCS/reference/docker-tools.md"
    eventually has_no_listeners
}

@test "compose.yaml tests three servers, and publishes one on loopback" {
    local compose=(docker-compose --project-name e2e --file "$DOCS/../compose.yaml")
    strip_programs networkdb-test
    start_engine 1
    build_images e2e
    at 1 "${compose[@]}" run --rm -T test
    at 1 curl --silent --noproxy '*' 'localhost:2000/networkpeers?nid=test' | grep -x 'total entries: 3'
    [ "$(at 1 docker ps --format '{{.Ports}}' | grep .)" = '127.0.0.1:2000->8000/tcp' ]
    at 1 "${compose[@]}" down
}
