# The codes of findings, and their end.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster

@test "a finding has a code in the API, for the cluster and in the metrics, and ends with its cause" {
    cluster
    in_network 2 'nft "add table inet own; add chain inet own input { type filter hook input priority 0; }; add rule inet own input udp dport 4788 drop"'
    eventually has_only 'firewall-closes-port wireguard-blocked wireguard-blocked' on 2
    eventually has_only wireguard-blocked on 1
    on 2 curl -s --unix-socket "$AGENT_SOCKET" localhost/metrics | grep -x 'networkdb_faults{code="firewall-closes-port"} 1'
    ALL=1 has_finding firewall-closes-port on 1

    in_network 2 'nft delete table inet own'
    opened=$SECONDS
    eventually has_only '' on 2
    eventually has_only '' on 1
    echo "# the findings have ended after $((SECONDS - opened)) s" >&3
    on 2 curl -s --unix-socket "$AGENT_SOCKET" localhost/metrics | prints_no '^networkdb_faults' cat
}
