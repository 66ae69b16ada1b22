# The mistakes of a new user who works with sudo, on a host with systemd. Host 2 is another member, and host 3 a client.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/system
load ../lib/firewall

setup() {
    export HOSTS
    testkit hosts up "$HOSTS" --hosts 3 >/dev/null
    prepare_system 1
    boot 1
    strip -o "$BATS_TEST_TMPDIR/networkdb" "$(command -v networkdb)"
    in_system 1 install /dev/stdin /usr/local/bin/networkdb <"$BATS_TEST_TMPDIR/networkdb"
    in_system 1 sh -ec "id reader || useradd reader; echo 'reader ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/reader; echo 10.77.0.2 host1 >>/etc/hosts"
}

teardown() {
    [ ! -e "$BATS_TEST_TMPDIR/server" ] || kill "$(cat "$BATS_TEST_TMPDIR/server")"
    remove_systems 1
    rm -f "$BATS_FILE_TMPDIR"/system1.{pid,system}
    testkit hosts down "$HOSTS"
}

# Runs a line as an ordinary user of host 1: typed LINE
typed() {
    in_system 1 setpriv --reuid reader --regid reader --init-groups env -i PATH=/usr/local/bin:/usr/bin sh -ec "$1" 3>&-
}

# Gives host 1 a firewall that accepts only its own connections, and what a rule does: firewall [RULE]
firewall() {
    in_system 1 tee /etc/nftables.conf <<EOF
table inet filter { chain input {
    type filter hook input priority 0; policy drop; iif lo accept; ct state established,related accept
    ${1:-}
}; }
EOF
    in_system 1 nft -f /etc/nftables.conf
}

with_sudo() {
    typed "sudo $*"
}

# Waits for a finding of host 1, and pastes the command in its line: paste_remedy PATTERN
paste_remedy() {
    eventually has_finding "$1" with_sudo
    typed "$(typed 'sudo networkdb status' | grep -F "${FINDING%%; *}" | sed -n '1s/.*run: //p')"
    eventually typed 'sudo networkdb status'
}

@test "a closed port is named at the first join, its remedy can be pasted, and tables need no VXLAN" {
    firewall
    command=$(typed 'networkdb init' | tail -n 1)
    fails_with 'firewall' on 2 sh -c "$command 3>&-"
    paste_remedy firewall-closes-port
    in_system 1 grep 'tcp dport 7947' /etc/nftables.conf
    on 2 sh -c "$command" 3>&-
    eventually on 2 networkdb status
    prints_no 4789 in_system 1 cat /etc/nftables.conf
    typed 'sudo networkdb table put flags t k v; sleep 2; sudo networkdb status'
}

@test "a firewall that accepts only new connections is named, and the manual's rule restricts a port" {
    firewall 'ct state new accept'
    typed 'networkdb init --encrypted=false; sudo networkdb network create app; sudo networkdb status'
    on 2 sh -c "$(typed 'sudo networkdb invite')" 3>&-
    typed 'sudo networkdb service create --network app --publish 8080:80 web'
    on 2 networkdb run --network app --name web1 --service web -- sh -c "echo \$\$ >$BATS_TEST_TMPDIR/server; exec networkdb hello" >/dev/null 2>&1 3>&- &
    paste_remedy 'firewall-closes-port: 4789/udp'
    eventually on 3 curl -sSf -m 2 10.77.0.2:8080
    typed "$(sed -n 's/^host2[$] \(sudo nft \)/\1/p' "$BATS_TEST_DIRNAME/../../../docs/firewall.md" | sed s,192.0.2.0/24,10.77.0.3,)"
    is_closed 10.77.0.2/8080 on 3
    on 2 curl -sSf -m 5 10.77.0.2:8080
}

@test "sudo finds the program with the path of RHEL" {
    in_system 1 sed -i 's,secure_path=.*,secure_path = /sbin:/bin:/usr/sbin:/usr/bin,' /etc/sudoers
    typed 'networkdb init; sudo networkdb status'
}

# bats test_tags=wireguard-process
@test "wg show lists no device of ours, and the WireGuard process runs only once it is needed" {
    needs_wireguard_process
    typed 'networkdb init --encrypted=false'
    prints_no . in_system 1 wg show
    run ! in_system 1 systemctl is-active networkdb-wg
    typed 'networkdb up --encrypted'
    eventually in_system 1 systemctl is-active networkdb-wg
    prints_no . in_system 1 wg show
}

@test "switches without an effect and missing rights are named" {
    typed 'networkdb init --fast-path' | grep 'In encrypted networks it only'
    typed 'sudo networkdb network create --encrypted=false app 2>&1' | grep 'encrypted despite'
    typed 'echo "networks: [{name: b, encrypted: false}]" | networkdb apply --dry-run - 2>&1' | grep 'b will be encrypted'
    typed 'echo "networks: [{name: app, encrypted: false}]" | networkdb apply --dry-run - 2>&1' | grep 'app is encrypted, because'
    typed networkdb | grep 'Common commands'
    typed 'networkdb invite; networkdb config get; networkdb network create more; networkdb network rm more'
    in_system 1 install -m 600 /dev/stdin /etc/read.token <<<0123456789abcdef
    typed 'cd /etc; sudo networkdb config set diagnostic-read-token-file read.token'
    typed 'networkdb status'
    fails_with 'with sudo' typed "networkdb status --agent $AGENT"
}

@test "the settings of init outlast a config file that is moved away" {
    fails_with 'gossip has that port' typed 'networkdb init --wireguard-port 7947'
    typed 'networkdb init'
    before=$(typed 'sudo networkdb config get')
    in_system 1 sh -c 'echo , >>/var/lib/networkdb/agent.json'
    fails_with 'move the file away' typed 'networkdb up'
    typed 'sudo networkdb down; sudo mv /var/lib/networkdb/agent.json /root'
    prints_no --join typed 'networkdb up'
    [ "$(typed 'sudo networkdb config get')" = "$before" ]
    typed 'sudo mv /var/lib/networkdb/agent.json /root; sudo networkdb leave'
    in_system 1 test ! -e /var/lib/networkdb
}
