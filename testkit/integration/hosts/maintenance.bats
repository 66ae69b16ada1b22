# Maintenance of hosts with systemd and Docker under traffic, watched by the real Prometheus with docs/alerts.yml.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/engine
load ../lib/system
load ../lib/profiles
load ../lib/podman
load ../lib/services
load ../lib/remedies
load ../lib/guides

# All alerts that have been pending or firing.
EVER='count_over_time(ALERTS[1h])'

setup_file() {
    export HOSTS
    routed_hosts 3
    for host in 1 2 3; do
        prepare_system $host
        system_files $host systemctl --root=. --quiet enable docker
        boot $host
        copy_program $host
        image | in_system $host docker import - box
    done
    form_cluster in_system 1 2 3
    in_system 1 networkdb network create app
    in_system 1 networkdb service create --network app --publish 8080:80 --check http:80/ web
    for host in 1 2 3; do
        accept_token in_system $host
        eventually in_system $host docker network inspect app
        # The server ends at once, so only the drain keeps requests from failing.
        in_system $host docker run -d --name web$host --network app --label networkdb.service=web --restart always --stop-signal KILL \
            box sh -c "$(server web$host)"
    done
    eventually is_listed web 3/3 in_system 1
    eventually in_system 1 networkdb status --all

    cd "$BATS_FILE_TMPDIR" || return
    cp "$GUIDES/../alerts.yml" .
    in_system 1 cat /var/lib/networkdb/read.token >read.token
    sed '/# The exposed ports/,$d; s/host.docker.internal/10.77.0.2/; s/scrape_interval: 15s/scrape_interval: 2s\n  evaluation_interval: 2s/' \
        "$GUIDES/monitoring/prometheus.yml" >prometheus.yml
    on_switch 'exec prometheus --config.file=prometheus.yml --storage.tsdb.path=data --web.listen-address=127.0.0.1:9090' >prometheus.log 2>&1 3>&- &
    patiently query_gives 3 'sum(up)' ip netns exec "tk-$HOSTS-sw"
    # An alert about missing targets is pending if Prometheus has evaluated its rules before the first scrape.
    eventually prints '' alerts ALERTS
}

teardown() {
    touch "$BATS_TEST_TMPDIR/stop"
    [ -n "${BATS_TEST_COMPLETED:-}" ] || { alerts "$EVER"; in_system 1 sh -c 'networkdb status --all; networkdb events'; } || true
}

teardown_file() {
    remove_systems 1 2 3
    testkit hosts down "$HOSTS"
}

# Prints the alerts that a query returns: alerts QUERY
alerts() {
    ip netns exec "tk-$HOSTS-sw" curl -sSf localhost:9090/api/v1/query --data-urlencode "query=$1" |
        jq -r '.data.result[].metric | [.alertname, .name // .service // .host, .kind // empty] | join(" ")' | sort -u
}

shut_down() {
    in_system "$1" systemctl poweroff
    eventually --within 120 ended "$(cat "$BATS_FILE_TMPDIR/system$1.system")"
    clear_kernel "$1"
    in_network "$1" 'nft "add table inet off; add chain inet off in { type filter hook input priority 0; policy drop; }"'
}

start_up() {
    in_network "$1" 'nft delete table inet off'
    boot "$1"
}

@test "draining, rebooting and resuming each host loses no request, and raises no alert" {
    began=$SECONDS
    for host in 1 2 3; do
        next=$((host % 3 + 1)) last=$(((host + 1) % 3 + 1))
        # Clients outside use the other two hosts, and a client inside uses the VIP and the replicas' names.
        start_load 8080 "10.77.0.$((next + 1))" "10.77.0.$((last + 1))"
        in_system $next sh -c 'cat >/root/clients.py; rm -f /root/stop' <"$CLIENTS"
        in_system $next networkdb run --network app --name client -- python3 /root/clients.py load /root/stop any 80 web tasks.web \
            >"$BATS_TEST_TMPDIR/inside" 2>&1 3>&- &
        client=$!
        eventually in_system $next networkdb check client web:80

        in_system $next networkdb node drain host$host
        shut_down $host
        await_remedy drained-host-down in_system $next
        throughout 20 in_system $last networkdb status --all
        start_up $host
        patiently is_listed web 2/3 in_system $next
        patiently in_system $host networkdb status --all
        in_system $next sh -c "$REMEDY"
        eventually is_listed web 3/3 in_system $next
        eventually served_by web1,web2,web3 "10.77.0.$((next + 1))" 8080 ip netns exec "tk-$HOSTS-sw"

        in_system $next touch /root/stop
        wait $client
        no_request_failed
        awk '{ all += $1 } END { print "# " all " requests inside"; exit !all }' "$BATS_TEST_TMPDIR/inside" >&3
        prints_no Error cat "$BATS_TEST_TMPDIR/inside"
    done
    prints '' alerts "count_over_time(ALERTS[$((SECONDS - began))s])"
}

@test "a dead host raises one alert, and so does a service without a ready container" {
    shut_down 3
    firing='ALERTS{alertstate="firing"}'
    PATIENCE=180 patiently prints 'NetworkDBHostDown host3' alerts "$firing"
    prints 'NetworkDBHostDown host3' alerts ALERTS

    in_system 1 networkdb service update --check http:80/missing web
    PATIENCE=180 patiently prints $'NetworkDBHostDown host3\nNetworkDBServiceDown web' alerts "$firing"
    eventually has_finding port-serves-nobody in_system 1
    throughout 10 prints $'NetworkDBHostDown host3\nNetworkDBServiceDown web' alerts ALERTS
}
