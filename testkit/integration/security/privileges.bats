# What root on loopback, the shim and the programs of `networkdb run` may do.

# bats file_tags=nightly

load ../lib/helpers

CONFIG=/var/lib/networkdb/agent.json

setup_file() {
    export HOSTS
    testkit hosts up "$HOSTS" --hosts 1 >/dev/null
    on 1 networkdb init --network-diagnostic-port 2000 --diagnostic-changes root 3>&-
    on 1 networkdb network create app
}

teardown_file() {
    testkit hosts down "$HOSTS"
}

# Creates a network through port 2000: create HOST NAME [FLAG...]
create() {
    on "$1" networkdb network create --agent "$AGENT" "${@:2}"
}

# Sets keys of the config file, and reloads it: configure JSON
configure() {
    on 1 python3 -c '
import json, os, socket, struct, sys
config = json.load(open(sys.argv[1])) | json.loads(sys.argv[2])
json.dump(config, open(sys.argv[1], "w"))
agent = socket.socket(socket.AF_UNIX)
agent.connect("/run/networkdb/networkdb.sock")
os.kill(struct.unpack("3i", agent.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0], 1)' $CONFIG "$1"
}

# Succeeds if the agent shows a setting: shows TEXT
shows() {
    on 1 curl -s --unix-socket /run/networkdb/networkdb.sock localhost/config | grep -F "$1"
}

@test "with changes by socket, root on loopback can only read" {
    create 1 first
    configure '{"diagnostic-changes": "socket"}'
    eventually shows '"diagnostic-changes": "socket"'
    networks 1 | grep first
    fails_with 'use its Unix socket' create 1 second
    [[ $(on 1 curl -s "$AGENT/joinnetwork?nid=n") == 403* ]]
    run on 1 networkdb run --network host --name intruder -- networkdb network rm --agent "$AGENT" first
    [[ $status == 1 && $output == *'--diagnostic-changes socket'* ]]
    networks 1 | grep first
    # The last line of the answer to curl is a command that works.
    advice=$(on 1 curl -s -X DELETE "$AGENT/v1/definitions/networks/first" | jq -r .detail | tail -n 1)
    on 1 sh -c "${advice#*sudo } --fail"
    prints_no first networks 1
    on 1 networkdb network create second
    on 1 networkdb run --network second --name client -- true

    token=/var/lib/networkdb/token
    on 1 sh -c "umask 077; echo 0123456789abcdef >$token"
    configure "{\"diagnostic-token-file\": \"$token\"}"
    eventually shows $token
    create 1 third --token-file $token

    reader=/var/lib/networkdb/read-token
    on 1 sh -c "umask 077; echo fedcba9876543210 >$reader"
    configure "{\"diagnostic-read-token-file\": \"$reader\"}"
    eventually shows $reader
    on 1 curl -fsS -H 'Authorization: Bearer fedcba9876543210' "$AGENT/metrics" | grep ^networkdb_findings
    fails_with 'this token can only read' on 1 networkdb network rm --agent "$AGENT" --token-file $reader third
    on 1 curl -sS -H 'Authorization: Bearer fedcba9876543210' "$AGENT/leave" | grep 'this token can only read'
    on 1 networkdb network rm --agent "$AGENT" --token-file $token third
    fails_with 'is also in --diagnostic-token-file' \
        on 1 networkdb agent --network-diagnostic-port 0 --diagnostic-token-file $token --diagnostic-read-token-file $token

    configure '{"diagnostic-changes": "root", "diagnostic-token-file": null, "diagnostic-read-token-file": null}'
    eventually shows '"diagnostic-changes": "root"'
    create 1 fourth
}

# Runs a command as a user on the network app: as USER COMMAND...
as() {
    on 1 networkdb run --network app --name program --user "$1" -- "${@:2}"
}

@test "run has Docker's rules for users and groups" {
    # shellcheck disable=SC2016 # The inner shell expands it.
    local show='echo "$(id -u):$(id -g):$(id -G):$HOME"'
    home=$(getent passwd nobody | cut -d : -f 6)
    [ "$(as nobody sh -c "$show")" = "65534:65534:65534:$home" ]
    [ "$(as 65534:daemon sh -c "$show")" = "65534:1:1:$home" ]
    [ "$(as 54321 sh -c "$show")" = 54321:0:0:/ ]
    [ "$(as 54321:12345 sh -c "$show")" = 54321:12345:12345:/ ]
    { cat /etc/group && echo extra:x:4242:nobody; } >"$BATS_TEST_TMPDIR/group"
    groups=$(on 1 unshare --mount sh -c "mount --bind '$BATS_TEST_TMPDIR/group' /etc/group
        networkdb run --network app --name program -u nobody -- id -G")
    [ "$groups" = '65534 4242' ]
    for wrong in missing nobody:missing 2147483648 0:-1; do
        run -125 as "$wrong" true
        [[ $output == *--user:* ]]
    done
}

@test "a user of run cannot read the key, and can use its network" {
    as root cat /var/lib/networkdb/gossip.key >/dev/null
    fails_with 'Permission denied' as nobody cat /var/lib/networkdb/gossip.key
    as nobody grep -x 'CapEff:.0*' /proc/self/status
    (umask 077 && as nobody grep program /etc/hosts)
    local bind='import socket; socket.socket().bind(("", 80))'
    as nobody /usr/bin/python3 -c "$bind"
    fails_with 'Permission denied' on 1 networkdb run --network host --name program --user nobody -- /usr/bin/python3 -c "$bind"
}

@test "without systemd, the shim has no access to the keys and the socket" {
    for pid in $(ip netns pids "tk-$HOSTS-1"); do
        [ "$(cat "/proc/$pid/comm")" != networkdb-shim ] || shim=$pid
    done
    is_locked_out "$shim"
}
