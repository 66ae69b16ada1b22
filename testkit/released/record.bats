# Records a release in tests/$RECORD. $CHECKOUT has its source, and its programs and `networkdb-test` in target/release.
# Needs root and Docker:
#
#   RECORD=COMMIT CHECKOUT=DIR PATH=$PWD/target/debug:$PATH bats testkit/released/record.bats
#
# Afterwards, add the release to tests/released/programs.rs, libnetwork/src/released.rs, the test of the join token, and .ci/full.

load ../integration/helpers
load ../integration/engine

setup_file() {
    export HOSTS PROGRAMS=${CHECKOUT:?}/target/release FOLDER=$BATS_TEST_DIRNAME/tests/${RECORD:?}
    mkdir -p "$FOLDER/examples"
    testkit hosts up "$HOSTS" --hosts 1 >/dev/null
    start_engine 1
}

teardown_file() {
    stop_engines 1
    testkit hosts down "$HOSTS"
}

old() {
    at 1 "$PROGRAMS/networkdb" "$@"
}

# Sends a request to the agent: request METHOD PATH JSON
request() {
    at 1 curl -fsS --unix-socket /run/networkdb/networkdb.sock -X "$1" -H 'Content-Type: application/json' -d "$3" "http://agent/v1/$2"
}

# Attaches a new network namespace: attach_new NAME ARGUMENT...
attach_new() {
    at 1 ip netns add "$1"
    old attach --name "$1" --netns "/run/netns/$1" "${@:2}"
}

@test "state directory and token" {
    old up
    # Tests start this state, and it calls the members that it knows. So the others have loopback addresses.
    for peer in 86 87; do
        at 1 install -m 600 /var/lib/networkdb/gossip.key /var/lib/peer$peer.key
        at 1 "$PROGRAMS/networkdb" agent --key-file /var/lib/peer$peer.key --bind-addr 127.0.0.$peer --bind-port 7948 --hostname peer$peer \
            --join 127.0.0.1:7947 --state-dir /var/lib/peer$peer --diagnostic-socket /run/peer$peer.sock >/dev/null 2>&1 3>&- &
        eventually at 1 sh -c "$PROGRAMS/networkdb node ls | grep peer$peer"
    done
    eventually old network create --agent /run/peer86.sock of-peer
    old network create app --subnet 10.86.0.0/20 --subnet fd00:86::/64 --mtu 1400 --label team=blue
    old network create closed --internal --vni 5000
    old network create local --driver bridge --icc false
    at 1 python3 "$BATS_TEST_DIRNAME/../integration/plugin.py" /run/docker/plugins/other.sock >/dev/null 2>&1 3>&- &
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
    eventually at 1 sh -c "curl -s localhost:2000/v1/endpoints | grep '\"six\"'"
    old network create ranged --subnet 10.87.0.0/24 --ip-range 10.87.0.128/25 --gateway 10.87.0.9 --aux-address router=10.87.0.130
    old network create converted
    old network update converted --encrypted
    old up --encrypted
    old network create secret --subnet 10.88.0.0/24
    old service create --network secret --publish 8200:80 --publish 5300:53/udp --alias pay --check tcp:80 shop
    attach_new seven --network secret --service shop
    eventually at 1 docker network inspect secret
    at 1 /usr/bin/docker run -d --name eight --network secret --label networkdb.service=labelled --label networkdb.publish=8300:80 box sleep 1000
    eventually old service inspect labelled
    eventually old key rotate --remove peer87
    old token | sed 's/.* //' >"$FOLDER/token.txt"
    old down
    at 1 tar -C /var/lib/networkdb --owner 0 --group 0 -cz agent.json gossip.key key node.json state.redb >"$FOLDER/state.tar.gz"
}

@test "public items and examples" {
    cargo xtask released "$CHECKOUT" >"$FOLDER/items.rs"
    for example in "$CHECKOUT"/*/examples/*.rs; do
        # An earlier release may have the same one.
        md5sum "$FOLDER"/../*/examples/*.rs | grep -q "$(md5sum <"$example" | cut -c -32)" || cp "$example" "$FOLDER/examples"
    done
}

@test "commands, routes, metrics, and the content of the state directory" {
    NETWORKDB_BIN=$PROGRAMS/networkdb SSD_BIN=$PROGRAMS/ssd CLIENT_BIN=$PROGRAMS/diagnosticClient \
        NETWORKDB_TEST_BIN=$PROGRAMS/networkdb-test cargo test --workspace --test released
}
