# Links that are long, lose packets, or break between two hosts. No host has a setting for them.
#
# ROUND_TRIP replaces the 300 ms of the far link.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster

# Moves a host far away from the others. Each direction loses 2 % of the packets: far HOST
far() {
    testkit hosts fault add "$HOSTS" "hosts=$1" "delay=$((${ROUND_TRIP:-300} / 2))ms" loss=2%
}

# Succeeds if `status --all` is good in 99 of 100 calls. Some hosts take turns: stays_good HOST...
stays_good() {
    local call turns=("$@") bad=0
    for call in $(seq 100); do
        on "${turns[call % $#]}" networkdb status --all || bad=$((bad + 1))
    done
    echo "# $bad of 100 calls were bad" >&3
    ((bad <= 1))
}

# Succeeds if host 1 sees that host 2 has refuted some suspicions. Otherwise interrupts their link for a moment: refutes COUNT
refutes() {
    local members
    members=$(on 1 curl -sf --unix-socket "$AGENT_SOCKET" localhost/v1/members) || return
    grep -E "\"incarnation\": *[$1-9]" <<<"$members" && return
    on_switch "ip link set p2 nomaster; sleep 0.7; ip link set p2 master br0"
    # The suspicion ends in this time.
    sleep 3
    return 1
}

@test "20 of 20 joins succeed over a far link" {
    init_cluster on 1
    far 2
    for _ in $(seq 20); do
        join 2
        on 2 networkdb leave
        eventually sees 1 alive 1
    done
}

@test "status stays good with one far host" {
    init_cluster on 1
    far 2
    join 2
    on 1 networkdb network create ranged --subnet 10.60.0.0/24 --ip-range 10.60.0.0/25
    containers 1 2
    stays_good 1 2
    no_findings 1 2
}

@test "status stays good with two near hosts and a far one" {
    init_cluster on 1
    join 2
    far 3
    join 3
    containers 1 2 3
    stays_good 1 2 3
}

@test "a suspicion that is refuted is no failure" {
    init_cluster on 1
    join 2
    # The count begins again when a host returns from a failure.
    eventually refutes 3
}

@test "two hosts that lose only each other are told so, until the repair" {
    # In a cluster that encrypts, the third host would relay.
    plain cluster
    testkit hosts fault add "$HOSTS" 'partition=1|2'
    fails_with 'no reply from' on 1 networkdb network create other
    eventually has_finding member-unreachable on 1
    run ! on 1 networkdb status
    reports_no 'gossip-port-blocked|member-silent' on 1
    testkit hosts fault clear "$HOSTS"
    works 1 2 3
}
