# The agent compares the content of its nftables rules. `vm/balancers.sh` does the same for the table of IPVS.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load ../lib/services
load ../lib/rules

# Gives host 1 every table that this kernel can have, and lists them in TABLES with their places.
all_tables() {
    local bridge
    init_cluster on 1
    join 2
    on 1 networkdb network create app --subnet 10.50.0.0/24
    on 1 networkdb service create --network app --publish 8080:80 --publish 8053:80/udp web
    replica 1 app web a
    replica 2 app web b
    eventually served_by a,b 10.77.0.2 8080 on 3
    open_overlay 1
    # The route selects another source than the tunnel address.
    in_network 1 'ip address add 10.77.0.99/24 dev eth0; ip route add 10.77.0.3 dev eth0 src 10.77.0.99'
    # The path becomes too small for the containers of host 1.
    in_network 2 'ip link set eth0 mtu 1400'
    bridge=$(on 1 nft list tables | grep -o 'networkdb-.*' | grep -vE -- '-(tunnels|forwarding|ingress|source)$')
    TABLES=("inet networkdb-"{tunnels,forwarding,ingress,source}" on 1" "inet $bridge on 1"
        {"inet networkdb-"{sources,clients},"bridge networkdb-"{clients,mss}}" in_overlay")
    each eventually rules_of
    eventually served_by a,b 10.77.0.2 8080 on 3
}

# Runs a command with each table and its place as further arguments: each COMMAND...
each() {
    local entry words
    for entry in "${TABLES[@]}"; do
        read -ra words <<<"$entry"
        "$@" "${words[*]:0:2}" "${words[@]:2}"
    done
}

save() {
    rules_of "$@" >"$BATS_TEST_TMPDIR/$1"
}

is_as_saved() {
    diff "$BATS_TEST_TMPDIR/$1" <(rules_of "$@")
}

is_repaired() {
    save "$@"
    alter "$@"
    eventually is_as_saved "$@"
}

# Prints the handles of the rules, which change with each write.
handles() {
    "${@:2}" nft -a -s "list table $1" | grep '# handle'
}

@test "a rule that is altered while the agent runs is repaired, and an intact one is not written" {
    all_tables
    each is_repaired
    before=$(each handles)
    # Each of these transactions makes the agent compare its tables.
    for _ in 1 2 3; do
        on 1 nft 'add table inet networkdb-x; delete table inet networkdb-x'
        in_overlay nft 'add table inet networkdb-x; delete table inet networkdb-x'
        served_by a,b 10.77.0.2 8080 on 3
    done
    # The repair shows that the agent has handled them.
    on 1 nft 'add chain inet networkdb-source other'
    eventually prints_no 'chain other' on 1 nft list table inet networkdb-source
    diff <(grep -v 'saddr set\|checksum-' <<<"$before") <(each handles | grep -v 'saddr set\|checksum-')
}

@test "a rule that is altered while the agent is stopped is repaired" {
    all_tables
    # The agent compares this table only once a minute.
    TABLES+=("$(inside a nft list tables | grep -o 'inet networkdb-replies.*') inside a")
    each save
    on 1 networkdb down
    each alter
    on 1 networkdb up 3>&-
    each eventually is_as_saved
    eventually served_by a,b 10.77.0.2 8080 on 3
}

@test "other elements in a rule, another policy, a dormant table and a map of another type are repaired" {
    all_tables
    table='inet networkdb-ingress'
    save "$table" on 1
    handle=$(on 1 nft -a "list chain $table begin" | awk '/icmpv6/ { print $NF }')
    # The second anonymous set gets the name of the original one.
    replace="replace rule $table begin handle $handle icmpv6 type { echo-request, echo-reply } accept"
    on 1 networkdb down
    on 1 nft "$replace"
    on 1 nft "$replace"
    on 1 networkdb up 3>&-
    eventually is_as_saved "$table" on 1
    for change in "chain $table forward { policy drop; }" "add table $table { flags dormant; }" \
        "flush table $table; delete map $table ports6; add set $table ports6 { type mark; }"; do
        on 1 nft "$change"
        eventually is_as_saved "$table" on 1
    done
    served_by a,b 10.77.0.2 8080 on 3
}
