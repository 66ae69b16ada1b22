# `networkdb export` and `networkdb apply`, and the spellings that the commands for definitions accept.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load ../lib/services

# Applies a file that is given as an argument: apply JSON [FLAG...]
apply() {
    printf '%s\n' "$1" >"$BATS_TEST_TMPDIR/file.json"
    on 1 networkdb apply "${@:2}" "$BATS_TEST_TMPDIR/file.json"
}

define() {
    init_cluster on 1
    on 1 networkdb network create app --subnet 10.50.0.0/24 --ip-range 10.50.0.128/25 --aux-address router=10.50.0.5 --label team=a --mtu 1300
    on 1 networkdb network create batch --internal
    on 1 networkdb service create --network app -p 8080:80 -p 53:53/udp --alias www --check http:80/health web
    on 1 networkdb service create --network batch --endpoint-mode dnsrr jobs
    on 1 networkdb export >"$BATS_TEST_TMPDIR/saved.json"
}

@test "an exported file gives another cluster the same definitions, and can be applied again" {
    define
    init_cluster on 2
    run on 2 networkdb apply --dry-run "$BATS_TEST_TMPDIR/saved.json"
    [[ $status == 0 && ${#lines[@]} == 4 && ${lines[0]} == "network app would be created" ]]
    prints_no 'app|batch' on 2 networkdb network ls
    on 2 networkdb apply - <"$BATS_TEST_TMPDIR/saved.json"
    diff "$BATS_TEST_TMPDIR/saved.json" <(on 2 networkdb export)
    diff <(on 1 networkdb network inspect app batch) <(on 2 networkdb network inspect app batch)
    diff <(on 1 networkdb service inspect web jobs) <(on 2 networkdb service inspect web jobs)
    [ "$(on 2 networkdb apply "$BATS_TEST_TMPDIR/saved.json")" = "nothing to change" ]
    for format in json yaml; do
        fails_with 'cannot write the output: No space left' on 1 sh -c "networkdb export -o $format >/dev/full"
    done
}

@test "apply updates what the file has, moves a port between services, and deletes nothing" {
    define
    apply '{"networks": [{"name": "batch", "internal": true, "labels": {"team": "b"}}],
        "services": [{"name": "api", "network": "app", "ports": ["8080:81"]}, {"name": "web", "network": "app", "ports": ["8081:80"]}]}'
    run on 1 networkdb service ls
    [[ $output =~ api\ +app[^$'\n']*8080:81/tcp && $output =~ web\ +app[^$'\n']*\ 8081:80/tcp$ && $output == *jobs* ]]
    on 1 networkdb network inspect batch | grep team=b
    on 1 networkdb network inspect app | grep team=a
}

@test "a file with an error fails the dry run, and changes nothing" {
    define
    local network service reason
    while IFS='|' read -r network service reason; do
        for flag in --dry-run --; do
            run apply "{\"networks\": [{\"name\": \"new\"}${network:+, $network}], \"services\": [$service]}" $flag
            [[ $status == 1 && $output == *"$reason"* ]] || { echo "$flag $network$service: $output" && false; }
        done
    done <<'EOF'
{"name": "new"}||in the file twice
{"name": "APP"}||only in case
{"name": "NEW"}||only in case
{"name": "x", "swarm": true}, {"name": "x-local"}||has the name x-local in Docker
|{"name": "a", "network": "new", "ports": ["[fd00::1]:81:80"]}|lacks that IP version
{"name": "host"}||reserved
{"name": "x", "subnett": "10.9.0.0/24"}||unknown key `subnett`
{"name": "x", "subnet": "10.9.0.0/24", "subnets": ["10.8.0.0/24"]}||have different values
{"name": "app", "enable_ipv4": false, "enable_ipv6": true}||other subnets
{"name": "x", "subnets": ["10.50.0.0/16"]}||overlaps the subnet 10.50.0.0/24 of network app
{"name": "x", "mtu": 10}||network x:
{"name": "x", "gateways": ["10.9.0.1"]}||need subnets
{"name": "batch"}||another value of internal
{"name": "batch", "internal": true, "subnets": ["10.9.0.0/24"]}||other subnets
|{"name": "a", "network": "none"}|neither the file nor the cluster
|{"name": "a", "network": "new", "ports": ["8080:80"]}|belongs to service web
|{"name": "a", "network": "new", "ports": ["eighty"]}|eighty
|{"name": "a", "network": "new"}, {"name": "A", "network": "new"}|in the file twice
|{"name": "a", "network": "app", "vip": "10.50.0.5"}|no address 10.50.0.5
|{"name": "web", "network": "app", "endpoint_mode": "dnsrr"}|another VIP or endpoint mode
EOF
    diff "$BATS_TEST_TMPDIR/saved.json" <(on 1 networkdb export)
}

@test "a dry run of YAML prints the old and the new values" {
    define
    file='# Ours.
networks:
  - {name: batch, internal: true, mtu: 1300, multicast: true, labels: {version: 1.10}}
services:
  - name: web
    network: app
    ports:
      - 127.0.0.1:8080:80'
    diff - <(apply "$file" --dry-run) <<'EOF'
network batch would be updated
  mtu: (none) -> 1300
  label version: (none) -> 1.10
multicast and discovery of network batch would be updated
  multicast: false -> true
service web of network app would be updated
  ports: 53:53/udp, 8080:80/tcp -> 127.0.0.1:8080:80/tcp
  aliases: www -> (none)
  check: http:80/health -> (none)
EOF
    diff "$BATS_TEST_TMPDIR/saved.json" <(on 1 networkdb export)
    apply "$file"
    [ "$(apply "$file")" = 'nothing to change' ]
}

@test "a dry run fails without a key for encryption, without room for a VIP, and with large labels" {
    on 1 networkdb agent --insecure-gossip --network-diagnostic-port 2000 --diagnostic-changes root --data-path on >/dev/null 2>&1 3>&- &
    eventually on 1 networkdb network ls --agent "$AGENT"
    fails_with 'needs a gossip key' apply 'networks: [{name: a}, {name: b, encrypted: true}]' --dry-run --agent "$AGENT"
    small="{networks: [{name: a, subnets: [10.9.0.0/28]}], services: [$(printf '{name: s%s, network: a},' {1..13})"
    fails_with 'no address left' apply "$small {name: last, network: a}]}" --dry-run --agent "$AGENT"
    apply "$small]}" --agent "$AGENT"
    fails_with VIP on 1 networkdb service create --network a last --agent "$AGENT"
    fails_with 'the limit is 65536' apply "networks: [{name: a, labels: {k: $(printf 'x%.0s' {1..70000})}}]" --dry-run --agent "$AGENT"
}

@test "ordinary spellings are accepted, and a name in another case is no other service" {
    on 1 networkdb init --encrypted=NO 3>&-
    on 1 networkdb network create --encrypted=false --internal=yes app
    on 1 networkdb service create --network app --endpoint-mode DNSRR --alias a,b --check http://localhost/health shop
    run on 1 networkdb service inspect shop
    [[ $output =~ alias:\ +a.*alias:\ +b.*check:\ +http:80/health ]]
    run on 1 networkdb service create --network app SHOP
    [[ $status == 1 && $output == *"service shop exists"* ]]
    on 1 networkdb network inspect app | grep 'internal: true'
}

@test "apply reads the forms of Compose, and chooses the subnets that they leave open" {
    on 1 networkdb init 3>&-
    file='
x-plain: &ours {driver: networkdb, ipam: {driver: networkdb}}
networks:
  front:
  six: {<<: *ours, enable_ipv6: true}
  half: {ipam: {config: [{subnet: "fd00:7::/64"}]}}
  only: {enable_ipv4: false, enable_ipv6: true}
  back:
    name: data
    driver_opts: {com.docker.network.driver.mtu: 1300, isolated: watch}
    ipam: {config: [{subnet: 10.7.0.0/24, ip_range: 10.7.0.128/25}]}
    labels: [version=1.10]
services:
  db: {networks: [back], publish: {published: 5432, target: "5432", host_ip: 127.0.0.1}}'
    apply "$file"
    [ "$(apply "$file")" = 'nothing to change' ]
    on 1 networkdb network ls | awk 'NR == 1 || $3 == "overlay" { print $2, $4, $(NF - 1), $NF }' | sort | tee "$BATS_TEST_TMPDIR/list"
    for line in 'ID DRIVER ENCRYPTED ISOLATED' 'data 10.7.0.0/24 yes watch' 'front 10[0-9.]*/20 yes false' 'six 10.*/20,fd.*/64 yes false' \
        'half 10.*/20,fd00:7::/64 yes false' 'only fd[^,]*/64 yes false'; do
        grep -x "$line" "$BATS_TEST_TMPDIR/list"
    done
    [ "$(on 1 networkdb network inspect data | grep -cE 'MTU: +1300|range: 10.7.0.128/25|version=1.10$')" = 3 ]
    on 1 networkdb service ls --network data | grep 'db .*127.0.0.1:5432'
    prints_no enable_ipv on 1 networkdb export
    fails_with 'other subnets' apply 'networks: {front: {enable_ipv6: true}}'
    fails_with 'other subnets' apply 'networks: {six: {enable_ipv6: false}}'
}

@test "a refused command changes nothing, and a file that encrypts keeps its MTU" {
    define
    fails_with 'MTU 10 is not between' on 1 networkdb network update --isolated --mtu 10 app
    fails_with 'exists with other settings' on 1 networkdb network create app --swarm --mtu 1234
    diff "$BATS_TEST_TMPDIR/saved.json" <(on 1 networkdb export)
    on 1 networkdb up --encrypted=false 3>&-
    on 1 networkdb network create wide --mtu 1450
    file='networks: [{name: wide, mtu: 1450, encrypted: true}]'
    apply "$file" --dry-run 2>&1 | grep 'has the MTU 1450'
    apply "$file" | grep 'wide encrypted'
    [ "$(apply "$file")" = 'nothing to change' ]
}

@test "commands encrypt a network through the agent of the last release" {
    released on 1 networkdb init --encrypted=false 3>&-
    for name in a b; do on 1 networkdb network create $name; done
    on 1 networkdb network update a --encrypted --label x=1
    apply 'networks: [{name: b, encrypted: true, labels: {x: "1"}}]'
    [ "$(on 1 networkdb network inspect a b | grep -c 'encrypted: true\|x=1')" = 4 ]
}
