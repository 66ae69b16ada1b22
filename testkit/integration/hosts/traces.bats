# What the other hosts keep of host 3, which has Docker, while it is down and when it is gone for good.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/engine
load ../lib/stack
load ../lib/life

setup_file() {
    export HOSTS
    testkit hosts up "$HOSTS" --hosts 3 >/dev/null
    start_engine 3
    form_cluster on 1 2
    on 1 networkdb network create app
    # Only host 3 attaches to this one.
    on 1 networkdb network create back
    on 1 networkdb service create --network app --publish 8001:80 db
    on 1 networkdb service create --network app both
    on 1 networkdb service create --network app idle
    container 2 app c2 --service both
}

teardown_file() {
    on_switch 'ip link set p3 up'
    stop_engines 3
    down
}

setup() {
    at 3 test -e "$STATE_DIR/agent.json" || at 3 sh -c "$(on 1 networkdb invite)" 3>&-
    eventually has_networks 3 app back
    launch 3 web1 app -l networkdb.service=web -l networkdb.publish=8000:80
    launch 3 db1 app -l networkdb.service=db
    launch 3 both1 app -l networkdb.service=both
    launch 3 jobs1 back -l networkdb.service=jobs,mail
    eventually at 3 networkdb table put --owned app config size 7
    eventually receives web1 10.77.0.2/8000 on 2
    eventually is_listed
}

teardown() {
    [ -n "${BATS_TEST_COMPLETED:-}" ] || on 1 sh -c 'networkdb status --all; networkdb service ls' || true
    on_switch 'ip link set p3 up'
    at 3 sh -c 'docker ps -aq | xargs -r docker rm -f' >/dev/null
}

# Succeeds if host 1 has the list of the containers of host 3.
is_listed() {
    on 1 networkdb table ls _cluster containers -o json | grep 'jobs1.*mail'
}

# Succeeds if the status of a host names exactly the services that were only on host 3: names_losses HOST
names_losses() {
    local notes
    notes=$(select_in notes services-lost-with-host on "$1" | jq -r .summary | sed -E 's/.*\b(app|back)\b.*\b(host3)\b.*: /\1 \2 /' | sort)
    echo "$notes"
    [ "$notes" = $'app host3 db, web\nback host3 jobs, mail' ]
}

# Erases all that host 3 has, while it is cut off.
erase() {
    at 3 sh -c 'docker ps -aq | xargs -r docker rm -f' >/dev/null
    at 3 networkdb leave --force
    on_switch 'ip link set p3 up'
}

# Succeeds if a host has nothing left of the services and the entries of host 3: has_no_trace RUNNER HOST
has_no_trace() {
    prints_no '\b(web|jobs|mail)\b' "$@" networkdb service ls || return
    prints_no '^networkdb_(hidden_entries.*|members.state="(down|heard)".) [1-9]|service="(web|jobs|mail)"' \
        "$@" curl -sf --unix-socket "$AGENT_SOCKET" localhost/metrics || return
    is_good_without services-lost-with-host "$@" || return
    has_note 'service-without-containers: db; app' "$@"
}

# Requires that the port and the name of the service web are free.
web_is_free() {
    on 2 networkdb service create --network app --publish 8000:80 other
    on 2 networkdb service rm other
    eventually resolves both
    run ! resolves web
    run ! resolves web1
}

resolves() {
    inside c2 busybox nslookup -type=a "$1" 127.0.0.11 | grep '^Name:'
}

@test "a dead host's services are named, and its replacement ends them" {
    on_switch 'ip link set p3 down'
    for host in 1 2; do eventually names_losses $host; done
    ALL=1 names_losses 1
    fails_with '8000' on 2 networkdb service create --network app --publish 8000:80 other
    erase
    at 3 sh -c "$(on 1 networkdb invite)" 3>&-
    for host in 'on 1' 'on 2' 'at 3'; do eventually has_no_trace "${host% *}" "${host#* }"; done
    web_is_free
    restart_all 1 2
    for host in 'on 1' 'on 2' 'at 3'; do eventually has_no_trace "${host% *}" "${host#* }"; done
}

@test "a stopped agent loses no service" {
    at 3 networkdb down
    eventually has_finding agent-stopped on 1
    for host in 1 2; do reports_no services-lost-with-host on $host; done
    at 3 networkdb up 3>&-
}

@test "the services of a host that was shut down are named after restarts, and node rm ends them" {
    at 3 docker stop web1 db1 both1 jobs1
    at 3 networkdb down
    on_switch 'ip link set p3 down'
    restart_all 1 2
    for host in 1 2; do eventually names_losses $host; done
    on 1 networkdb node rm host3
    for host in 1 2; do eventually has_no_trace on $host; done
    web_is_free
    at 3 networkdb up 3>&-
    erase
}
