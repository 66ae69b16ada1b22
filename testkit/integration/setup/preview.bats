# What a command will do shows first, and what is in effect can be read.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster

@test "a dry run prints the warnings of the real one, and YAML survives an export" {
    form_cluster on 1 2
    on 2 python3 -m http.server 8022 >/dev/null 2>&1 3>&- &
    eventually on 2 curl -s localhost:8022
    file=$BATS_TEST_TMPDIR/file.yaml
    echo 'networks: [{name: wide, subnets: [10.77.0.0/16]}, {name: large, mtu: 9000}, {name: app}]
services: [{name: web, network: app, ports: ["8022:80"]}]' >"$file"
    dry=$(on 1 networkdb apply --dry-run "$file" 2>&1 | grep warning)
    prints_no wide on 1 networkdb network ls
    diff <(on 1 networkdb apply "$file" 2>&1 | grep warning) - <<<"$dry"
    for text in 'do not reach those addresses' 'has the MTU 9000' 'another program has'; do grep -F "$text" <<<"$dry"; done
    on 1 networkdb export -o yaml | tee "$file" | grep -x 'networks:'
    [ "$(on 1 networkdb apply "$file")" = 'nothing to change' ]

    on 2 networkdb down
    eventually sees 1 down 1
    sed -i s/8022/8023/ "$file"
    for flag in --dry-run ''; do on 1 networkdb apply ${flag:+"$flag"} "$file" 2>&1 | grep '8022:80.* may still be open'; done
}

@test "config get has the values in effect" {
    form_cluster on 1 2
    for setting in wireguard-port=4788 encrypted=true image-labels=false advertise-addr=10.77.0.3 log-level=info; do
        [ "$(on 2 networkdb config get "${setting%=*}")" = "${setting#*=}" ]
        on 2 networkdb config get | grep -E "\"${setting%=*}\": \"?${setting#*=}"
    done
    prints_no wireguard-port on 2 networkdb config get --stored
}

@test "storing the output of config get changes nothing" {
    plain form_cluster on 1 2
    stored=$(on 2 networkdb config get --stored)
    on 2 networkdb config get >"$BATS_TEST_TMPDIR/saved"
    on 1 networkdb up --encrypted 3>&-
    restore() { on 2 sh -ec 'networkdb down; cat >/var/lib/networkdb/agent.json; networkdb up' 3>&-; }
    restore <"$BATS_TEST_TMPDIR/saved"
    eventually on 2 sh -c 'networkdb config get encrypted | grep -x true'
    [ "$(on 1 networkdb config get encrypted)" = true ]
    [ "$(on 2 networkdb config get --stored)" = "$stored" ]
    # A value that a script has edited is a setting.
    jq '."log-level" = "debug"' "$BATS_TEST_TMPDIR/saved" | restore
    [ "$(on 2 networkdb config get --stored | jq -S .)" = "$(jq -S '."log-level" = "debug"' <<<"$stored")" ]
    # It stays one when it gets the printed value again.
    on 2 jq '."log-level" = "info"' /var/lib/networkdb/agent.json >"$BATS_TEST_TMPDIR/reverted"
    restore <"$BATS_TEST_TMPDIR/reverted"
    [ "$(on 2 networkdb config get --stored log-level)" = info ]
}

@test "an invitation may be wrapped" {
    init_cluster on 1 | grep 'run: networkdb ui$'
    read -ra words < <(on 1 networkdb invite | sed -E 's/(.{80})/\1 /; s/ -/- /')
    on 2 "${words[@]}" 3>&-
    containers 1 2
}
