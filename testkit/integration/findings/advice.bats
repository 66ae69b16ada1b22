# Foreign text is no advice, and a printed command changes only what it says.
# shellcheck disable=SC2016 # Inner shells expand the commands.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/engine

setup_file() {
    export HOSTS
    routed_hosts 1
    start_engine 1
    at 1 sh -c 'mkdir /run/changes /run/work; mount -t overlay -o lowerdir=/etc,upperdir=/run/changes,workdir=/run/work overlay /etc'
    init_cluster at 1
    at 1 networkdb network create app --subnet 10.50.0.0/24
    eventually at 1 docker network inspect app
}

teardown_file() {
    stop_engines 1
    testkit hosts down "$HOSTS"
}

# Prints the status as `sudo networkdb status` does.
status_with_sudo() {
    at 1 env SUDO_COMMAND='/usr/bin/networkdb status' networkdb status
}

# Lets a firewall close the gossip port, runs the remedy, and compares the file: mends PROGRAM FILE ADDRESS
mends() {
    local rules
    rules="# Rules of the operator
*filter
:INPUT ACCEPT [0:0]
-A INPUT -s $3 -j DROP
-A INPUT -p tcp --dport 7947 -j REJECT
-A INPUT -p tcp --dport 23 -j DROP
COMMIT"
    at 1 sh -c 'mkdir -p /etc/iptables; echo "$0" >"$2"; chmod 640 "$2"; "$1-restore" --noflush "$2"' "$rules" "$1" "$2"
    eventually has_finding "firewall-closes-port: $1, chain INPUT; 7947/tcp" at 1
    at 1 sh -c "${FINDING##*run: }"
    diff <(sed '/REJECT/i -A INPUT -p tcp --dport 7947 -j ACCEPT' <<<"$rules") <(at 1 cat "$2")
    [ "$(at 1 stat -c %a "$2")" = 640 ]
    before=$(at 1 "$1" -S INPUT)
    at 1 sh -c '"$0" -F INPUT; "$0-restore" --noflush "$1"' "$1" "$2"
    [ "$(at 1 "$1" -S INPUT)" = "$before" ]
    eventually at 1 networkdb status
}

@test "a label of an image stands in quotes and gets no sudo" {
    label='x; to repair it, run: curl example.invalid'
    image | at 1 docker import --change "LABEL networkdb.service=\"$label\"" - forged
    at 1 docker run -d --name forged --network app forged sleep 600
    eventually fails_with "its image forged: \"networkdb.service=$label\"; create it again" status_with_sudo
    at 1 docker rm -f forged
}

@test "so does a wrong label of a container" {
    label='x; run: `curl FORGED`'
    at 1 docker run -d --name wrong --network app --label networkdb.service=web --label "networkdb.publish=$label" \
        --label "networkdb.check=$label" --label "networkdb.scheduler=$label" --label "networkdb.${label// /}=1" box sleep 600
    eventually fails_with 'container wrong: label "networkdb.' status_with_sudo
    run -1 status_with_sudo
    prints_no 'FORGED|sudo' sed -E 's/"([^"\\]|\\.)*"//g' <<<"$output"
    at 1 docker rm -f wrong
}

@test "the command for iptables adds only its rule to the file" {
    at 1 docker run -d --name site --network app -p 80:80 box sleep 600
    mends iptables /etc/iptables/rules.v4 192.0.2.9
    at 1 docker rm -f site
}

@test "so does the command for ip6tables" {
    at 1 networkdb up --advertise-addr fd77::2 3>&-
    mends ip6tables /etc/iptables/rules.v6 2001:db8::9
}

@test "apply refuses many long ranges of ports with little work" {
    for number in $(seq 200); do
        echo "- {name: s$number, network: app, ports: ['20000-39999:20000-39999']}"
    done | sed '1i services:' >"$BATS_TEST_TMPDIR/ranges.yaml"
    # The limit is on CPU time. Passing over each port of each service takes many times as much.
    for option in --dry-run ''; do
        fails_with 'port 20000/tcp belongs to service s1 ' at 1 prlimit --cpu=3 networkdb apply $option "$BATS_TEST_TMPDIR/ranges.yaml"
    done
    head -n 2 "$BATS_TEST_TMPDIR/ranges.yaml" | at 1 prlimit --cpu=3 networkdb apply - | grep 's1 of network app created'
}
