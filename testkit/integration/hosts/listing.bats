# `node ls`, `ps` and `status --all` on three hosts. Host 3 is in no network.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load ../lib/remedies

start() {
    named_cluster 3
    containers 1 2
}

# Succeeds if a command on host 3 prints exactly some columns of some lines: lists LINES COLUMNS ARGUMENT...
lists() {
    diff <(tr , '\n' <<<"$1") <(on 3 networkdb "${@:3}" | tail -n +2 | sed '/^$/,$d; s/ \*//' | tr -s ' ' | cut -d ' ' -f "$2")
}

# Succeeds if `status --all` prints one line, which matches a pattern: has_one_cause PATTERN
has_one_cause() {
    local printed
    printed=$(on 3 networkdb status --all) || true
    echo "$printed"
    [[ $printed != *$'\n'* ]] && grep -E -- "$1" <<<"$printed"
}

# Prints the connections that host 3 has opened to other agents.
connections() {
    in_network 3 "ss -Htn state established 'dport = :7947'"
}

@test "any host lists the whole cluster by name" {
    start
    on 1 networkdb network create other --subnet 10.51.0.0/28
    on 1 networkdb service create --network other web
    container 2 other c2 --service web --ip 10.51.0.9
    lists 'host1 10.77.0.2 up,host2 10.77.0.3 up,host3 10.77.0.4 up' 1-3 node ls
    eventually lists 'c2 host2 other 10.51.0.9 web failing' 1-6 ps --network other
    inside c2 python3 "$BATS_TEST_DIRNAME/../tools/clients.py" serve c2 >/dev/null 2>&1 3>&- &
    eventually lists 'c1 host1 app 10.50.0.11 - -,c2 host2 app 10.50.0.12 - -,c2 host2 other 10.51.0.9 web ready' 1-6 ps --node host1 --node HOST2
    lists c1 1 ps --node host1
    lists c2 1 ps --network other
    lists '1/1' 4 service ls
    on 3 networkdb service inspect web | grep 'c2 on host2, 10.51.0.9, ready'
    on 3 networkdb network inspect app | grep -x '  container: c1 on host1, 10.50.0.11'
    on 3 networkdb network inspect app -o json | python3 -c 'import json, sys
app, = json.load(sys.stdin)
assert (app["free_addresses"], [it["host"] for it in app["containers"]]) == (251, ["host1", "host2"]), app'
    on 3 networkdb node ls -o json | python3 -c 'import json, sys
hosts = json.load(sys.stdin)
assert [it["containers"] for it in hosts] == [1, 1, 0] and hosts[0]["round_trip_ms"] > 0, hosts'
    on 3 networkdb ps -o json | grep '"network_name": "other"'
    fails_with 'there is no host "host9"' on 3 networkdb ps --node host9
    fails_with 'there is no network "ap"' on 3 networkdb ps --network ap

    eventually has_one_cause '^good: all 3 hosts are well$'
    on 1 networkdb status | grep '^good: host1 '
    on 1 networkdb datapath verify --network app | grep -x 'network app: OK'
    eventually fails_with 'in use by host host' on 3 networkdb network rm app
    eventually prints_no . connections
}

@test "hosts that do not answer are named, and a common cause is printed once" {
    plain start
    container 3 app c3 --ip 10.50.0.13
    on 1 networkdb network create other
    for host in 1 2 3; do
        container $host other c$host
    done
    on_switch "nft 'add table bridge fault; add chain bridge fault pass { type filter hook forward priority 0; }
        add rule bridge fault pass ip daddr 10.77.0.3 udp dport 4789 drop'"
    eventually has_one_cause '^bad: host1, host3: tunnel: network "(app|other)": the containers of "host2" .*also in 1 other network'
    on 3 curl -s --unix-socket "$AGENT_SOCKET" localhost/v1/cluster | grep -F '"state":"unreachable"'
    on_switch 'nft delete table bridge fault'

    pid=$(agent_on 2)
    kill -STOP "$pid"
    run -0 --separate-stderr on 3 networkdb ps --network app
    # shellcheck disable=SC2154 # `run` sets it.
    [[ $stderr == *'host "host2" is '*'so its containers are not known'* && ${#lines[@]} = 3 ]]
    kill -KILL "$pid"
    eventually has_one_cause '^bad: host1, host3: down: "host2" at 10.77.0.3 is down'
    lists 'host1 up,host2 down,host3 up' 1,3 node ls
    on 1 grep -F 'member failed node=host2' /var/lib/networkdb/agent.log
    on 3 networkdb leave --node host2 --force
    eventually lists host1,host3 1 node ls
}

@test "equal names get an id, and control characters stay text" {
    named_cluster 3
    for host in 1 2; do
        configure $host '{"hostname": "<b>\u001b[31m\n"}'
        restart $host
    done
    eventually lists '<b>\u{1b}[31m\u{a},<b>\u{1b}[31m\u{a},host3' 1 node ls
    [ "$(on 3 networkdb node ls | grep -cE '^<b>[^ ]* \([0-9a-f]{12}\) ')" = 2 ]
    fails_with 'several hosts have the name' on 3 networkdb ps --node $'<b>\e[31m\n'
}
