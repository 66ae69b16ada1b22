# `init`, `join` and `invite`. manual/tutorial.bats has them under systemd, and setup/up.bats has `add`.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load ../lib/encryption
load ../lib/homes
load ../lib/nat

# Runs a command on a host with the name hostHOST: named HOST COMMAND
named() {
    on "$1" unshare --uts sh -ec "hostname host$1; $2" 3>&-
}

# Copies the state directory of a host to another one: copy_home FROM TO
copy_home() {
    on "$1" tar -C /var/lib --exclude 'agent.log*' -c networkdb | on "$2" tar -C /var/lib -x
}

# Prints the id of the invitation in a command: id_in COMMAND
id_in() {
    python3 -c 'import base64, sys
print(base64.urlsafe_b64decode(sys.argv[1].split()[-1][1:] + "==")[1:9][::-1].hex())' "$1"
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
    fails_with 'this host is in no cluster. To join one' on 2 networkdb status
    # A mistake does not cost the invitation.
    fails_with nowhere0 named 2 "$command --advertise-addr nowhere0"
    fails_with revoked named 2 "$old"
    prints 'is encrypted.* run: networkdb invite' named 2 'networkdb join -' <"$BATS_TEST_TMPDIR/printed"
    prints '"changed": false' named 2 "$command -o json"
    prints_no '--join' named 3 "$(on 2 networkdb token)"
    for host in 1 2 3; do
        prints_no '--join' on $host networkdb up
        on $host networkdb config set network-diagnostic-port 2000 3>&-
        prints 403 on $host curl -s --json '{"seconds": 9, "uses": 1}' localhost:2000/v1/invitations
    done
    on 1 python3 -c 'import base64, sys
key = base64.b64decode(open("/var/lib/networkdb/gossip.key").read())
assert [key[:8] in base64.urlsafe_b64decode(it.split()[-1][1:] + "==") for it in sys.argv[1:]] == [False, True]' "$command" "$(on 1 networkdb token)"
    fails_with 'in a cluster already' on 2 networkdb init
    fails_with 'whole cluster' on 2 networkdb config set encrypted false
    on 2 install -D "$(command -v networkdb)" /run/bin/networkdb
    fails_with 'this needs root' on 2 setpriv --reuid 65534 --regid 65534 --clear-groups /run/bin/networkdb leave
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
    prints_no refused on 1 grep -v 'invitation refused' /var/lib/networkdb/agent.log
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
    # It no longer sees the rotation when the others are silent.
    on 1 networkdb down
    on 2 networkdb down
    named_up 2 || true
    fails_with 'no longer valid' named 3 "$old"
    named_up 1
    eventually fails_with outdated named_up 2
    named 2 "$(on 1 networkdb invite)"
    containers 1 2
}

@test "only the issuer confirms a revocation, and neither a copy nor a backup revives an invitation" {
    mixed_hosts server server server
    command=$(named 1 'networkdb init' | tail -n 1)
    id=$(id_in "$command")
    on 1 networkdb down
    copy_home 1 2
    on 1 tar -C /var/lib -c networkdb >"$BATS_TEST_TMPDIR/backup.tar"
    # The copy has the key of its original until they meet.
    named_up 2
    fails_with 'replaced by a copy' on 2 networkdb invite revoke "$id"
    on 2 networkdb down
    named_up 1
    copy_home 1 2
    named_up 2 --peer 10.77.0.2 || true
    eventually prints 'host1 .*host2 ' on 2 networkdb node ls
    eventually on 2 networkdb status
    [ "$(on 2 networkdb invite ls | grep "$id" | tr -s ' ' | cut -d ' ' -f 2,3)" = 'host1 open' ]
    on 1 networkdb down
    fails_with 'may be its issuer: host1' on 2 networkdb invite revoke "$id"
    named_up 1
    eventually on 2 networkdb invite revoke "$id"
    fails_with 'was revoked' named 3 "$command"

    on 1 networkdb down
    on 1 tar -C /var/lib -x <"$BATS_TEST_TMPDIR/backup.tar"
    named_up 1
    fails_with 'restored from a backup' named 3 "$command"

    # rsync writes only the files that have changed, and with --inplace it keeps them.
    for restore in 'cp -p OLD new && mv new invitations.json' 'cat OLD >invitations.json'; do
        command=$(on 1 networkdb invite)
        on 1 cp -p /var/lib/networkdb/invitations.json "$BATS_TEST_TMPDIR/old"
        on 1 networkdb invite revoke "$(id_in "$command")"
        on 1 sh -c "cd /var/lib/networkdb && ${restore/OLD/$BATS_TEST_TMPDIR/old}"
        fails_with 'restored from a backup' named 3 "$command"
    done
}

@test "a clock that is set back revives no invitation" {
    mixed_hosts server server
    cc -shared -fPIC -o "$BATS_TEST_TMPDIR/clock.so" -x c - <<END
#define _GNU_SOURCE
#include <dlfcn.h>
#include <time.h>
#include <unistd.h>
int clock_gettime(clockid_t id, struct timespec *time) {
    int (*real)(clockid_t, struct timespec *) = dlsym(RTLD_NEXT, "clock_gettime");
    int result = real(id, time);
    if (id == CLOCK_REALTIME && access("$BATS_TEST_TMPDIR/ahead", F_OK) == 0) time->tv_sec += 7200;
    return result;
}
END
    listed=$(named 1 "LD_PRELOAD=$BATS_TEST_TMPDIR/clock.so networkdb init" | tail -n 1)
    touch "$BATS_TEST_TMPDIR/ahead"
    prints ' expired ' on 1 networkdb invite ls
    rm "$BATS_TEST_TMPDIR/ahead"
    fails_with 'has expired' named 2 "$listed"

    # No one asks for this one.
    unseen=$(on 1 networkdb invite) open=$(on 1 networkdb invite --expires 1d)
    touch "$BATS_TEST_TMPDIR/ahead"
    eventually on 1 grep -q 'expired.*"expired"' /var/lib/networkdb/invitations.json
    signal 1 KILL '^networkdb agent'
    named_up 1
    fails_with 'has expired' named 2 "$unseen"
    named 2 "$open"
}

@test "a new host takes keys only from the issuer that its invitation names" {
    mixed_hosts server server
    named 1 'networkdb init'
    command=$(on 1 networkdb invite --uses 2)
    # The fingerprint is the last field. With another one, the real issuer is a host that only has the secret.
    other=$(python3 -c 'import base64, hashlib, sys
data = base64.urlsafe_b64decode(sys.argv[1].split()[-1][1:] + "==")[:-3]
data = data.removesuffix(b"\x42\x10" + data[-16:]) + b"\x42\x10" + bytes(16)
print("2" + base64.urlsafe_b64encode(data + hashlib.sha256(data).digest()[:3]).decode().rstrip("="))' "$command")
    fails_with 'cannot prove that it is the issuer' named 2 "networkdb join $other"
    on 2 test ! -e /var/lib/networkdb/gossip.key
    named 2 "$command"
}

@test "copies of a host whose join has failed share no use, and the issuer logs the second one" {
    mixed_hosts server server server
    first=$(named 1 'networkdb init' | tail -n 1)
    on 1 networkdb down
    run -3 named 2 "$first"
    on 2 test ! -e /var/lib/networkdb/claim.key
    named_up 1
    # This attempt gets the keys, and cannot store them.
    on 2 mkdir -p /var/lib/networkdb/gossip.new/x
    fails_with 'cannot write' named 2 "$first"
    on 2 rm -r /var/lib/networkdb/gossip.new
    copy_home 2 3
    second=$(on 1 networkdb invite)
    named 3 "$second"
    for _ in 1 2 3 4; do
        fails_with 'was used' named 2 "$second"
    done
    count=$(on 1 grep -c "WARN.*invitation refused.*$(id_in "$second").*10.77.0.3.*host2.*Used" /var/lib/networkdb/agent.log)
    ((count < 4))
    # The other invitation has not cost this host its claim.
    named 2 "$first"
}

@test "a host checks what it can before it uses an invitation, and a removed one prints none" {
    mixed_hosts server server server
    command=$(named 1 'networkdb init' | tail -n 1)
    fails_with nowhere0 named 2 "$command --advertise-addr nowhere0"
    fails_with 'gossip has that port' named 2 "$command --wireguard-port 7947"
    prints ' open .* 0/1' on 1 networkdb invite ls
    named 2 "$command"
    named 3 "$(on 1 networkdb invite)"
    on 3 networkdb down
    eventually on 1 networkdb key rotate --remove host2 --remove host3
    eventually has_finding host-removed on 2
    fails_with 'removed from the cluster for good' on 2 networkdb invite
    fails_with 'removed from the cluster for good' on 2 networkdb token
    command=$(on 1 networkdb invite)
    key=$(on 2 cat /var/lib/networkdb/gossip.key)
    # Host 3 has not heard of its removal.
    for host in 2 3; do
        fails_with 'first run: networkdb leave --force' named $host "$command"
        [ "$(on $host cat /var/lib/networkdb/gossip.key)" = "$key" ]
    done
    prints ' open .* 0/1' on 1 networkdb invite ls
    on 2 networkdb leave --force
    named 2 "$command"
}

@test "revoke advises sudo with the id, and warns of an invitation in the log of sudo" {
    mixed_hosts server
    command=$(named 1 'networkdb init' | tail -n 1)
    id=$(id_in "$command") secret=${command##* }
    on 1 install -D "$(command -v networkdb)" /run/bin/networkdb
    for words in "$secret" "$command" "$id ${secret::-1}" "$id $(on 1 networkdb token | sed 's/.* //')"; do
        run -1 on 1 sh -c "setpriv --reuid 65534 --regid 65534 --clear-groups /run/bin/networkdb invite revoke $words"
        [[ $output == *"sudo /run/bin/networkdb invite revoke $id\`"* && ! $output =~ [[:alnum:]_-]{20} ]]
    done
    on 1 networkdb down
    fails_with 'sudo has written the invitation to its log' \
        on 1 env SUDO_COMMAND="/run/bin/networkdb invite revoke $secret" networkdb invite revoke "$secret"
}

@test "hosts of the last release and of this one invite each other, and its invitations outlive an upgrade" {
    mixed_hosts server server server server
    first=$(released named 1 'networkdb init' | tail -n 1)
    named 2 "$first"
    released named 3 "$(on 2 networkdb invite)"
    old=$(released on 1 networkdb invite) new=$(on 2 networkdb invite) open=$(released on 1 networkdb invite)
    on 2 networkdb invite revoke "$old"
    released on 3 networkdb invite revoke "$new"
    released fails_with 'was revoked' named 4 "$new"
    released prints 'host2 +revoked' on 1 networkdb invite ls
    on 1 networkdb down
    named_up 1
    fails_with 'was revoked' named 4 "$old"
    named 4 "$open"
    containers 1 2 3 4
}

@test "a host behind a NAT uses an invitation, and invites a host of another home" {
    mixed_hosts server home home
    prints 'behind a NAT' named 2 "$(named 1 'networkdb init' | tail -n 1)"
    named 3 "$(on 2 networkdb invite)"
    containers 1 2 3
    prints 'host1 +used .*host1 +used ' on 3 networkdb invite ls
}
