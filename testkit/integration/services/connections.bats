# Services with nginx, with a host that fails, and with both load balancers.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load ../lib/services

# Runs nginx in a container of the service `web`: run_nginx HOST NAME
run_nginx() {
    local dir=$BATS_TEST_TMPDIR/$2
    mkdir "$dir"
    echo "daemon off; master_process off; pid $dir/pid; error_log $dir/errors; events {}
        http { log_format client '\$remote_addr'; access_log $dir/log client; server { listen 80; return 200 '$2'; } }" >"$dir/conf"
    ip netns add "$HOSTS-$2"
    on "$1" networkdb attach --network app --service web --name "$2" --netns "/run/netns/$HOSTS-$2"
    inside "$2" nginx -e stderr -c "$dir/conf" 3>&- &
}

start() {
    init_cluster on 1
    join 2
    on 1 networkdb network create app --subnet 10.50.0.0/24
}

@test "nginx logs the client of 10,000 connections through each host" {
    start
    join 3
    on 1 networkdb service create --network app --publish 8080:80 web
    run_nginx 1 a
    run_nginx 2 b
    for address in 10.77.0.2 10.77.0.3 10.77.0.4; do
        eventually outside_gets a,b tcp $address 8080
    done
    truncate --size 0 "$BATS_TEST_TMPDIR"/[ab]/log
    for address in 10.77.0.2 10.77.0.3 10.77.0.4; do
        [ "$(on_switch "python3 $CLIENTS ask 10000 tcp $OUTSIDE $address 8080" | xargs)" = 'a b' ]
    done
    [ "$(cat "$BATS_TEST_TMPDIR"/[ab]/log | uniq -c | xargs)" = "30000 $OUTSIDE" ]
}

@test "a host that fails takes only its own connections with it" {
    start
    join 3
    on 1 networkdb service create --network app --publish 8080:80 web
    replica 1 app web a
    eventually outside_gets "a $OUTSIDE" tcp 10.77.0.4 8080
    on_switch "exec python3 $CLIENTS hold $BATS_TEST_TMPDIR/go 10.77.0.4 8080" >"$BATS_TEST_TMPDIR/held" 3>&- &
    eventually grep open "$BATS_TEST_TMPDIR/held"
    replica 2 app web b
    eventually outside_gets "a $OUTSIDE,b $OUTSIDE" tcp 10.77.0.4 8080
    on_switch 'ip link set p2 down'
    kill_in "tk-$HOSTS-2" KILL
    eventually sees 1 down 3
    known=$EPOCHREALTIME
    eventually has_targets 1 3
    echo "# the container was out $(awk "BEGIN { print $EPOCHREALTIME - $known }") s after the failure was known" >&3
    outside_gets "a $OUTSIDE" tcp 10.77.0.4 8080
    touch "$BATS_TEST_TMPDIR/go"
    eventually grep '^a ' "$BATS_TEST_TMPDIR/held"
}
