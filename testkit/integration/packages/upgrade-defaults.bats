# Clusters of the last release get today's defaults, without an outage. RELEASED names the directory with its `networkdb`.

# bats file_tags=release

load ../lib/helpers
load ../lib/profiles
load ../lib/engine
load ../lib/encryption
load ../lib/remedies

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

# Creates a cluster with the last release, and requests a service from a container and from outside: old_cluster PORT_LABEL COMMAND...
old_cluster() {
    released at 1 networkdb "${@:2}" 3>&-
    released at 2 sh -c "$(released at 1 networkdb token)" 3>&-
    released at 1 networkdb network create app
    for host in 1 2; do eventually at $host docker network inspect app; done
    if [ "$1" = of-image ]; then
        run_eager old 8099
    else
        run_eager old 1 --label networkdb.service=web --label networkdb.publish=8099:80
    fi
    eventually on 3 curl -sf 10.77.0.3:8099
    at 2 docker run -d --name client --network app box sh -c 'while sleep 0.05; do busybox timeout 10 wget -qO- old || echo lost; done'
    on 3 sh -c 'while sleep 0.05; do curl -sf -m 10 10.77.0.3:8099 || echo lost; done' >"$BATS_TEST_TMPDIR/outside" 3>&- &
    at 1 curl -sf "$AGENT/ready"
}

upgrade() {
    at "$1" sh -c 'networkdb down && networkdb up' 3>&-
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

@test "a cluster of up encrypts new networks once its tunnels work, and its containers keep their ports" {
    old_cluster of-image up
    close_tunnels
    upgrade 1
    # The check between two hosts of an upgrade passes.
    eventually prints 'not encrypted yet, because these hosts are down or not upgraded' at 1 networkdb status
    eventually at 1 networkdb status --all
    new_network_is no 1
    upgrade 2
    for host in 1 2; do
        eventually fails_with 'UDP port 4788 is closed' at $host networkdb status
        fails_with 'connect to' at $host curl -sS "$AGENT/ready"
    done
    new_network_is no 2
    at 2 nft delete table inet closed
    for host in 1 2; do
        eventually --within 60 prints true at $host networkdb config get encrypted
        new_network_is yes $host
    done
    eventually at 1 networkdb status --all
    at 1 networkdb network ls | grep ' app .* no$'

    run_eager new 8098
    eventually fails_with 'come from its image new' at 1 networkdb status
    fails_with refused on 3 curl -sS -v 10.77.0.2:8098
    at 1 networkdb config set network-diagnostic-port 2000 3>&-
    upgrade 1
    at 1 curl -sf "$AGENT/ready"
    none_is_lost
    at 1 docker restart -t 0 old
    eventually on 3 curl -sf 10.77.0.3:8099
}

@test "a cluster of init stays good, and loses only its diagnostic port" {
    old_cluster of-container init
    released at 2 networkdb config set diagnostic-addr 127.0.0.1 3>&-
    for host in 1 2; do
        upgrade $host
        new_network_is yes $host
        eventually at $host networkdb status --all
    done
    fails_with 'connect to' at 1 curl -sS "$AGENT/ready"
    at 2 curl -sf "$AGENT/ready"
    none_is_lost
}

@test "a cluster that init has made without encryption keeps that choice" {
    old_cluster of-container init --encrypted=false
    for host in 1 2; do upgrade $host; done
    throughout 15 prints false at 1 networkdb config get encrypted
    at 1 networkdb status --all
    none_is_lost
}

@test "the choice against encryption ends the wait for the tunnels" {
    old_cluster of-image up
    close_tunnels
    for host in 1 2; do upgrade $host; done
    follow 'encryption-awaits-tunnels --encrypted=false' at 1
    at 2 nft delete table inet closed
    throughout 15 prints false at 2 networkdb config get encrypted
    at 1 networkdb status --all
    none_is_lost
}

@test "the choice against encryption ends the wait for the hosts" {
    old_cluster of-image up
    upgrade 1
    follow 'encryption-awaits-hosts --encrypted=false' at 1
    upgrade 2
    throughout 15 prints false at 2 networkdb config get encrypted
    at 1 networkdb status --all
    none_is_lost
}
