# The codes of findings, and their end.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster

# Succeeds if the findings of a host have exactly some codes: has_codes HOST [CODE...]
has_codes() {
    local found
    found=$(codes_in all on "$1" | sort -u | xargs)
    echo "codes: $found"
    [ "$found" = "${*:2}" ]
}

@test "a finding has a code in the API, for the cluster and in the metrics, and ends with its cause" {
    cluster
    in_network 2 'nft "add table inet own; add chain inet own input { type filter hook input priority 0; }; add rule inet own input udp dport 4788 drop"'
    eventually has_codes 2 firewall-closes-port wireguard-blocked
    eventually has_codes 1 wireguard-blocked
    on 2 curl -s --unix-socket "$AGENT_SOCKET" localhost/metrics | grep -x 'networkdb_faults{code="firewall-closes-port"} 1'
    run on 2 networkdb status -o json
    [[ $output == *'"code": "firewall-closes-port"'* ]]
    run on 1 networkdb status --all -o json
    [[ $output == *'"code": "firewall-closes-port"'* ]]

    in_network 2 'nft delete table inet own'
    opened=$SECONDS
    eventually has_codes 2
    eventually has_codes 1
    echo "# the findings have ended after $((SECONDS - opened)) s" >&3
    on 2 curl -s --unix-socket "$AGENT_SOCKET" localhost/metrics | prints_no '^networkdb_faults' cat
}
