# Faults that look like others: the finding names the right cause, and only once.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load ../lib/life
load ../lib/remedies

# Prints the servers that answer 20 connections from the outside to the port 8080 of host 1.
servers() {
    on_switch "for _ in $(seq -s ' ' 20); do busybox nc -w 1 10.77.0.2 8080 </dev/null; echo; done" | sort -u | xargs
}

has_servers() {
    [ "$(servers)" = "$*" ]
}

@test "a tunnel that loses 40 % of its packets is a finding, and the balancer prefers the other replica" {
    pair
    on 1 networkdb network create lossy
    on 1 networkdb service create --network lossy --publish 8080:80 web
    for host in 1 2; do
        eventually container $host lossy "web$host" --service web
        serve "web$host"
    done
    eventually has_servers web1 web2
    on_switch "nft 'add table bridge loss; add chain bridge loss lose { type filter hook forward priority 0; }
        add rule bridge loss lose iifname p2 udp dport { 4788, 4789 } numgen random mod 100 < 40 drop'"
    began=$SECONDS
    await_remedy 'tunnel-lossy ip -s' on 1 'network "lossy"'
    echo "# the finding has begun after $((SECONDS - began)) s" >&3
    shows UdpRcvbufErrors on 1
    eventually has_servers web1
    prints_no large-packets-lost on 1 cat "$STATE_DIR/agent.log"
    on_switch 'nft delete table bridge loss'
    eventually --within 90 has_servers web1 web2
    eventually --within 90 on 1 networkdb status --all
}

@test "a damaged key file is the fault of its host, and not a rotation that the others have missed" {
    cluster
    on 3 networkdb down
    on 3 sh -c "cp -p $STATE_DIR/gossip.key $STATE_DIR/good.key; sed -i '/^#/!{s/^A/B/;t;s/^./A/}' $STATE_DIR/gossip.key"
    run on 3 networkdb up 3>&-
    echo "$output"
    await_remedy 'member-key-changed networkdb down' on 1
    reports_no own-key-outdated on 2
    on 3 sh -ec "mv $STATE_DIR/good.key $STATE_DIR/gossip.key; $REMEDY" 3>&-
    eventually --within 60 on 1 networkdb status --all
}

@test "many notes of one kind are one line" {
    pair
    on 1 networkdb network create empty
    for number in $(seq 5); do
        on 1 networkdb service create --network empty --publish "900$number:80" "web$number"
    done
    eventually sh -c "testkit hosts exec $HOSTS 1 -- networkdb status | grep 'one of 5 such notes'"
    [ "$(on 1 networkdb status | grep -c 'has no running container')" = 1 ]
    [ "$(count_in notes service-without-containers on 1)" = 5 ]
}
