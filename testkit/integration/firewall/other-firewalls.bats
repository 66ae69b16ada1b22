# Hosts with firewalls of other programs. Each remedy of `status` is run. Host 1 is 10.77.0.2.
# TESTKIT_ROOT can name the files of another Debian, whose programs and settings host 1 then has.
# shellcheck disable=SC2016 # Inner shells expand the commands.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/firewall
load ../lib/remedies

setup() {
    export HOSTS
    add_hosts
    # Host 1 has files of its own, because the firewalls store their rules.
    local dir=$BATS_TEST_TMPDIR
    nsenter --net="/run/netns/tk-$HOSTS-1" unshare --mount bash -ec 'mount --make-rprivate /
        for own in /run /var/lib /var/log; do mount -t tmpfs tmpfs $own; done
        mkdir /run/{changes,work,dbus}
        mount -t overlay -o "lowerdir=${TESTKIT_ROOT:-}/etc,upperdir=/run/changes,workdir=/run/work" overlay /etc
        [ -z "${TESTKIT_ROOT:-}" ] || mount --bind -o ro "$TESTKIT_ROOT/usr" /usr
        echo $$ >"$0/pid"
        exec sleep infinity' "$dir" 3>&- &
    eventually test -s "$dir/pid"
}

teardown() {
    down
}

# Runs a command on host 1.
first() {
    nsenter -t "$(cat "$BATS_TEST_TMPDIR/pid")" --net --mount -- "$@"
}

on_first() {
    first "${@:2}"
}

# Waits for a finding of host 1, and runs its command: mend CODE VALUES
mend() {
    follow "$1" on_first 1 "$2"
}

# Succeeds if the overlay, the published port and the way out work, and both hosts say so.
all_works() {
    eventually on 2 networkdb run --network app --name client -- timeout 2 bash -c '[ "$(cat </dev/tcp/web/80)" = web ]'
    eventually receives web 10.77.0.2/8080 on 3
    eventually first networkdb run --network app --name out -- timeout 2 bash -c ': </dev/tcp/10.77.0.4/80'
    eventually first networkdb status
    eventually on 2 networkdb status
}

# Starts a server on host 3, and a cluster on host 1.
start() {
    on 3 python3 -m http.server 80 >/dev/null 2>&1 3>&- &
    first networkdb init ${TESTKIT_PLAIN:+--encrypted=false} 3>&-
}

# Lets host 2 join, and starts a container with a published port on host 1.
join_and_publish() {
    first networkdb invite | on 2 networkdb join - 3>&-
    publish
}

publish() {
    first networkdb network create app
    first networkdb run --network app --name web --publish 8080:80 -- python3 -c "
import socket
server = socket.create_server(('', 80))
while True:
    with server.accept()[0] as client:
        client.sendall(b'web')" >/dev/null 2>&1 3>&- &
    eventually receives web 127.0.0.1/8080 first
}

# Opens a firewall that drops by default, and loads its stored rules again: journey NAME RELOAD_COMMAND
journey() {
    start
    mend 'firewall-closes-port' "($1); 4788/udp, 7947/tcp, 7947/udp"
    eventually first networkdb status
    join_and_publish
    run -1 first networkdb run --network app --name out -- sh -c "timeout 2 bash -c ': </dev/tcp/10.77.0.4/80' || exit 1"
    mend 'firewall-does-not-forward' br-
    all_works
    first sh -ec "$2"
    all_works
}

@test "ufw" {
    first ufw --force enable
    journey ufw 'ufw reload; nft flush ruleset; ufw --force enable'
    first sh -ec 'ufw delete allow 4788/udp; ufw deny from 10.77.0.3 to any port 4000:5000 proto udp; ufw deny 4788/udp'
    mend 'firewall-closes-port' '(ufw); 4788/udp'
    first ufw default deny outgoing
    mend 'firewall-closes-port' '(ufw); 4788/udp, 7947/tcp, 7947/udp'
    all_works
}

@test "firewalld" {
    first dbus-daemon --system --nofork --nopidfile 3>&- &
    eventually first test -S /run/dbus/system_bus_socket
    first firewalld --nofork --nopid >/dev/null 2>&1 3>&- &
    eventually first firewall-cmd --state
    first sh -ec 'firewall-cmd --permanent --zone=work --add-interface=eth0; firewall-cmd --reload'
    journey firewalld 'firewall-cmd --reload'
    first firewall-cmd --zone=work --add-rich-rule='rule port port=4788 protocol=udp drop'
    mend 'firewall-closes-port' '(firewalld); 4788/udp'
    all_works
}

@test "nftables" {
    first sh -c 'cat >/etc/nftables.conf; nft -f /etc/nftables.conf' <<'END'
flush ruleset
table inet filter {
    chain input {
        type filter hook input priority filter;
        ct state vmap { established : accept, related : accept, invalid : drop }
        iif lo accept
        tcp dport { 22, 80-90 } accept
        counter reject
    }
    chain forward { type filter hook forward priority filter; policy drop; }
}
END
    journey 'nftables, chain inet filter input' 'nft -f /etc/nftables.conf'
}

# Records the arguments of each run of nft on host 1 in /run/nft-calls.
record_nft() {
    first sh -ec 'nft=$(command -v nft); cp "$nft" /run/nft; : >/run/nft-calls
        printf "#!/bin/sh\necho \"\$*\" >>/run/nft-calls; exec /run/nft \"\$@\"\n" >/run/recorder
        chmod +x /run/recorder; mount --bind /run/recorder "$nft"'
}

@test "a member is found in a block list that is never read, and a port in a small set" {
    on 1 nft -f - <<END
table inet crowd {
    set banned { type ipv4_addr; flags interval; elements = { $(seq -s , -f '44.%.0f.0.0/24' 0 255) }; }
    set closed { type inet_service; elements = { 23 }; }
    chain input { type filter hook input priority -10; ip saddr @banned udp dport 4789 drop; udp dport @closed drop; }
}
END
    record_nft
    plain start
    join_and_publish
    all_works
    for element in 'banned { 10.77.0.2/31 }' 'closed { 4789 }'; do
        on 1 nft "add element inet crowd $element"
        eventually has_finding 'firewall-closes-port: nftables, chain inet crowd input; 4789/udp' first
        on 1 nft "delete element inet crowd $element"
        eventually first networkdb status
    done
    first grep -q 'list ruleset' /run/nft-calls
    prints_no '-j list ruleset' first cat /run/nft-calls
}

@test "a new member and a new address in a block list start no program" {
    on 1 nft 'table ip crowd { set banned { type ipv4_addr; }; chain input { type filter hook input priority 0; ip saddr @banned drop; }; }'
    plain start
    join_and_publish
    all_works
    record_nft
    first networkdb invite | on 3 networkdb join - 3>&-
    eventually sh -c "ip netns exec tk-$HOSTS-1 nft list set inet networkdb-tunnels members4 | grep -q 10.77.0.4"
    on 1 nft 'add element ip crowd banned { 44.0.0.1 }'
    eventually first networkdb status
    [ -z "$(first cat /run/nft-calls)" ]
}

# Runs the journey with a variant of iptables: with_iptables PROGRAM
with_iptables() {
    first sh -ec "$1 -P INPUT DROP; $1 -A INPUT -i lo -j ACCEPT; $1 -A INPUT -m state --state ESTABLISHED -j ACCEPT
        $1 -A FORWARD -j REJECT; mkdir -p /etc/iptables; $1-save >/etc/iptables/rules.v4"
    journey "$1, chain INPUT" "$1 -F; $1-restore /etc/iptables/rules.v4"
}

@test "iptables" {
    with_iptables iptables
}

@test "iptables with the older interface of the kernel" {
    with_iptables iptables-legacy
}

@test "a port that is closed elsewhere leads to the host whose firewall has the rule" {
    plain start
    join_and_publish
    on 2 networkdb run --network app --name idle -- sleep infinity >/dev/null 2>&1 3>&- &
    all_works
    first nft 'add table ip own; add chain ip own received { type filter hook input priority 5; }
        add rule ip own received ip saddr 10.77.0.3 udp dport 4789 drop'
    await_remedy 'tunnel-blocked networkdb status' on 2
    [[ $PLACE == *' at 10.77.0.2' ]]
    fails_with 'also add the new ones where yours come from' first sh -c "$REMEDY"
    mend 'firewall-closes-port' 4789/udp
    all_works
}

@test "dropped VXLAN is named if a tunnel is broken" {
    plain start
    join_and_publish
    on 2 networkdb run --network app --name idle -- sleep infinity >/dev/null 2>&1 3>&- &
    all_works
    on 2 ip address add 10.77.0.99/32 dev eth0
    on 2 nft 'add table ip own; add chain ip own sent { type filter hook postrouting priority 100; }
        add rule ip own sent udp dport 4789 ip saddr set 10.77.0.99'
    await_remedy 'tunnel-source-unknown' on_first 1 10.77.0.99
    on 2 sh -c "$REMEDY"
    all_works
}

@test "a host that cannot write its rules or settings says so" {
    first sh -ec 'mount --bind /proc/sys /proc/sys; mount -o remount,bind,ro /proc/sys'
    first sh -ec 'networkdb init --encrypted=false; networkdb network create local --driver bridge'
    eventually has_finding 'rules-not-written: net.ipv4.conf.all.forwarding' first
    on 1 sysctl -qw net.ipv4.ip_forward=1
    eventually first networkdb status
    nft=$(command -v nft)
    first sh -ec "mount --bind /dev/null $nft; networkdb network create app"
    eventually has_finding 'nft-missing: VXLAN' first
    first umount "$nft"
    eventually first networkdb status
    first nft list table inet networkdb-tunnels
}

@test "a program that turns forwarding on later gets it, also after leave" {
    add_lan 2
    on 3 ip route add 192.168.70.0/24 via 10.77.0.3
    on 2 sh -ec 'networkdb init; networkdb network create app; networkdb run --network app --name once -- true'
    is_unreachable 192.168.70.2 on 3
    on 2 sysctl -qw net.ipv4.ip_forward=1
    eventually on 3 ping -c 1 -W 1 192.168.70.2
    on 2 networkdb leave --force
    on 3 ping -c 1 -W 1 192.168.70.2
}

@test "a bridge of another program still passes frames between its ports" {
    on 2 sh -ec 'ip link add machines up type bridge; sysctl -qw net.bridge.bridge-nf-call-iptables=1'
    for number in 1 2; do
        ip netns add "$HOSTS-vm$number"
        on 2 ip link add "tap$number" up master machines type veth peer eth0 netns "$HOSTS-vm$number"
        inside "vm$number" sh -ec "ip address add 192.168.71.$number/24 dev eth0; ip link set eth0 up"
    done
    on 2 sh -ec 'networkdb init; networkdb network create app; networkdb run --network app --name once -- true'
    on 2 nft list table inet networkdb-forwarding | grep machines
    eventually reaches vm1 192.168.71.2
}

@test "Docker that starts later sets its policy, and the containers of both get out" {
    load ../lib/engine
    start_engine 2
    stop_docker 2 TERM
    # As after a reboot.
    at 2 sh -ec 'nft flush ruleset; ip link del docker0; sysctl -qw net.ipv4.ip_forward=0'
    at 2 sh -ec 'networkdb init; networkdb network create app; networkdb run --network app --name out -- ping -c 1 10.77.0.4'
    start_docker 2
    at 2 iptables -S FORWARD | grep -x -- '-P FORWARD DROP'
    eventually at 2 networkdb run --network app --name out -- ping -c 1 -W 1 10.77.0.4
    at 2 docker run --rm box ping -c 1 10.77.0.4
    eventually at 2 networkdb status
    at 2 networkdb leave --force
    at 2 docker run --rm box ping -c 1 10.77.0.4
    prints_no 'NETWORKDB|networkdb' at 2 nft list ruleset
    stop_engines 2
}
