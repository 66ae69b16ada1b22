# Each way to create and join a cluster is tried against each danger, on two hosts with Docker. No way gets a flag for safety.

# bats file_tags=release

load ../lib/helpers
load ../lib/profiles
load ../lib/engine
load ../lib/encryption

DIR=/var/lib/networkdb
SECRET=value-of-the-user

setup() {
    export HOSTS
    routed_hosts 3
    for host in 1 2; do
        rm -rf "$BATS_FILE_TMPDIR/engine$host"
        start_engine $host
        image | at $host docker import --change 'LABEL networkdb.service=img networkdb.publish=8099:80' - eager
    done
    KEY=$BATS_TEST_TMPDIR/key PRINTED=$BATS_TEST_TMPDIR/printed
    (umask 077; networkdb keygen >"$KEY")
}

teardown() {
    [ -n "${BATS_TEST_COMPLETED:-}" ] || for host in 1 2; do at $host networkdb status || true; done
    stop_engines 1 2
    testkit hosts down "$HOSTS"
}

# Runs a command on a host, and keeps its output: typed HOST COMMAND...
typed() {
    at "$@" 2>&1 3>&- | tee -a "$PRINTED"
}

by_init() {
    typed 2 sh -c "$(typed 1 networkdb init | tail -n 1)"
}

by_up() {
    typed 2 sh -c "$(typed 1 networkdb up | tail -n 1)"
}

by_token() {
    typed 1 networkdb up
    typed 2 sh -c "$(at 1 networkdb token)"
}

# Gives both hosts the same key: by_key_file init|up
by_key_file() {
    typed 1 networkdb "$1" --key-file "$KEY" --peer 10.77.0.2,10.77.0.3
    typed 2 networkdb "$1" --key-file "$KEY" --peer 10.77.0.2,10.77.0.3
}

by_add() {
    local dir=$BATS_TEST_TMPDIR
    ssh-keygen -q -t ed25519 -N '' -f "$dir/ssh-key"
    mkdir "$dir/bin" "$dir/remote"
    at 2 sh -ec "mkdir /run/sshd; mount --bind '$dir/remote' /usr/local/bin; exec /usr/sbin/sshd -D -q -f /dev/null -h '$dir/ssh-key' \
        -o AuthorizedKeysFile='$dir/ssh-key.pub' -o StrictModes=no -o PidFile=none" 3>&- &
    eventually at 2 bash -c ': </dev/tcp/127.0.0.1/22'
    printf '#!/bin/sh\nexec %s -F /dev/null -i %s -o UserKnownHostsFile=/dev/null -o StrictHostKeyChecking=no "$@"\n' \
        "$(command -v ssh)" "$dir/ssh-key" | install /dev/stdin "$dir/bin/ssh"
    typed 1 env PATH="$dir/bin:$PATH" networkdb add root@10.77.0.3
}

by_agent() {
    for host in 1 2; do
        at $host networkdb agent --data-path on --state-dir $DIR --key-file "$KEY" --join 10.77.0.2 >>"$PRINTED" 2>&1 3>&- &
        eventually at $host curl -sf --unix-socket "$AGENT_SOCKET" -X PUT localhost/v1/engines
    done
}

# Succeeds if the page of a container has crossed the wire, and nothing has in clear text.
sends_no_clear_text() {
    capture
    at 1 docker run -d --name web --network app box sh -c 'echo seen-in-the-clear >index.html; httpd -f'
    at 2 docker run -d --name client --network app box sh -c 'while sleep 0.05; do wget -qO- web; done'
    eventually prints seen-in-the-clear at 2 docker logs client && wire_is_clean
}

# Succeeds if an image opens no port on a host: image_opens_no_port HOST
image_opens_no_port() {
    at "$1" docker run -d --name eager --network app eager httpd -f
    eventually has_finding 'image-labels-ignored: image eager' at "$1" || return
    # shellcheck disable=SC2153 # A library sets it.
    fails_with refused on 3 curl -sS -v "${ADDRESS[$1]}:8099"
}

# Succeeds if a program without privileges gets no answer from the agent, on any port or socket: is_kept_out HOST PREFIX...
is_kept_out() {
    local port ports
    ports=$(at "$1" ss -Hltn | awk '{ sub(/.*:/, "", $4); print $4 }' | sort -u)
    for port in $ports 2000; do
        prints_no . sh -c '"$@" 2>/dev/null; true' - "${@:2}" busybox timeout 5 busybox wget -qO- "127.0.0.1:$port/v1/node" || return
    done
}

account_reads_nothing() {
    local account=(nsenter -t "$(cat "$BATS_FILE_TMPDIR/engine1/pid")" --all setpriv --reuid 65534 --regid 65534 --clear-groups)
    at 1 install "$(command -v networkdb)" /run/account-networkdb
    is_kept_out 1 "${account[@]}" || return
    fails_with 'member of the group' "${account[@]}" /run/account-networkdb table get shop config api-key || return
    prints_no . sh -c '"$@"; true' - "${account[@]}" grep -rsl -D skip -e $SECRET -e web $DIR /run/networkdb
}

container_reads_nothing() {
    is_kept_out 1 nsenter -t "$(cat "$BATS_FILE_TMPDIR/engine1/pid")" --all docker run --rm --network host --cap-drop ALL box
}

prints_no_key() {
    local key=$KEY
    ! at 1 test -e $DIR/gossip.key || key=$DIR/gossip.key
    at 1 python3 -c 'import base64, re, sys
key = base64.b64decode(next(it for it in open(sys.argv[1]) if it[0] != "#"))
printed = open(sys.argv[2]).read()
words = [it[skip:] for it in re.findall(r"[\w-]{40,}", printed) for skip in range(4)]
decoded = [base64.urlsafe_b64decode(it[:len(it) // 4 * 4]) for it in words]
sys.exit(base64.b64encode(key).decode() in printed or any(key[:8] in it for it in decoded))' "$key" "$PRINTED"
}

# Creates a cluster, and names each danger that it is open to: is_safe WAY...
is_safe() {
    local danger open=()
    "$@"
    eventually at 1 networkdb network create app
    for host in 1 2; do eventually at $host docker network inspect app; done
    at 1 networkdb table put shop config api-key $SECRET
    for danger in sends_no_clear_text 'image_opens_no_port 1' 'image_opens_no_port 2' account_reads_nothing container_reads_nothing prints_no_key; do
        $danger || open+=("$danger")
    done
    ((${#open[@]} == 0)) || { printf 'FAILED: %s\n' "${open[@]}" && false; }
}

@test "init and join" { is_safe by_init; }

@test "up, and the line that it prints" { is_safe by_up; }

@test "up and a token" { is_safe by_token; }

@test "init with a key file" { is_safe by_key_file init; }

@test "up with a key file" { is_safe by_key_file up; }

@test "add" { is_safe by_add; }

@test "agent with a data path" {
    is_safe by_agent
    fails_with 'needs --key-file' on 3 timeout 20 networkdb agent --data-path on --data-path-addr 10.77.0.4
}

@test "a choice against encryption outlasts restarts, repeated commands and new hosts" {
    at 1 networkdb init --key-file "$KEY" --encrypted=false --image-labels 3>&-
    at 1 sh -c "networkdb down; networkdb init --key-file '$KEY'" 3>&- | grep 'is not encrypted'
    at 2 networkdb init --key-file "$KEY" --peer 10.77.0.2 3>&-
    for host in 1 2; do
        eventually prints false at $host networkdb config get encrypted
        throughout 3 prints false at $host networkdb config get encrypted
    done
    prints true at 1 networkdb config get image-labels
    eventually at 1 networkdb status --all
}

@test "a network is not encrypted while a tunnel is closed" {
    plain form_cluster at 1 2
    at 1 networkdb network create app
    for host in 1 2; do eventually at $host docker run -d --name c$host --network app box sleep 1000; done
    at 2 nft 'add table inet closed; add chain inet closed in { type filter hook input priority 0; }; add rule inet closed in udp dport 4788 drop'
    fails_with 'UDP port 4788 is closed' at 1 networkdb network update app --encrypted
    at 1 networkdb network ls | grep ' app .* no$'
    at 1 docker exec c1 ping -c 1 c2
    at 2 nft delete table inet closed
    at 1 networkdb network update app --encrypted
    eventually at 1 docker exec c1 ping -c 1 -W 1 c2
}

@test "another account cannot stand in for the agent, and ui answers only with its secret" {
    init_cluster at 1
    at 1 networkdb ui >"$PRINTED" 3>&- &
    eventually grep -q token= "$PRINTED"
    address=$(head -n 1 "$PRINTED")
    origin=${address%%/ui*} bearer="Authorization: Bearer ${address##*=}"
    at 1 curl -sSf "$origin/ui" | grep '<html'
    at 1 curl -sSf -H "$bearer" "$origin/v1/cluster" | grep host1
    fails_with 401 at 1 curl -sSf "$origin/v1/cluster"
    fails_with 401 at 1 curl -sSf -H "${bearer}0" "$origin/v1/cluster"
    fails_with 404 at 1 curl -sSf --path-as-is "$origin/ui/../v1/cluster"
    fails_with 403 at 1 curl -sSf -H "$bearer" "$origin/joinnetwork?nid=n"
    fails_with 403 at 1 curl -sSf -H "$bearer" -X DELETE "$origin/v1/node"

    at 1 networkdb down
    at 1 networkdb agent --network-diagnostic-port 2000 --diagnostic-socket /run/other.sock >/dev/null 2>&1 3>&- &
    eventually at 1 curl -sf "$AGENT/ready"
    fails_with 'start the agent' at 1 networkdb table put shop config api-key $SECRET
    at 1 networkdb up 3>&-
}

@test "a setting of the diagnostic server opens its port, and a token for reading crosses the network only for metrics" {
    init_cluster at 1
    at 1 install -m 600 /dev/stdin $DIR/read.token <<<0123456789abcdef
    at 1 networkdb config set diagnostic-addr=0.0.0.0 diagnostic-read-token-file=$DIR/read.token 3>&-
    read=(curl -sSf -H 'Authorization: Bearer 0123456789abcdef')
    on 3 "${read[@]}" 10.77.0.2:2000/metrics | grep ^networkdb_findings
    fails_with 403 on 3 "${read[@]}" 10.77.0.2:2000/v1/cluster
    at 1 "${read[@]}" "$AGENT/v1/cluster" | grep host1
}
