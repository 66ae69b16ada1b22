# Findings on a busy host with many rules, where a reading of the firewall is outdated before it ends.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/engine
load ../lib/stack
load ../lib/profiles

setup() {
    export HOSTS
    routed_hosts 1
    {
        printf '*filter\n:BLOCKED - [0:0]\n-A INPUT -j BLOCKED\n'
        seq 0 29999 | awk '{ printf "-A BLOCKED -s 100.64.%d.%d/32 -j DROP\n", $1 / 256, $1 % 256 }'
        echo COMMIT
    } >"$BATS_TEST_TMPDIR/rules"
    start_engine 1
    at 1 iptables-restore --noflush <"$BATS_TEST_TMPDIR/rules"
    form_cluster at 1
    seq 300 | awk '{ print "int f" $1 "(int a) { return a * " $1 "; }" }' >"$BATS_TEST_TMPDIR/load.c"
    while cc -O2 -c -o /dev/null "$BATS_TEST_TMPDIR/load.c"; do :; done 3>&- &
    compiler=$!
}

teardown() {
    kill "$compiler"
    stop_engines 1
    testkit hosts down "$HOSTS"
}

@test "20 first starts of a container raise no finding, with 30,000 rules and beside a compiler" {
    net 1 app
    for round in $(seq 20); do
        launch 1 web app
        at 1 docker exec web ping -c 1 -W 10 "$OUTSIDE"
        # A closed way is a finding after 10 s. `status` tests the ways at once, and the agent by itself within 15 s.
        if ((round % 4)); then
            at 1 networkdb status
            sleep 12
        else
            sleep 27
        fi
        at 1 networkdb status
        at 1 docker rm -f web
        # Docker creates this bridge and its rules again for the next container.
        eventually at 1 docker network rm docker_gwbridge
        echo "# round $round after $SECONDS s" >&3
    done
    prints_no 'not well' at 1 cat /var/lib/networkdb/agent.log

    # The same host still finds a rule that is really there.
    launch 1 web app
    at 1 iptables -I DOCKER-USER -j DROP
    eventually --within 120 has_finding 'way-filtered: rule 1; DOCKER-USER' at 1
}
