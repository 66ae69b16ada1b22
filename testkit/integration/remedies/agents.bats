# The commands that `networkdb status` prints mend their faults. The tests of addresses, firewalls and networks run further ones.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load ../lib/remedies

# Waits for a step of a finding on a host, and runs its command on another one or the same: mend STEP HOST [PLACE]
mend() {
    await_remedy "$1" on "$2"
    on "${3:-$2}" sh -c "$REMEDY" 3>&-
    works 1 2 3
}

@test "an agent is down" {
    cluster
    kill -KILL "$(agent_on 2)"
    mend 'agent-stopped' 1 2
}

@test "an agent hangs" {
    cluster
    kill -STOP "$(agent_on 2)"
    mend 'agent-hangs' 1 2
}

@test "a host has another key" {
    cluster
    on 2 sh -c 'cd /var/lib/networkdb; cp -p gossip.key right; networkdb keygen >gossip.key; networkdb down && networkdb up'
    await_remedy 'member-key-changed networkdb down' on 1
    await_remedy 'messages-refused networkdb down' on 2
    on 2 mv /var/lib/networkdb/right /var/lib/networkdb/gossip.key
    on 2 sh -c "$REMEDY" 3>&-
    works 1 2 3
}

@test "a node has left through Docker's call" {
    init_cluster on 1
    join 2
    on 2 curl -s --unix-socket "$AGENT_SOCKET" 'localhost/leave?members=10.77.0.3'
    follow 'controller-left' on 2
    api 2 POST leave
    follow 'node-left' on 2
    eventually on 2 networkdb status
    containers 1 2
}

@test "a record is invalid" {
    cluster
    network=$(on 1 networkdb network create app --subnet 10.50.0.0/24)
    on 1 curl -s --unix-socket "$AGENT_SOCKET" "localhost/createentry?nid=$network&tname=overlay_peer_table&key=it%27s%20bad&value=eA=="
    mend 'record-invalid' 1
}
