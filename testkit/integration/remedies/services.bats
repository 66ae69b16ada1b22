# The remedies of findings about services and their load balancing.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load ../lib/services
load ../lib/remedies

# Waits until the hosts are good, and both serve a port with the container `a`: publishes PORT
publishes() {
    works 1 2
    eventually outside_gets "a $OUTSIDE" tcp 10.77.0.2 "$1"
    eventually outside_gets "a $OUTSIDE" tcp 10.77.0.3 "$1"
}

# Defines the service `web` with the port 8080 and the container `a`.
start_web() {
    on 1 networkdb service create --network app --publish 8080:80 web
    replica 1 app web a
}

@test "a partition gives two services one port" {
    pair
    split
    for host in 1 2; do
        on "$host" networkdb service create --network app --publish 8080:80 "web$host"
    done
    testkit hosts fault clear "$HOSTS"
    patiently find_host 'service-port-taken: 8080/tcp' on
    [[ $FINDING =~ belongs\ to\ service\ (web[12]) ]]
    keeper=${BASH_REMATCH[1]}
    follow 'service-port-taken' on "$FOUND"
    replica 1 app "$keeper" a
    publishes 8080
}

@test "a partition leaves a service in a removed network" {
    pair
    on 1 networkdb network create shop
    eventually on 2 networkdb network inspect shop
    split
    on 1 networkdb network rm shop
    # With a published port, host 2 would use the network, and so define it again.
    on 2 networkdb service create --network shop orphan
    testkit hosts fault clear "$HOSTS"
    follow 'service-without-network' on 1
    works 1 2
    prints_no orphan on 2 networkdb service ls
}

@test "a record of a service is outside the subnets" {
    pair
    start_web
    network=$(network_id app)
    record 2 "$network" endpoint_table stray stray other other 10.50.0.200 10.9.9.9
    follow 'service-record-rejected' on 1
    publishes 8080
}

@test "the VIP of a record is outside the subnets" {
    pair
    start_web
    network=$(network_id app)
    record 2 "$network" endpoint_table stray stray other other 10.9.9.9 10.50.0.200
    await_remedy 'service-incomplete' on 1
    run -1 on 1 sh -ec "$REMEDY"
    [[ $output == *'service other: 10.9.9.9 is in no subnet'* ]]
    record 2 "$network" endpoint_table stray stray other other 10.50.0.201 10.50.0.200
    publishes 8080
    run -0 on 1 sh -ec "$REMEDY"
    [[ $output == *'service other... OK'* ]]
}

@test "a host has no load balancer" {
    pair_without_nft
    on 1 networkdb service create --network first --publish 8081:80 early
    follow 'balancer-unavailable' mounted 2
    containers 1 2
    start_web
    publishes 8080
}

# Runs a script in the namespace of the network `app` on host 2: in_app SCRIPT
in_app() {
    beside 2 sh -ec "exec nsenter --net=\$(echo /run/networkdb/netns/$(network_id app | cut -c -8)*-????????????) sh -ec \"\$0\"" "$1"
}

@test "another program owns the table of the load balancer" {
    pair
    # Such a table lasts as long as its program, and no other one can change it.
    in_app "echo \$\$ >$BATS_TEST_TMPDIR/pid; exec nft -i" >/dev/null 2>&1 3>&- < <(
        for table in services ipvs; do
            echo "add table inet networkdb-$table; delete table inet networkdb-$table; add table inet networkdb-$table { flags owner; }"
        done
        exec 3>&-
        until [ -e "$BATS_TEST_TMPDIR/stop" ] || [ ! -d "$BATS_TEST_TMPDIR" ]; do sleep 0.1; done
    ) &
    owner=$!
    eventually in_app 'nft list table inet networkdb-ipvs | grep owner'
    start_web
    await_remedy 'service-refused' on 2
    run -1 on 2 sh -ec "$REMEDY"
    touch "$BATS_TEST_TMPDIR/stop"
    wait "$owner"
    on 2 sh -ec "$REMEDY"
    publishes 8080
}

@test "another program keeps removing the rules of the load balancer" {
    pair
    start_web
    publishes 8080
    in_app "timeout 150 sh -c 'while [ ! -e $BATS_TEST_TMPDIR/stop ]; do nft flush ruleset; done'" >/dev/null 2>&1 3>&- &
    meddler=$!
    # The rules can also vanish while the agent adds to them. Both findings have this remedy.
    OR_CODE=service-refused await_remedy 'services-differ' on 2
    touch "$BATS_TEST_TMPDIR/stop"
    wait "$meddler"
    on 2 sh -ec "$REMEDY"
    publishes 8080
}

@test "a rule against link-local addresses is a finding for services, and its remedy opens them" {
    init_cluster on 1
    on 1 networkdb network create app
    on 1 networkdb service create --network app --publish 8080:80 web
    ip netns add "$HOSTS-web"
    on 1 networkdb attach --network app --name web1 --service web --netns "/run/netns/$HOSTS-web"
    serve web
    eventually receives web 127.0.0.1/8080 on 1
    on 1 iptables -A FORWARD -d 169.254.169.254 -j REJECT
    eventually on 1 networkdb status

    on 1 sh -ec 'iptables -N InstanceServices; iptables -A OUTPUT -d 169.254.0.0/16 -j InstanceServices
        iptables -A InstanceServices -d 169.254.0.0/16 -p tcp -j REJECT --reject-with tcp-reset'
    fails_with refused on 1 bash -c ': </dev/tcp/127.0.0.1/8080'
    follow 'firewall-closes-services' on 1 '(iptables, chain InstanceServices, rule 1); local programs'
    receives web 127.0.0.1/8080 on 1

    on 1 nft 'add table inet own; add chain inet own guard { type filter hook forward priority filter; }
        add rule inet own guard ip daddr 169.254.0.0/16 reject with tcp reset'
    fails_with refused on 2 bash -c ': </dev/tcp/10.77.0.2/8080'
    await_remedy 'firewall-closes-services' on 1 'clients on other machines'
    # The rest of the command would change a file of this machine.
    on 1 sh -ec "${REMEDY%% && printf*}"
    receives web 10.77.0.2/8080 on 2
}
