# `init` for automation, and the guards of `up`, `join` and `config set`.

# bats file_tags=release

load ../lib/helpers
load ../lib/remedies

DIR=/var/lib/networkdb

setup() {
    export HOSTS
    testkit hosts up "$HOSTS" --hosts 3 >/dev/null
    KEY=$BATS_TEST_TMPDIR/key
    (umask 077; networkdb keygen >"$KEY")
    PREPARED=(--key-file "$KEY" --peer host1 --peer 'host2,host3')
}

teardown() {
    [ -n "${BATS_TEST_COMPLETED:-}" ] || for host in 1 2 3; do
        on $host sh -c "networkdb status; grep -v diagnostic $DIR/agent.log | tail" || true
    done
    testkit hosts down "$HOSTS"
}

# Succeeds if `init` reports a change or none: changes true|false HOST
changes() {
    on "$2" networkdb init "${PREPARED[@]}" -o json 3>&- | tee /dev/stderr | grep "\"changed\": $1"
}

# Succeeds if all hosts form a cluster with closed diagnostic ports and the encrypted network `app`, which `init` does not change.
are_safe() {
    local host files
    patiently on 1 sh -c 'networkdb status --all | grep "good: all 3 hosts"'
    for host in 1 2 3; do
        patiently on $host sh -c 'networkdb network ls | grep " app .* yes"'
        fails_with "connect to" on $host curl -sS "$AGENT/ready"
        files=$(agent_on $host; on $host cat $DIR/agent.json)
        changes false $host
        [ "$(agent_on $host; on $host cat $DIR/agent.json)" = "$files" ]
        prints_no '--join|networkdb join' on $host networkdb init "${PREPARED[@]}"
        prints_no '--join' on $host networkdb up
    done
}

@test "init with a key file forms a safe cluster on all hosts at once" {
    pids=()
    for host in 1 2 3; do
        (changes true $host && on $host networkdb network create app >"$BATS_TEST_TMPDIR/id$host") 3>&- &
        pids+=($!)
    done
    for pid in "${pids[@]}"; do wait "$pid"; done
    [ "$(sort -u "$BATS_TEST_TMPDIR"/id? | wc -l)" = 1 ]
    are_safe
}

@test "init with a key file works in any order, after up, and after a rotation" {
    run -2 on 3 networkdb init --peer host1
    [[ $output == *--key-file* ]]
    changes true 3
    on 3 networkdb network create app
    on 1 networkdb up "${PREPARED[@]}" 3>&- | grep 'is encrypted'
    changes true 2
    changes false 1
    patiently on 2 networkdb key rotate
    are_safe
    networkdb keygen >"$KEY"
    fails_with 'another key' on 2 networkdb init "${PREPARED[@]}"
}

# bats test_tags=push
@test "up says when it creates a cluster, and config set cuts off no host" {
    on 1 networkdb up 3>&- | tr '\n' ' ' | grep 'is encrypted.*created a new cluster.*networkdb join '
    prints_no 'new cluster' on 1 sh -c 'networkdb down && networkdb up' 3>&-
    prints_no 'new cluster' on 2 sh -c "$(on 1 networkdb token) 2>&1" 3>&-
    prints_no 'new cluster' on 3 networkdb init 3>&-
    before=$(agent_on 2; on 2 cat $DIR/agent.json)
    for change in 'set cluster other' 'unset key-file' 'set state-dir /tmp'; do
        run -1 on 2 sh -c "networkdb config $change"
        [[ $output == *'nothing has changed: '*' cut '* ]]
    done
    [ "$(agent_on 2; on 2 cat $DIR/agent.json)" = "$before" ]
    on 2 networkdb config set cluster=default data-path-port=4000 3>&-
}

# Admits only some ports on a host: admit HOST TCP_PORTS UDP_PORTS
admit() {
    on "$1" sh -ec "iptables -P INPUT DROP; iptables -A INPUT -i lo -j ACCEPT; iptables -A INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT
        iptables -A INPUT -p tcp -m multiport --dports $2 -j ACCEPT; iptables -A INPUT -p udp -m multiport --dports $3 -j ACCEPT"
}

@test "join asks for the same ports as init" {
    on 1 networkdb init 3>&-
    admit 2 7947 7947,4788
    prints_no 'firewall|4789' on 2 sh -c "$(on 1 networkdb invite) 2>&1 3>&-"
    admit 3 22 53
    # Without the tables, the host cannot read that the cluster encrypts.
    token=$(on 1 networkdb token)
    for host in 1 2; do on $host networkdb down; done
    run -1 on 3 sh -c "networkdb join ${token##* } 3>&-"
    [[ $output == *4788/udp* && $output == *7947/tcp* && $output != *4789* ]]
}

# Prints all that a host shows to an account or to support: shown HOST
shown() {
    local path
    for path in config logs metrics clusterpeers $(on "$1" curl -s --unix-socket "$AGENT_SOCKET" localhost/v1/openapi.json | grep -o '"/v1/[a-z/-]*"' | tr -d '"' | grep -v watch); do
        on "$1" curl -s --unix-socket "$AGENT_SOCKET" --max-time 20 "localhost/${path#/}"
    done
    on "$1" sh -c "networkdb status --all; networkdb config get; cat $DIR/agent.log; networkdb support --config $DIR/agent.json -o - | tar -xzO" 2>&1
}

@test "no command, request or file takes a secret for a name" {
    invitation=$(on 1 networkdb init 3>&- | tail -n 1)
    token=$(on 1 networkdb token)
    on 1 networkdb network create app
    for whole in "${token##* }" "${invitation##* }"; do
        for secret in "$whole" "${whole:0:60}" "${whole:2}"; do
            for command in "networkdb config set join a,$secret:1" "networkdb config set hostname=$secret" "networkdb $secret" \
                "networkdb up --peer $secret" "networkdb agent --bind-port $secret" "networkdb network create x --label a=$secret" \
                "ssd $secret" "diagnosticClient -ip $secret" "echo 'networks: [{name: $secret}]' | networkdb apply -" \
                "echo '{\"join\": \"$secret\"}' >/run/a.json; networkdb agent --config /run/a.json" 'networkdb config check --config /run/a.json'; do
                run ! on 1 timeout 60 sh -c "$command"
                [[ $output == *'contains a token or an invitation'* && $output != *"${whole:20:12}"* ]] || { echo "$command: $output"; false; }
            done
            for request in "/join?members=$secret" "/joinnetwork -d nid=$secret" "/v1/networks/$secret -X PUT" "/v1/networks/a/tables/$secret/entries" \
                "/v1/join --json '{\"members\": [\"$secret\"]}'" "/v1/keys/rotate --json '{\"remove\": [\"$secret\"]}'"; do
                run on 1 sh -c "curl -s --unix-socket $AGENT_SOCKET localhost$request"
                [[ $output == *400*'contains a token'* && $output != *"${whole:20:12}"* ]] || { echo "$request: $output"; false; }
            done
        done
        prints_no "${whole:20:12}" shown 1
    done
    # A value is the data of its user.
    on 1 networkdb table put --force data t k "$token"
    [ "$(on 1 networkdb table get --raw data t k)" = "$token" ]
}

# Releases up to 0.1.4 have accepted these values.
@test "a secret in stored settings is reported, and shown nowhere" {
    init_cluster on 1
    token=$(on 1 networkdb token)
    token=${token##* }
    on 1 networkdb down
    configure 1 "$(jq -n --arg it "$token" '{join: ["host1:7947", $it], cluster: $it, hostname: $it[:60], "diagnostic-host": [$it]}')"
    on 1 networkdb up 3>&-
    prints_no "${token:20:12}" on 1 curl -s --unix-socket "$AGENT_SOCKET" localhost/metrics
    follow 'secret-in-settings' on 1
    prints_no "${token:20:12}" shown 1
    on 1 networkdb config get join | grep host1
    configure 1 '{"join": null, "cluster": null, "hostname": null, "diagnostic-host": null}'
    patiently on 1 networkdb status
}
