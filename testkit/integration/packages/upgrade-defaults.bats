# Hosts with the state of a release before 0.1.7 get today's defaults. Today's program creates that state.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/engine
load ../lib/encryption

DIR=/var/lib/networkdb

setup() {
    export HOSTS
    routed_hosts 3
    for host in 1 2; do
        rm -rf "$BATS_FILE_TMPDIR/engine$host"
        start_engine $host
    done
}

teardown() {
    [ -n "${BATS_TEST_COMPLETED:-}" ] || for host in 1 2; do at $host networkdb status || true; done
    stop_engines 1 2
    testkit hosts down "$HOSTS"
}

# Runs a container whose image publishes a port: run_eager NAME PORT [OPTION...]
run_eager() {
    image | at 1 docker import --change "LABEL networkdb.service=$1 networkdb.publish=$2:80" - "$1"
    at 1 docker run -d --name "$1" --network app "${@:3}" "$1" sh -c 'echo page >index.html; httpd -f'
}

# Starts an agent whose files are those of an earlier release: they have no mark and no `image-labels`: upgrade HOST
upgrade() {
    at "$1" networkdb down
    at "$1" rm $DIR/upgraded
    at "$1" python3 -c 'import json, sys
config = json.load(open(sys.argv[1]))
config.pop("image-labels", None)
json.dump(config, open(sys.argv[1], "w"))' $DIR/agent.json
    at "$1" networkdb up 3>&-
}

# Starts an agent without a config file: run_agent HOST FLAG...
run_agent() {
    # shellcheck disable=SC2016 # The inner shell expands it.
    at "$1" sh -c 'echo $$ >"$0"; exec "$@"' "$BATS_TEST_TMPDIR/agent$1" \
        networkdb agent --data-path on --state-dir $DIR --join 10.77.0.2 "${@:2}" >>"$BATS_TEST_TMPDIR/log$1" 2>&1 3>&- &
    eventually at "$1" networkdb network ls
}

end_agent() {
    local pid
    pid=$(<"$BATS_TEST_TMPDIR/agent$1")
    kill "$pid"
    eventually ended "$pid"
}

# Forms a cluster that has not chosen whether it encrypts, as `up` of those releases did. A cluster without a key makes no choice.
# Leaves its agents stopped.
undecided_cluster() {
    local host
    KEY=$BATS_TEST_TMPDIR/key
    (umask 077; networkdb keygen >"$KEY")
    for host in 1 2; do run_agent $host --insecure-gossip; done
    eventually at 1 networkdb network create app
    eventually prints ' app ' at 2 networkdb network ls
    for host in 1 2; do end_agent $host; done
}

# Succeeds if a host says that new networks are encrypted, or that they are not: encrypts true|false HOST
encrypts() {
    ask_agent "$2" -sf localhost/v1/encryption | grep "\"new_networks\": *$1"
}

close_tunnels() {
    at 2 nft 'add table inet closed; add chain inet closed in { type filter hook input priority 0; }; add rule inet closed in udp dport 4788 drop'
}

none_is_lost() {
    grows "$BATS_TEST_TMPDIR/outside" 40 || return
    at 2 docker logs client 2>&1 | cat - "$BATS_TEST_TMPDIR/outside" | sort | uniq -c | tee /dev/stderr | awk '
        $2 != "page" { is_lost = 1 } END { print "# " $1 " requests"; exit is_lost || NR != 1 }' >&3
}

# Creates a network, and succeeds if it is encrypted or not: new_network_is yes|no HOST
new_network_is() {
    local name=new$RANDOM
    at "$2" networkdb network create $name && at "$2" networkdb network ls | grep " $name .* $1\$"
}

@test "a host loses only an unused diagnostic port, and its containers keep the labels of their images" {
    form_cluster at 1 2
    at 1 networkdb up --image-labels 3>&-
    at 1 networkdb config set network-diagnostic-port 2000 3>&-
    at 2 networkdb config set network-diagnostic-port=2000 diagnostic-addr=127.0.0.1 3>&-
    at 1 networkdb network create app
    for host in 1 2; do eventually at $host docker network inspect app; done
    run_eager old 8099
    eventually on 3 curl -sf 10.77.0.3:8099
    at 2 docker run -d --name client --network app box sh -c 'while sleep 0.05; do busybox timeout 10 wget -qO- old || echo lost; done'
    on 3 sh -c 'while sleep 0.05; do curl -sf -m 10 10.77.0.3:8099 || echo lost; done' >"$BATS_TEST_TMPDIR/outside" 3>&- &
    at 1 curl -sf "$AGENT/ready"

    for host in 1 2; do
        upgrade $host
        eventually at $host networkdb status --all
    done
    fails_with 'connect to' at 1 curl -sS "$AGENT/ready"
    at 2 curl -sf "$AGENT/ready"

    run_eager new 8098
    eventually fails_with 'come from its image new' at 1 networkdb status
    fails_with refused on 3 curl -sS -v 10.77.0.2:8098
    at 1 networkdb config set network-diagnostic-port 2000 3>&-
    at 1 sh -c 'networkdb down && networkdb up' 3>&-
    at 1 curl -sf "$AGENT/ready"
    none_is_lost
    at 1 docker restart -t 0 old
    eventually on 3 curl -sf 10.77.0.3:8099
}

@test "a cluster that has not chosen encrypts new networks once its hosts are up and its tunnels work" {
    undecided_cluster
    close_tunnels
    for host in 1 2; do run_agent $host --key-file "$KEY"; done
    for host in 1 2; do eventually --within 60 fails_with 'UDP port 4788 is closed' at $host networkdb status; done
    new_network_is no 2
    end_agent 2
    eventually --within 60 prints 'not encrypted yet, because these hosts are down' at 1 sh -c 'networkdb status || true'
    at 2 nft delete table inet closed
    run_agent 2 --key-file "$KEY"
    for host in 1 2; do
        eventually --within 60 encrypts true $host
        new_network_is yes $host
    done
    eventually at 1 networkdb status --all
    at 1 networkdb network ls | grep ' app .* no$'
}

@test "a cluster that init has made without encryption keeps that choice" {
    undecided_cluster
    run_agent 1 --key-file "$KEY" --print-token=false
    run_agent 2 --key-file "$KEY"
    eventually at 1 networkdb status --all
    throughout 15 encrypts false 2
}

@test "the choice against encryption ends the wait for the tunnels" {
    undecided_cluster
    close_tunnels
    for host in 1 2; do run_agent $host --key-file "$KEY"; done
    eventually --within 60 fails_with 'UDP port 4788 is closed' at 2 networkdb status
    end_agent 1
    run_agent 1 --key-file "$KEY" --encrypted=false
    eventually --within 60 prints_no 'not encrypted yet' at 2 sh -c 'networkdb status || true'
    at 2 nft delete table inet closed
    throughout 15 encrypts false 2
    eventually at 1 networkdb status --all
}

@test "the choice against encryption ends the wait for the hosts" {
    undecided_cluster
    close_tunnels
    for host in 1 2; do run_agent $host --key-file "$KEY"; done
    eventually --within 60 fails_with 'UDP port 4788 is closed' at 1 networkdb status
    end_agent 2
    eventually --within 60 prints 'not encrypted yet, because these hosts are down' at 1 sh -c 'networkdb status || true'
    end_agent 1
    at 2 nft delete table inet closed
    run_agent 1 --key-file "$KEY" --encrypted=false
    run_agent 2 --key-file "$KEY"
    eventually at 1 networkdb status --all
    throughout 15 encrypts false 2
}
