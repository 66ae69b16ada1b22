# No packet sees half of a change. A service changes as often as it can for 90 s, or for CHANGE_SECONDS.
# Rules with one base chain miss a datagram in about one of 100 changes, if the sender has a CPU for itself.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load ../lib/remedies
load ../lib/services
load ../security/access

TRAFFIC=$BATS_TEST_DIRNAME/changes.py

# Counts the datagrams for which the balancer of host 1 has found a target, and those for which it has found none. Both end here, so
# connection tracking keeps no flow, and the balancer draws a target for each of them.
count_datagrams() {
    in_edge 1 nft -f - <<'END'
table inet judge {
    chain balanced {
        type filter hook postrouting priority 0
        udp dport 53 ct original proto-dst 53 counter drop
        udp dport 53 ct original proto-dst 8053 counter drop
        udp dport 20000-20099 counter drop
    }
    chain missed {
        type filter hook input priority 200
        udp dport 53 counter drop comment "VIP"
        udp dport 8053 counter drop comment "published port"
        udp dport 20000-20099 counter drop comment "range"
    }
}
END
}

# Prints the sum of the counters in a chain of that table: counted CHAIN
counted() {
    in_edge 1 nft list chain inet judge "$1" | sed -n 's/.* packets \([0-9]*\) .*/\1/p' | awk '{ sum += $1 } END { print sum + 0 }'
}

# Starts numbered datagrams from a container to some echo servers: start_numbers NAME ADDRESS...
start_numbers() {
    inside "$1" python3 "$TRAFFIC" number "$BATS_TEST_TMPDIR/stop" 53 "${@:2}" >"$BATS_TEST_TMPDIR/numbers-$1" 3>&- &
    SENDERS+=("$!")
}

no_number_is_lost() {
    local pid status=0
    touch "$BATS_TEST_TMPDIR/stop"
    for pid in "${SENDERS[@]}"; do wait "$pid" || status=1; done
    sed 's/^/# /' "$BATS_TEST_TMPDIR"/numbers-* >&3
    return $status
}

# bats test_tags=push
@test "no packet misses its target while the replicas of a service change" {
    local made=0 end
    edge 1
    on 1 networkdb service create --network edge --vip 10.50.0.200 -p 8080:80 -p 8053:53/udp -p 20000-20099:20000-20099/udp web
    on 1 networkdb service create --network edge spare
    for name in a b c; do replica 1 edge web $name; done
    container 1 edge client
    eventually served_by a,b,c 10.50.0.200 80 inside client
    eventually outside_gets "a $OUTSIDE,b $OUTSIDE,c $OUTSIDE" tcp 10.77.0.2 8080
    count_datagrams
    inside client python3 "$TRAFFIC" flood 10.50.0.200:53 10.77.0.2:8053 10.77.0.2:20050 3>&- &
    end=$((SECONDS + ${CHANGE_SECONDS:-90}))
    while ((SECONDS < end && $(counted missed) == 0)); do
        on 1 python3 "$TRAFFIC" move 20 "$(network_id edge)" c 10.50.0.200 web spare
        made=$((made + 20))
    done
    echo "# $(counted balanced) datagrams during $made changes" >&3
    in_edge 1 nft list table inet judge
    (($(counted missed) == 0))
    prints_no 'packets 0 ' in_edge 1 nft list chain inet judge balanced
}

@test "a host that comes or goes changes no rule for the clients of the others" {
    edge 3
    on 1 networkdb service create --network edge -p 8080:80 web
    replica 1 edge web a
    eventually outside_gets "a $OUTSIDE" tcp 10.77.0.3 8080
    eventually outside_gets "a $OUTSIDE" tcp 10.77.0.4 8080
    rules() { in_edge 1 nft --handle list table inet networkdb-clients | grep 'ether saddr map'; }
    has_hosts() { [ "$(in_edge 1 nft list map inet networkdb-clients zones | grep -oE '([0-9a-f]{2}:){5}' | wc -l)" = "$1" ]; }
    before=$(rules)
    start_load 8080 10.77.0.3
    on 3 networkdb leave
    eventually has_hosts 1
    join 3
    eventually has_hosts 2
    eventually outside_gets "a $OUTSIDE" tcp 10.77.0.4 8080
    no_request_failed
    [ "$(rules)" = "$before" ]
    # Another program empties a map.
    in_edge 1 nft flush map inet networkdb-clients marks
    eventually outside_gets "a $OUTSIDE" tcp 10.77.0.4 8080
}

@test "a change of a published port writes only the elements that differ" {
    edge 1
    on 1 networkdb service create --network edge -p 8080:80 web
    replica 1 edge web a
    eventually outside_gets "a $OUTSIDE" tcp 10.77.0.2 8080
    # A comment lasts as long as its element.
    for element in 'networkdb-ingress inside4 { 169.254.254.2 . 10.50.0.0/24' 'networkdb-tunnels members4 { 10.77.0.2'; do
        on 1 nft "delete element inet $element }; add element inet $element comment \"unchanged\" }"
    done
    inside4() { on 1 nft list set inet networkdb-ingress inside4; }
    on 1 networkdb network create other --subnet 10.51.0.0/24
    on 1 networkdb service create --network other -p 8081:80 second
    replica 1 other second b
    eventually outside_gets "b $OUTSIDE" tcp 10.77.0.2 8081
    inside4 | grep 10.51.0.0/24
    on 1 networkdb detach --network other b
    on 1 networkdb service rm second
    on 1 networkdb service update --publish-add 8082:80 web
    eventually outside_gets "a $OUTSIDE" tcp 10.77.0.2 8082
    inside4 | grep unchanged
    on 1 nft list set inet networkdb-tunnels members4 | grep unchanged
}

@test "turning isolation on and off loses no admitted packet" {
    edge 2
    on 1 networkdb service create --network edge --vip 10.50.0.200 echo
    container 1 edge one --ip 10.50.0.10 --identity shop/one
    container 1 edge near --ip 10.50.0.11 --identity shop/echo
    container 2 edge far --ip 10.50.0.12 --identity shop/echo --service echo
    container 2 edge two --ip 10.50.0.13 --identity shop/two
    container 2 edge stranger --ip 10.50.0.14 --identity blog/web
    for name in near far; do inside $name python3 "$TRAFFIC" echo 53 3>&- & done
    for pair in one:11 one:12 one:200 two:11 two:200; do
        eventually prints_no Error inside "${pair%:*}" python3 "$CLIENTS" ask 1 udp any "10.50.0.${pair#*:}" 53
    done
    start_numbers one 10.50.0.{11,12,200}
    start_numbers two 10.50.0.{11,200}
    for host in 1 2 1; do
        on $host networkdb network update edge --isolated
        gets_no_reply stranger 10.50.0.11
        on $host networkdb network update edge --isolated=false
        eventually reaches stranger 10.50.0.11
    done
    no_number_is_lost
}

@test "no client stalls when a host returns from a partition" {
    edge 3
    on 1 networkdb service create --network edge -p 8080:80 web
    for host in 1 2 3; do replica $host edge web "r$host"; done
    everyone_serves() {
        local host
        for host in 1 2 3; do outside_gets "r1 $OUTSIDE,r2 $OUTSIDE,r3 $OUTSIDE" tcp "10.77.0.$((host + 1))" 8080 || return; done
    }
    eventually everyone_serves
    testkit hosts fault add "$HOSTS" 'partition=1,2|3'
    eventually sees 1 down 1
    eventually sees 2 down 3
    for host in 1 2; do eventually outside_gets "r1 $OUTSIDE,r2 $OUTSIDE" tcp "10.77.0.$((host + 1))" 8080; done
    eventually outside_gets "r3 $OUTSIDE" tcp 10.77.0.4 8080
    ip netns exec "tk-$HOSTS-sw" python3 "$TRAFFIC" connect "$BATS_TEST_TMPDIR/stop" "$OUTSIDE" 8080 10.77.0.{2,3,4} >"$BATS_TEST_TMPDIR/stalled" 3>&- &
    sender=$!
    eventually grep begun "$BATS_TEST_TMPDIR/stalled"
    testkit hosts fault clear "$HOSTS"
    eventually everyone_serves
    touch "$BATS_TEST_TMPDIR/stop"
    wait $sender
    diff <(echo begun) "$BATS_TEST_TMPDIR/stalled"
}
