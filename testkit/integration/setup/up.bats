# From bare hosts to containers that find each other by name.
# shellcheck disable=SC2016 # Inner shells expand the commands.

# bats file_tags=nightly

load ../lib/helpers

setup() {
    export HOSTS
    testkit hosts up "$HOSTS" --hosts 3 >/dev/null
}

teardown() {
    remove_containers
    testkit hosts down "$HOSTS"
}

# Starts a web server in a container, and fetches its page from a container of another host: serve_and_fetch HOST OTHER
serve_and_fetch() {
    on "$1" networkdb network create app
    [ -e "/run/netns/$HOSTS-web" ] || ip netns add "$HOSTS-web"
    on "$1" networkdb attach --network app --name web --netns "/run/netns/$HOSTS-web"
    serve web
    eventually on "$2" networkdb run --network app --name client -- timeout 2 bash -c '[ "$(cat </dev/tcp/web/80)" = web ]'
}

# Prints the number of members that a host sees: members HOST
members() {
    on "$1" networkdb status | sed -n 's/.* sees \([0-9]*\) .*/\1/p'
}

@test "two hosts form a cluster with one command each" {
    # Another program uses the port for gossip.
    on 1 python3 -c 'import socket, time; s = socket.socket(); s.bind(("", 7947)); s.listen(); time.sleep(100)' 3>&- &
    eventually on 1 bash -c ': </dev/tcp/127.0.0.1/7947'
    on 1 networkdb up
    command=$(on 1 networkdb token)
    on 2 sh -c "$command"
    on 3 networkdb up --join - <<<"${command##* }"
    [ "$(members 1)" = 3 ]
    serve_and_fetch 1 3
}

@test "one command makes a cluster of all hosts" {
    dir=$BATS_TEST_TMPDIR
    ssh-keygen -q -t ed25519 -N '' -f "$dir/key"
    mkdir -p /run/sshd "$dir/bin"
    for host in 2 3; do
        mkdir -p "$dir/$host"
        on "$host" sh -c "mount --bind '$dir/$host' /usr/local/bin; exec /usr/sbin/sshd -D -q -f /dev/null -h '$dir/key' \
            -o AuthorizedKeysFile='$dir/key.pub' -o StrictModes=no -o PidFile=none" 3>&- &
        eventually on "$host" bash -c ': </dev/tcp/127.0.0.1/22'
    done
    printf '#!/bin/sh\nexec %s -F /dev/null -i %s -o UserKnownHostsFile=/dev/null -o StrictHostKeyChecking=no "$@"\n' \
        "$(command -v ssh)" "$dir/key" >"$dir/bin/ssh"
    chmod +x "$dir/bin/ssh"
    on 1 env PATH="$dir/bin:$PATH" networkdb add root@host2 root@host3:22 --advertise-addr eth0 | grep -F 'is up. Its address is 10.77.0.4'
    [ "$(members 1)" = 3 ]
    serve_and_fetch 1 3
    on 1 networkdb invite ls | grep ' used .* 2/2 '
    on 1 env PATH="$dir/bin:$PATH" networkdb add root@host3 | grep 'is up.* has got the token'
    # A host that does not reach the issuer joins through another member.
    on 2 networkdb leave
    on 2 nft 'add table ip cut; add chain ip cut out { type filter hook output priority 0; }; add rule ip cut out ip daddr 10.77.0.2 tcp dport 7947 reject'
    on 2 ip -6 address flush dev eth0 scope global
    on 1 env PATH="$dir/bin:$PATH" networkdb add root@host2 | grep 'is up.* has got the token'
    prints_no ' open ' on 1 networkdb invite ls
    run ! on 1 env PATH="$dir/bin:$PATH" networkdb add root@nowhere
    [[ $output == *"root@nowhere: "*"ould not resolve"* ]]
}

@test "a host keeps its place while it is down, and leaves nothing behind when it leaves" {
    on 1 networkdb up
    command=$(on 1 networkdb token)
    on 2 sh -c "$command"
    on 2 networkdb down
    run -3 on 2 networkdb status
    on 2 networkdb up
    [ "$(members 2)" = 2 ]
    serve_and_fetch 2 1
    run ! on 2 networkdb leave
    [[ $output == *"web in network app"* ]]
    on 2 networkdb leave --force
    prints_no . on 2 ls -A /var/lib/networkdb
    [ "$(on 2 ls /sys/class/net | xargs)" = 'eth0 lo' ]
    # It can join again, as a new member.
    on 2 sh -c "$command"
    [ "$(members 2)" = 2 ]
}

@test "a token that leads only to the new host itself is refused" {
    on 1 networkdb up 3>&-
    local join
    join=$(on 1 networkdb token)
    # It is in another home, where it has the same private address.
    on 2 sh -ec 'ip -6 address flush dev eth0; ip link add home type veth; ip link set home up; ip address add 10.77.0.2/32 dev home'
    fails_with 'names only addresses of this host' on 2 sh -c "$join"
    on 2 test ! -e /var/lib/networkdb/node.json
    on 2 ip link del home
    on 2 sh -c "$join" 3>&-
}

@test "wrong tokens are refused" {
    on 1 networkdb up
    command=$(on 1 networkdb token)
    run ! on 2 sh -c "${command%???}"
    [[ $output == *"not complete"* ]]
    on 2 networkdb up
    run ! on 2 sh -c "$command"
    [[ $output == *"in another cluster"* ]]
}
