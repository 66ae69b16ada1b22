# Hosts with the state of a release before 0.1.7 get today's defaults. RELEASED names the directory with the last release.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/engine
load ../lib/encryption
load ../lib/remedies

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
    for host in 1 2; do released run_agent $host --insecure-gossip; done
    eventually released at 1 networkdb network create app
    eventually prints ' app ' at 2 networkdb network ls
    for host in 1 2; do end_agent $host; done
}

# Prints the number of hosts that report a code: count_of CODE COMMAND...
count_of() {
    ALL=1 select_in findings "$@" | jq -s '[.[].nodes[]] | unique | length'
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
    eventually has_finding 'image-labels-ignored: image new' at 1
    fails_with refused on 3 curl -sS -v 10.77.0.2:8098
    at 1 networkdb config set network-diagnostic-port 2000 3>&-
    at 1 sh -c 'networkdb down && networkdb up' 3>&-
    at 1 curl -sf "$AGENT/ready"
    none_is_lost
    at 1 docker restart -t 0 old
    eventually on 3 curl -sf 10.77.0.3:8099
}

@test "a cluster whose tunnels have not passed their trial stays plain, and its status names the command that encrypts" {
    undecided_cluster
    close_tunnels
    for host in 1 2; do released run_agent $host --key-file "$KEY"; done
    eventually --within 60 prints encryption-awaits-tunnels codes_in findings at 1
    for host in 1 2; do
        end_agent $host
        run_agent $host --key-file "$KEY"
        for other in 1 2; do eventually new_network_is no $other; done
    done
    at 2 nft delete table inet closed
    eventually at 1 networkdb status --all
    await_remedy 'new-networks-plain --encrypted=false' at 2
    await_remedy 'new-networks-plain --encrypted' at 2
    end_agent 2
    run_agent 2 --key-file "$KEY" --encrypted
    for host in 1 2; do eventually new_network_is yes $host; done
    reports_no new-networks-plain at 1
    at 1 networkdb network ls | grep ' app .* no$'
}

@test "the choice of the last release lasts, also for a host that joins later" {
    released at 1 networkdb init --encrypted=false 3>&-
    at 1 networkdb down
    at 1 networkdb up 3>&-
    new_network_is no 1
    at 2 sh -c "$(at 1 networkdb invite)" 3>&-
    eventually new_network_is no 2
    reports_no new-networks-plain at 2
    prints_no wireguard ask_agent 2 -sf localhost/v1/encryption
}

@test "hosts of the last release and upgraded ones show each other's findings" {
    released at 1 networkdb init 3>&-
    command=$(released at 1 networkdb invite)
    at 2 sh -c "$command" 3>&-
    for host in 1 2; do at $host sh -c "echo '{' >$DIR/agent.json"; done
    eventually prints '^2$' count_of settings-invalid at 2
    eventually prints '^2$' count_of settings-invalid released at 1
    ALL=1 has_finding 'settings-invalid: config check --config' at 2
}
