# Records a release in tests/$RECORD. $CHECKOUT has its source, in which `cargo build --workspace --bins` has run. Needs root and Docker.
# Run it before the libraries change, because they list the stored values:
#
#   RECORD=COMMIT CHECKOUT=DIR PATH=$PWD/target/debug:$PATH bats testkit/released/record.bats
#
# docs/internals/releases.md lists the further steps.

load ../integration/lib/helpers
load ../integration/lib/engine
load ../integration/lib/profiles
load ../integration/lib/homes
load ../integration/lib/life

setup_file() {
    export HOSTS PROGRAMS=${CHECKOUT:?}/target/debug FOLDER=$BATS_TEST_DIRNAME/tests/${RECORD:?}
    mkdir -p "$FOLDER/programs"
    routed_hosts 7
    profile_home 2
    start_engine 1
}

teardown_file() {
    stop_engines 1
    remove_containers
    testkit hosts down "$HOSTS"
}

# Runs the released program on a further host: other HOST ARGUMENT...
other() {
    on "$1" "$PROGRAMS/networkdb" "${@:2}" 3>&-
}

# Joins a further host with a new invitation: join_as HOST NAME [FLAG...]
join_as() {
    on "$1" unshare --uts sh -ec "hostname $2; $PROGRAMS/$(old invite) ${*:3}" 3>&-
}

old() {
    at 1 "$PROGRAMS/networkdb" "$@"
}

# Sends a request to the agent: request METHOD PATH JSON
request() {
    at 1 curl --fail-with-body -sS --unix-socket /run/networkdb/networkdb.sock -X "$1" -H 'Content-Type: application/json' -d "$3" "http://agent/v1/$2"
}

# Attaches a new network namespace: attach_new NAME ARGUMENT...
attach_new() {
    at 1 ip netns add "$1"
    old attach --name "$1" --netns "/run/netns/$1" "${@:2}"
}

# Succeeds if a table of the agent on host 1 has a text: has_stored NETWORK TABLE TEXT
has_stored() {
    old table ls "$1" "$2" -o json | grep "$3"
}

# Succeeds if a route of the agent on host 1 has a text, and prints it: answers PATH PATTERN
answers() {
    ask_agent 1 -sf "agent/v1/$1" | grep -o "$2"
}

# Starts a database of a Compose project, with a volume of its own: start_database CONTAINER PROJECT [OPTION...]
start_database() {
    at 1 /usr/bin/docker run -d --name "$1" --network secret --network-alias store --volume "$1:/data" \
        --label "com.docker.compose.project=$2" --label com.docker.compose.service=store "${@:3}" box sleep 1000
}

@test "state directory, token and invitation" {
    old init
    join_as 3 peer
    join_as 4 removed --ephemeral
    join_as 5 revoked
    eventually other 3 network create of-peer
    old network create app --subnet 10.86.0.0/20 --subnet fd00:86::/64 --mtu 1300 --label team=blue
    old network create closed --internal --vni 5000
    old network create local --driver bridge --icc false
    at 1 python3 "$BATS_TEST_DIRNAME/../integration/tools/plugin.py" /run/docker/plugins/other.sock >/dev/null 2>&1 3>&- &
    eventually old network create plugged --driver other
    request POST definitions/services '{"network": "app", "name": "web", "aliases": ["www"],
        "ports": [{"name": "http", "protocol": "tcp", "target_port": 80, "published_port": 8000}]}'
    request POST definitions/services '{"network": "closed", "name": "db", "endpoint_mode": "dnsrr"}'
    attach_new one --network app --alias first --publish 8080:80 --publish 127.0.0.1:5353:53/udp
    attach_new two --network app --ip 10.86.9.9
    attach_new three --network local
    attach_new four --network plugged
    attach_new gone --network closed
    attach_new five --network closed
    old detach --network closed gone
    eventually at 1 docker network inspect app
    at 1 /usr/bin/docker run -d --name six --network app --network-alias sixth --mac-address 02:11:22:33:44:55 box sleep 1000
    eventually answers endpoints '"six"'
    old network create ranged --subnet 10.87.0.0/24 --ip-range 10.87.0.128/25 --gateway 10.87.0.9 --aux-address router=10.87.0.130
    old network create secret --subnet 10.88.0.0/24
    old service create --network secret --publish 8200:80 --publish 5300:53/udp --alias pay --check tcp:80 shop
    attach_new seven --network secret --service shop
    eventually at 1 docker network inspect secret
    at 1 /usr/bin/docker run -d --name eight --network secret --label networkdb.service=labelled --label networkdb.publish=8300:80 box sleep 1000
    eventually old service inspect labelled

    old network update secret --discovery --multicast
    at 1 /usr/bin/docker run -d --name nine --network secret --label traefik.enable=true --expose 80 box sleep 1000
    eventually at 1 sh -c 'docker -H unix:///run/networkdb/discovery/secret/docker.sock ps | grep nine'
    old expose secret
    old service create --network secret --publish 127.0.0.1:5432:5432 --publish 192.168.0.0/16:5433:5432 private
    old service update --alias-add sql private
    old service create --network secret --scheduler near nearby
    old network create walled --subnet 10.89.0.0/24 --isolated
    old network create watched --subnet 10.90.0.0/24
    old network update watched --isolated=watch
    old network create reopened --subnet 10.91.0.0/24 --isolated
    old network update reopened --isolated=false
    attach_new eleven --network walled --identity shop/db --allow web:5432,edge/proxy
    eventually at 1 docker network inspect walled
    at 1 /usr/bin/docker run -d --name twelve --network walled --label networkdb.identity=shop/web --label networkdb.allow=all:80 box sleep 1000
    # The cluster remembers the subnets of a network that an engine has created and removed.
    at 1 /usr/bin/docker network create -d networkdb --ipam-driver networkdb stack
    eventually old network inspect stack
    at 1 /usr/bin/docker network rm stack
    eventually prints_no stack old network ls
    old table put shop config color blue
    printf '\0\377\n' | old table put shop files binary
    old table put shop kinds owned 1 --owned
    request PUT 'networks/shop/tables/kinds/entries/stored?raw&table_option=stored' 2
    request PUT 'networks/shop/tables/kinds/entries/cluster-owned?raw&table_option=cluster-owned' 3
    old table put shop kinds lasting 4
    old table put shop kinds expiring 5 --ttl 3650d
    old table put shop kinds deleted 6
    old table rm shop kinds deleted
    old service create --network secret --publish 0.0.0.0:8400:80 families
    own=$(answers networks '_host-[0-9a-f]*' | head -n 1)
    # The database of another project has the name for its own clients.
    start_database first mall
    eventually has_stored _cluster name-claims first
    start_database third market
    eventually has_stored _cluster name-claims third
    at 1 /usr/bin/docker run -d --name crashing --network secret --restart always --label networkdb.service=broken box sh -c 'exit 3'
    eventually has_stored "$own" docker-crashes crashing
    join_as 2 home
    ip netns add "$HOSTS-ten"
    eventually other 2 attach --network secret --name ten --netns "/run/netns/$HOSTS-ten"
    eventually at 1 docker exec nine ping -c 1 -W 1 ten
    die 4
    eventually old node rm removed
    eventually old key rotate --remove revoked
    # The rotation has ended the invitation of `init`.
    join_as 6 late
    eventually old node drain late
    old invite revoke "$(old invite --uses 5 | sed 's/.* //')"
    old invite --expires 90d --uses 2 | sed 's/.* //' >"$FOLDER/invitation.txt"
    on 2 cat /var/lib/networkdb/address.json >"$FOLDER/inner-address.json"
    old token | sed 's/.* //' >"$FOLDER/token.txt"
    # A host writes its list of containers half a minute after a change.
    eventually --within 60 has_stored _cluster containers third
    old down
    at 1 cat "$STATE_DIR/events.jsonl" >"$FOLDER/events.jsonl"
    at 1 cat "$STATE_DIR/invitations.json" >"$FOLDER/invitations.json"
    at 1 tar -C "$STATE_DIR" --owner 0 --group 0 --exclude 'agent.log*' --exclude lock -cz . >"$FOLDER/state.tar.gz"
}

# The agent requires a host with processes and a Podman of its own, which need not work.
@test "grant of a user" {
    # shellcheck disable=SC2016 # The inner shell expands it.
    PATH=$PROGRAMS:$PATH on 7 unshare --pid --fork --mount-proc sh -ec 'mount -t tmpfs tmpfs /usr/local
        mkdir /usr/local/etc /usr/local/work
        mount -t overlay -o lowerdir=/etc,upperdir=/usr/local/etc,workdir=/usr/local/work overlay /etc
        install -D /bin/false /usr/local/bin/podman
        networkdb init
        networkdb network create app
        curl --fail-with-body --unix-socket "$1" --json "{\"networks\": [\"app\"]}" agent/v1/grants/nobody
        own=$(curl -sf --unix-socket "$1" agent/v1/networks | grep -o "_host-[0-9a-f]*" | head -n 1)
        networkdb table get --raw "$own" engine-grants nobody >"$0"
        networkdb down' "$FOLDER/grant.json" "$AGENT_SOCKET" 3>&-
}

@test "programs of the user docs" {
    cp "$CHECKOUT"/{networkdb,libnetwork,diagnostic}/examples/*.rs "$FOLDER/programs"
    (cd "$CHECKOUT" && python3 "$BATS_TEST_DIRNAME/blocks.py" networkdb/README.md networkdb/src/{lib.rs,db/*.rs,node/test.rs}) >"$FOLDER/programs/blocks.rs"
    rustfmt --edition 2024 "$FOLDER/programs/blocks.rs"
}

@test "commands, routes, metrics, and the content of the state directory" {
    NETWORKDB_BIN=$PROGRAMS/networkdb SSD_BIN=$PROGRAMS/ssd CLIENT_BIN=$PROGRAMS/diagnosticClient \
        NETWORKDB_TEST_BIN=$PROGRAMS/networkdb-test cargo test --workspace --test released -- --include-ignored
}
