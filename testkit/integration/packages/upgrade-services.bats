# A cluster with a service is upgraded host by host from the last release. RELEASED names the directory with its `networkdb`.

# bats file_tags=release

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load ../lib/encryption
load ../lib/services
load ../lib/rules

setup() {
    export HOSTS
    routed_hosts 4
}

# Succeeds if the agent of a host has the version of the program in the PATH: runs_this HOST
runs_this() {
    local version
    version=$(networkdb --version) || return
    on "$1" curl -sf --unix-socket "$AGENT_SOCKET" localhost/v1/hosts | jq -e --arg node "$(id_of "$1")" --arg version "${version#networkdb }" \
        '.hosts[] | select(.node | startswith($node)) | .version == $version'
}

# Succeeds if a host balances the services of the network `app` in some way: uses nftables|ipvs HOST
uses() {
    local id
    id=$(on "$2" curl -sf --unix-socket "$AGENT_SOCKET" localhost/v1/definitions/networks/app | jq -r .id)
    on "$2" curl -sf --unix-socket "$AGENT_SOCKET" "localhost/v1/services/$id" | grep "\"balancer\": *\"$1\""
}

# Requests the service again and again, and writes one line for each answer: send_requests NAME ADDRESS/PORT on HOST, or ... inside NAME
send_requests() {
    # shellcheck disable=SC2016 # The inner shell expands it.
    "${@:3}" bash -c 'while sleep 0.03; do timeout 10 cat </dev/tcp/$0 || date "+lost at %T.%N"; echo; done' "$2" \
        >"$BATS_TEST_TMPDIR/answers-$1" 2>&1 3>&- &
}

# Succeeds if each client still gets answers from all three containers, and has got one to each request.
none_is_lost() {
    local file count
    for file in "$BATS_TEST_TMPDIR"/answers-*; do
        grows "$file" 1 || return
        count=$(wc -l <"$file")
        eventually prints 'c1 c2 c3' sh -c "tail -n +$count '$file' | sort -u | xargs" || return
        prints_no . sed '/^c[123]$/d; s/^$/no answer/' "$file" || { echo "in $file" && return 1; }
    done
}

# Upgrades three hosts one by one. Each has a container of the service, and one that requests its VIP. The fourth host requests the
# published port of each: upgrade_under_traffic nftables|ipvs
upgrade_under_traffic() {
    local host other
    run ! cmp "${RELEASED:?}/networkdb" "$(command -v networkdb)"
    released plain form_cluster on 1 2 3
    released on 1 networkdb network create plain
    released on 1 networkdb up --encrypted 3>&-
    for host in 1 2 3; do
        released on $host networkdb config set load-balancer "$1" 3>&-
    done
    released on 1 networkdb network create app --subnet 10.50.0.0/24
    released on 1 networkdb service create --network app --vip 10.50.0.200 --publish 8080:80 web
    for host in 1 2 3; do
        released eventually container $host app c$host --service web
        released container $host app client$host
        serve c$host
    done
    for host in 1 2 3; do
        for other in 1 2 3; do
            eventually receives c$other "${ADDRESS[$host]}/8080" on 4
            eventually receives c$other 10.50.0.200/80 inside client$host
        done
        send_requests port$host "${ADDRESS[$host]}/8080" on 4
        send_requests vip$host 10.50.0.200/80 inside client$host
        uses "$1" $host
    done
    none_is_lost

    for host in 1 2 3; do
        released runs_this $host
        on $host networkdb down
        on $host networkdb up 3>&-
        eventually runs_this $host
        eventually uses "$1" $host
        eventually on $host networkdb key rotate
        on $host networkdb network create net$host
        eventually prints " net$host [^"$'\n'"]* yes" on 3 networkdb network ls
        # A change of the service replaces the rules of the last release.
        on $host networkdb service update --publish-add 900$host:80 web
        eventually receives c2 "${ADDRESS[$host]}/900$host" on 4
        eventually on $host networkdb status --all
        none_is_lost
    done
    on 1 networkdb network ls | grep ' plain .* no$'
    echo "# $(cat "$BATS_TEST_TMPDIR"/answers-* | wc -l) requests, none lost" >&3
}

@test "three hosts upgrade one by one under traffic, and lose no request, with nftables" {
    upgrade_under_traffic nftables
}

# bats test_tags=ipvs
@test "three hosts upgrade one by one under traffic, and lose no request, with IPVS" {
    unshare --net ipvsadm --list --numeric >/dev/null 2>&1 || lacks 'this kernel has no IPVS; use kernel/run'
    upgrade_under_traffic ipvs
}

@test "an upgrade replaces altered rules, and loses no connection" {
    released form_cluster on 1 2
    released on 1 networkdb network create app --subnet 10.50.0.0/24
    released on 1 networkdb service create --network app --publish 8080:80 web
    released replica 1 app web a
    released replica 2 app web b
    eventually served_by a,b "${ADDRESS[1]}" 8080 on 4
    open_overlay 1
    start_load 8080 "${ADDRESS[1]}" "${ADDRESS[2]}"
    # These connections stay open during the upgrade.
    for name in first second; do
        on 4 python3 "$CLIENTS" hold "$BATS_TEST_TMPDIR/go" "${ADDRESS[1]}" 8080 >"$BATS_TEST_TMPDIR/$name" 2>&1 3>&- &
        eventually grep -x open "$BATS_TEST_TMPDIR/$name"
    done
    on 1 networkdb down
    # A running agent would repair them itself. The requests need neither rule.
    for rule in 'networkdb-ingress choose on 1' 'networkdb-sources postrouting in_overlay'; do
        read -r table chain place <<<"$rule"
        handle=$($place nft -a list chain inet "$table" "$chain" | awk '/ip6 daddr/ { print $NF; exit }')
        $place nft replace rule inet "$table" "$chain" handle "$handle" meta mark 0x7e57 drop
    done
    on 1 nft list ruleset | grep 7e57
    in_overlay nft list ruleset | grep 7e57

    on 1 networkdb up 3>&-
    eventually prints_no 7e57 on 1 nft list ruleset
    eventually prints_no 7e57 in_overlay nft list ruleset
    on 2 networkdb down
    on 2 networkdb up 3>&-
    eventually on 1 networkdb status
    eventually on 2 networkdb status
    touch "$BATS_TEST_TMPDIR/go"
    for name in first second; do
        eventually grep -x "[ab] ${ADDRESS[4]}" "$BATS_TEST_TMPDIR/$name"
    done
    no_request_failed
}
