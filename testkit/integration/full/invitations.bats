# `init`, `join` and `invite`. tutorial.bats has them under systemd, and up.bats has `add`.

load ../helpers
load ../profiles
load ../cluster
load ../encryption
load ../homes
load ../nat

# Runs a command on a host with the name hostHOST: named HOST COMMAND
named() {
    on "$1" unshare --uts sh -ec "hostname host$1; $2" 3>&-
}

@test "init founds a safe cluster, and only the command token shows its key" {
    mixed_hosts server server server
    named 1 'networkdb init' >"$BATS_TEST_TMPDIR/printed"
    command=$(tail -n 1 "$BATS_TEST_TMPDIR/printed")
    old=$(on 1 networkdb invite)
    on 1 sh -c "networkdb invite revoke $old"
    on 1 networkdb down
    fails_with 'this host has issued the invitation' named 1 "$command"
    named_up 1
    fails_with 'on a new host use' on 2 networkdb status
    # A mistake does not cost the invitation.
    fails_with nowhere0 named 2 "$command --advertise-addr nowhere0"
    fails_with revoked named 2 "$old"
    prints 'is encrypted.* run: networkdb invite' named 2 'networkdb join -' <"$BATS_TEST_TMPDIR/printed"
    prints '"changed": false' named 2 "$command -o json"
    prints_no '--join' named 3 "$(on 2 networkdb token)"
    for host in 1 2 3; do
        prints_no '--join' on $host networkdb up
        prints 'diagnostic-changes": "socket.*image-labels": false' on $host networkdb config get
        prints 403 on $host curl -s --json '{"seconds": 9, "uses": 1}' localhost:2000/v1/invitations
    done
    on 1 python3 -c 'import base64, sys
key = base64.b64decode(open("/var/lib/networkdb/gossip.key").read())
assert [key[:8] in base64.urlsafe_b64decode(it.split()[-1][1:] + "==") for it in sys.argv[1:]] == [False, True]' "$command" "$(on 1 networkdb token)"
    fails_with 'in a cluster already' on 2 networkdb init
    fails_with 'whole cluster' on 2 networkdb config set encrypted false
    on 2 install -D "$(command -v networkdb)" /run/bin/networkdb
    fails_with 'run the command with sudo' on 2 setpriv --reuid 65534 --regid 65534 --clear-groups /run/bin/networkdb leave
    named_up 1 --encrypted=false
    prints 'is not encrypted.*networkdb join 2' on 1 networkdb init
    named_up 1 --encrypted
    containers 1 2 3
    on 1 networkdb leave --force
    prints_no . on 1 ls -A /var/lib/networkdb
}

@test "a used, expired or revoked invitation admits no host, also after its issuer was killed" {
    mixed_hosts server server server
    named_up 1
    used=$(on 1 networkdb invite) expired=$(on 1 networkdb invite --expires 1s)
    revoked=$(on 1 networkdb invite --uses 5) open=$(on 1 networkdb invite --expires 2d)
    named 2 "$used" &
    second=$!
    if named 3 "$used"; then winner=3 loser=2; else winner=2 loser=3; fi
    if wait $second; then ((winner == 2)); else ((winner == 3)); fi
    on $winner networkdb invite revoke "$revoked"
    eventually prints "expired .* used .*host$winner.* revoked .* open " on $winner networkdb invite ls

    signal 1 KILL '^networkdb agent'
    run -3 named $loser "$open"
    [[ $output == *'issuer of this invitation does not answer at 10.77.0.2:7947'* ]]
    fails_with 'may be its issuer: host1' on $winner networkdb invite revoke "$open"
    named_up 1
    fails_with 'was used' named $loser "$used"
    fails_with 'has expired' named $loser "$expired"
    fails_with 'was revoked' named $loser "$revoked"
    on $loser test ! -e /var/lib/networkdb/gossip.key
    named_up $loser
    fails_with 'another cluster' named $loser "$open"
    on $loser networkdb leave
    prints ' open .* 0/1' on 1 networkdb invite ls

    eventually on $winner networkdb key rotate
    fails_with 'key was rotated' named $loser "$open"
    prints ' rotated ' on 1 networkdb invite ls
    eventually on 1 networkdb status --all
    prints_no refused on 1 cat /var/lib/networkdb/agent.log
}

@test "a host that has missed a rotation admits no host, and returns with an invitation" {
    mixed_hosts server server server
    named_up 1 --encrypted
    named_join 2
    old=$(on 2 networkdb invite)
    on 2 networkdb down
    eventually on 1 networkdb key rotate --force
    eventually fails_with outdated named_up 2
    fails_with 'missed a rotation' named 3 "$old"
    named 2 "$(on 1 networkdb invite)"
    containers 1 2
}

@test "a host behind a NAT uses an invitation, and invites a host of another home" {
    mixed_hosts server home home
    prints 'behind a NAT' named 2 "$(named 1 'networkdb init' | tail -n 1)"
    named 3 "$(on 2 networkdb invite)"
    containers 1 2 3
    prints 'host1 +used .*host1 +used ' on 3 networkdb invite ls
}

# bats test_tags=older, older:9dcd6c27
@test "a cluster with a host of release 0.1.3 takes an invited host" {
    mixed_hosts server server server
    released named_up 1 --encrypted
    fails_with 'agent is older' on 1 networkdb invite
    named_join_with_token 2
    command=$(on 2 networkdb invite)
    released fails_with 'newer version' named_up 3 --join "${command##* }"
    named 3 "$command"
    containers 1 2 3
    prints '"missing": \[\]' on 3 networkdb invite ls -o json
}
