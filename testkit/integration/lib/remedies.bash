# shellcheck shell=bash
# Functions that read the remedies of `networkdb status`. A runner is `on`, `at` or `in_system`.

# Repeats a command for up to PATIENCE seconds, by default 120, until it succeeds: patiently COMMAND...
patiently() {
    local seconds=$((${PATIENCE:-120} * SLOWNESS))
    local end=$((SECONDS + seconds))
    until "$@" >/dev/null 2>&1; do
        if ((SECONDS >= end)); then
            echo "still failing after $seconds s: $*"
            "$@"
            return
        fi
        sleep 0.5
    done
}

# Succeeds if host 1 or 2 has a finding, and sets FOUND to that host: find_host PATTERN RUNNER
find_host() {
    for FOUND in 1 2; do
        has_finding "$1" "$2" "$FOUND" && return
    done
}

# Succeeds if a host has a finding or a note with a code, and with values as in `select_in`. Sets FINDING to its words. Sets REMEDY to the
# first of its commands that has some part, and PLACE to the host of that step: read_step 'CODE [PART]' RUNNER HOST [VALUES]
read_step() {
    local code part printed pattern
    read -r code part <<<"$1"
    pattern=$code${OR_CODE:+|$OR_CODE}${4:+: $4}
    printed=$(select_in all "$pattern" "$2" "$3" | jq -r --arg part "$part" '
        .words as $words | .steps[]? | select(.command and (.command | contains($part))) | $words, .command, .host // "this host"')
    if [ -z "$printed" ]; then
        echo "'$pattern' has no step with '$part' in:"
        select_in all any "$2" "$3"
        return 1
    fi
    { read -r FINDING && read -r REMEDY && read -r PLACE; } <<<"$printed"
}

# Waits for that. With ALL, it reads `status --all`. `cargo xtask tidy` counts the step as followed.
await_remedy() {
    patiently read_step "$@" || return
    echo "$FINDING"
}

# Does the same, and runs the command on that host, unless the step names another one.
follow() {
    await_remedy "$@" || return
    [[ $PLACE =~ ^(this|any|each)\ host$ ]] || { echo "the step is for $PLACE"; return 1; }
    "$2" "$3" sh -ec "$REMEDY" 3>&-
}

# Succeeds if the last command that was read runs without an error, and prints a pattern of `grep -E`: shows PATTERN RUNNER HOST
shows() {
    local printed
    printed=$("$2" "$3" sh -ec "$REMEDY" 2>"$BATS_TEST_TMPDIR/errors" </dev/null) || return
    prints_no . cat "$BATS_TEST_TMPDIR/errors" || return
    grep -E -- "$1" <<<"$printed" || { echo "'$REMEDY' does not print '$1', but: $printed"; return 1; }
}

# Sets keys in the config file of a host. The value null removes one: configure HOST JSON
configure() {
    on "$1" python3 -c 'import json, sys
config = json.load(open(sys.argv[1])) | json.loads(sys.argv[2])
json.dump({key: value for key, value in config.items() if value is not None}, open(sys.argv[1], "w"))' /var/lib/networkdb/agent.json "$2"
}

# Stops the agent of a host, and starts it with some environment variables: restart HOST [NAME=VALUE...]
restart() {
    on "$1" networkdb down
    on "$1" env "${@:2}" networkdb up >/dev/null 3>&-
}

# Sends a request to `/v1/` of a host: api HOST METHOD PATH [OPTION-OF-CURL...]
api() {
    ask_agent "$1" -sS --fail-with-body -X "$2" "${@:4}" "localhost/v1/$3"
}

# Writes entries of 40 kB to the network `large`, until one is refused: fill HOST COUNT
fill() {
    head -c 40000 /dev/zero >"$BATS_TEST_TMPDIR/value"
    api "$1" PUT "networks/large/tables/t/entries/[1-$2]?raw" --fail-early --data-binary "@$BATS_TEST_TMPDIR/value" >/dev/null
}

# Writes a shell script from standard input as a program in $BATS_TEST_TMPDIR/bin: stand_in NAME
stand_in() {
    mkdir -p "$BATS_TEST_TMPDIR/bin"
    { echo '#!/bin/sh -e'; cat; } >"$BATS_TEST_TMPDIR/bin/$1"
    chmod +x "$BATS_TEST_TMPDIR/bin/$1"
}

# Runs a command on a host that has those programs in place of the real ones: with_stand_ins HOST COMMAND...
with_stand_ins() {
    on "$1" env "PATH=$BATS_TEST_TMPDIR/bin:$PATH" "${@:2}"
}

# Gives host 2 mounts that last, and runs a script there: own_mounts SCRIPT
own_mounts() {
    on 2 sh -ec "$1; echo \$\$ >$BATS_TEST_TMPDIR/pid; exec sleep infinity" >/dev/null 2>&1 3>&- &
    eventually test -s "$BATS_TEST_TMPDIR/pid"
}

# Runs a command on that host with these mounts, and with the stand-ins: mounted HOST COMMAND...
mounted() {
    nsenter --target "$(cat "$BATS_TEST_TMPDIR/pid")" --mount --net -- env "PATH=$BATS_TEST_TMPDIR/bin:$PATH" "${@:2}"
}

# Forms a cluster of hosts 1 and 2.
pair() {
    form_cluster on 1 2
    containers 1 2
}

# Prints the id of a network: network_id NAME
network_id() {
    api 1 GET "definitions/networks/$1" | python3 -c 'import json, sys; print(json.load(sys.stdin)["id"])'
}

# Runs a command on a host with the mounts of its agent, among them the namespaces of networks: beside HOST COMMAND...
beside() {
    nsenter --target "$(agent_on "$1")" --mount --net -- "${@:2}"
}

# Writes a record of strings, whose fields have the numbers 1, 2 and so on: record HOST NETWORK TABLE KEY FIELD...
record() {
    python3 -c 'import sys
for number, field in enumerate(sys.argv[1:], 1):
    sys.stdout.buffer.write(bytes([number << 3 | 2, len(field)]) + field.encode())' "${@:5}" |
        api "$1" PUT "networks/$2/tables/$3/entries/$4?raw" --data-binary @-
}

# Separates hosts 1 and 2, and waits until both have noticed.
split() {
    testkit hosts fault add "$HOSTS" 'partition=1|2'
    eventually sees 1 down 1
    eventually sees 1 down 2
}

# Forms a cluster with the network `first`. Host 2 lacks `nft` until a stand-in for its installer has run.
pair_without_nft() {
    local nft installer
    nft=$(command -v nft)
    for installer in apt-get dnf zypper; do
        command -v "$installer" || continue
        stand_in "$installer" <<<"[ \"\$*\" = 'install -y nftables' ]; umount $nft"
    done
    own_mounts "mount --bind /dev/null $nft"
    init_cluster on 1
    mounted 2 sh -c "$(on 1 networkdb invite)" 3>&-
    on 1 networkdb network create first
}
