# `networkdb check` with one fault after another. Host 3 asks, and has no container.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/services
load ../lib/remedies

setup_file() {
    export HOSTS
    routed_hosts 3
    # The faults of VXLAN need a plain network.
    plain named_cluster 3
    on 1 networkdb network create clear --subnet 10.51.0.0/24
    on 1 networkdb service create --network clear clear-web
    container 1 clear clear-client
    container 1 clear clear-near
    replica 2 clear clear-web clear-server
    as_named 1 networkdb up --encrypted
    on 1 networkdb network create app --subnet 10.50.0.0/24 --subnet fd50::/64
    on 1 networkdb network create other
    on 1 networkdb service create --network app -p 8080:80 web
    container 1 app client --ip 10.50.0.11
    container 1 app near
    container 1 other beside
    container 2 other apart
    replica 2 app web server
    eventually on 3 networkdb check client web:80
}

teardown() {
    local file
    for file in /run/netns/"$HOSTS"-*; do
        ip netns exec "${file##*/}" nft delete table inet fault 2>/dev/null || true
    done
    on_switch 'nft delete table bridge fault 2>/dev/null || true'
    in_network 2 'nft delete table inet fault 2>/dev/null || true; ip link set eth0 mtu 1500'
    eventually on 3 networkdb check client web:80
    eventually on 3 networkdb check clear-client clear-web:80
}

teardown_file() {
    down
}

# Succeeds if a check fails at a step, with a text and, unless it is empty, a host: blames STEP HOST TEXT FROM TO
blames() {
    local printed status=0
    printed=$(on 3 networkdb check "${@:4}") || status=$?
    echo "$printed"
    ((status == 1)) || return
    grep "^failed  *$1 " <<<"$printed" | grep -F -- "$3" || return
    [ -z "$2" ] || grep -Ex " +host: +host$2" <<<"$printed" || return
    REMEDY=$(sed -n 's/^ *remedy: *//p' <<<"$printed")
    [ -n "$REMEDY" ]
}

# Runs the command of the last remedy on a host: mend HOST
mend() {
    on "$1" sh -ec "${REMEDY##*run: }"
}

# Gives a container one rule: filter NAME input|output RULE
filter() {
    inside "$1" nft "add table inet fault; flush table inet fault; add chain inet fault $2 { type filter hook $2 priority 0; }
        add rule inet fault $2 $3"
}

# Lets the switch drop some VXLAN packets: block MATCH
block() {
    on_switch "nft 'add table bridge fault; flush table bridge fault
        add chain bridge fault pass { type filter hook forward priority 0; }
        add rule bridge fault pass $1 udp dport 4789 drop'"
}

# Starts a container on host 2 with a server at an address: listening NAME ADDRESS
listening() {
    container 2 app "$1"
    inside "$1" python3 "$CLIENTS" serve "$1" "$2" >/dev/null 2>&1 3>&- &
}

@test "healthy pairs have no fault" {
    run -0 on 3 networkdb check client web:80
    [ "$(awk '{ print $1, $2 }' <<<"$output" | xargs)" = \
        'ok network ok name ok address ok forwarding ok tunnel ok large-packets ok balancer ok port' ]
    for pair in 'client server' 'client server:80/udp' 'client web' 'server web:80' 'client near' 'client client' 'server client' \
        'beside apart' \
        '10.50.0.11 tasks.web:80' 'client@host1 http://WEB.app/' 'server fd50::b' 'client server.app:80 --network app'; do
        for host in 1 3; do
            # shellcheck disable=SC2086 # The pair has several words.
            on $host networkdb check $pair
        done
    done
    on 3 networkdb check client server:80 -o json | python3 -c 'import json, sys; assert json.load(sys.stdin)["steps"][7]["result"] == "ok"'
}

@test "firewalls of containers that let the connection pass are no fault" {
    filter server input 'tcp dport != 80 drop'
    inside server nft add rule inet fault input meta l4proto udp drop
    on 3 networkdb check client server:80
    filter client output 'ip daddr 10.50.0.0/24 meta l4proto udp drop'
    on 3 networkdb check client web:80
}

@test "names and networks" {
    blames name '' 'has the name "wbe"' client wbe:80
    [[ $REMEDY == 'a similar name is "web"'* ]]
    blames name '' 'no container in the cluster has the name "clinet"' clinet web
    blames name '' "has the address $OUTSIDE, which is outside of its networks" client "$OUTSIDE:80"
    blames network 1 'client is in network app, and apart in network other' client apart
    filter client output 'ip daddr 127.0.0.11 drop'
    blames name 1 'client does not resolve server' client server
}

@test "wrong usage, and users without the right to change" {
    container 1 app twin
    ip netns add "$HOSTS-twin2"
    on 2 networkdb attach --network app --name twin --netns "/run/netns/$HOSTS-twin2"
    run -2 on 3 networkdb check twin web
    [[ $output == *'twin@host1, twin@host2'* ]]
    eventually on 3 networkdb check twin@host2 twin@host1
    run -2 on 3 networkdb check client web:http
    run -2 on 3 networkdb check client@host9 web
    run -1 on 3 networkdb check client $'<b>\e[31m\n.'
    [[ $output == *'"<b>\u{1b}[31m\u{a}"'* ]]
    on 3 networkdb config set network-diagnostic-port 2000 3>&-
    run -0 on 3 setpriv --reuid 65534 --regid 65534 --clear-groups curl -s -o /dev/null -w '%{http_code}' localhost:2000/v1/check \
        -H 'content-type: application/json' -d '{"from": "client", "to": "web"}'
    [ "$output" = 403 ]
    install -m 755 "$(command -v networkdb)" "/tmp/$HOSTS-networkdb"
    run ! on 3 setpriv --reuid 65534 --regid 65534 --clear-groups "/tmp/$HOSTS-networkdb" check client web --agent "$AGENT"
    rm "/tmp/$HOSTS-networkdb"
    [[ $output == *'run the command with sudo'* ]]
}

@test "interfaces and routes of containers" {
    ip=$(container 2 app ill | grep -o '10\.50\.0\.[0-9]*')
    eventually on 3 networkdb check client ill
    inside ill ip link set eth0 mtu 1300
    blames large-packets 2 'ill has the MTU 1300 and client has 1390' client ill
    inside ill ip route add 10.50.0.11 dev eth1
    blames address 2 'ill sends packets for 10.50.0.11 through eth1, not through eth0' client ill
    inside ill ip route replace unreachable 10.50.0.11
    blames address 2 'ill has no route to 10.50.0.11' client ill
    inside ill ip address del "$ip/24" dev eth0
    blames address 2 "interface eth0 of ill lacks its address $ip" client ill
    inside ill ip link set eth0 down
    blames address 2 'interface eth0 of ill is down' client ill
    on 2 networkdb detach --network app ill
}

@test "a record that is missing" {
    eventually on 3 networkdb check beside apart
    in_network 2 "nft 'add table inet fault; add chain inet fault out { type filter hook output priority 0; }
        add rule inet fault out ip daddr != 10.77.0.4 th dport 7947 drop
        add rule inet fault out ip daddr != 10.77.0.4 th sport 7947 drop'"
    ip=$(container 2 other unheard)
    blames name 1 'beside does not resolve unheard: its host lacks the record' beside unheard
    blames forwarding 1 'host1 has no record of unheard' beside "$ip"
}

@test "a tunnel that is blocked" {
    block 'ip saddr 10.77.0.2'
    blames tunnel 2 'packets from host1 do not reach host2, but those from host2 reach host1' clear-client clear-server:80
    block 'ip saddr 10.77.0.3'
    blames tunnel 1 'packets from host2 do not reach host1, but those from host1 reach host2' clear-client clear-web
    replica 1 clear clear-web spare
    eventually is_listed clear-web 2/2 on 3
    blames tunnel 1 'packets from host2 do not reach host1' clear-client clear-web:80
    on 1 networkdb detach --network clear spare
    block ''
    blames tunnel '' 'no packet passes between host1 and host2: no probe of the hosts passes UDP port 4789' clear-client clear-server
    on 3 networkdb check clear-client clear-near
}

@test "a firewall of a host, and its remedy" {
    in_network 2 "nft 'add table inet fault; add chain inet fault input { type filter hook input priority 0; }
        add rule inet fault input udp dport 4789 drop'"
    blames tunnel 2 'the firewall of this host (nftables, chain inet fault input) closes 4789/udp' clear-client clear-server
    [[ $REMEDY == 'on "host2"'* ]]
    mend 2
    on 3 networkdb check clear-client clear-server
}

@test "a small MTU between the hosts, and its remedy" {
    block 'ip length > 1400'
    blames large-packets '' '; 1350 bytes do' clear-client clear-web:80
    mend 3
    eventually on 3 networkdb check clear-client clear-web:80
    on_switch 'nft delete table bridge fault'
    on 3 networkdb network update clear --mtu 1450
}

@test "servers" {
    listening local 127.0.0.1
    listening old 0.0.0.0
    eventually blames port 2 'local listens on port 80/tcp of 127.0.0.1 only' client local:80
    [ "$REMEDY" = 'let the server listen on 0.0.0.0' ]
    eventually blames port 2 'old listens on port 80/tcp of 0.0.0.0 only' client \
        "[$(on 3 networkdb ps | grep '^old ' | grep -o 'fd50[0-9a-f:]*')]:80"
    container 2 app new
    inside new python3 -c 'import socket; server = socket.create_server(("::", 80), family=socket.AF_INET6); server.accept()' 3>&- &
    eventually blames port 2 'new listens on port 80/tcp of :: only' client new:80
    blames port 2 'server does not listen on 81/tcp; it listens on 0.0.0.0:80/tcp, [::]:80/tcp' client server:81
    blames port 2 'server does not listen on 53/udp' client server:53/udp
    blames port 1 'near does not listen on 80/tcp; it listens on no port' client near:80
    blames port 2 '8080 is the published port of the hosts' client web:8080
    filter server input 'tcp dport 80 drop'
    blames port 2 'a firewall in one of the containers drops it, the server' client server:80
    filter server input 'tcp dport 80 reject with tcp reset'
    blames port 2 'a firewall in one of the containers rejects it' client web:80
    filter client output 'ip daddr 10.50.0.0/24 drop'
    blames tunnel 1 'client cannot send' client server:80
}

@test "services" {
    on 1 networkdb service create --network app --check http:80/health api
    eventually blames balancer '' 'service api has no containers' client api:80
    replica 2 app api shy 127.0.0.1
    eventually blames balancer 2 'no container of service api is ready: shy listens on port 80/tcp of 127.0.0.1 only' client api:80
    on 2 networkdb detach --network app shy
    touch "$BATS_TEST_TMPDIR/sick.sick"
    replica 2 app api sick
    eventually blames balancer 2 'sick does not pass the check of the service' client api:80
    rm "$BATS_TEST_TMPDIR/sick.sick"
    eventually on 3 networkdb check client api:80
    # Only one of two containers is out of the balancer's reach.
    replica 1 app api deaf
    eventually on 3 sh -c 'networkdb check client api:80 | grep "2 of 2"'
    filter deaf input 'iif != lo ip saddr != 10.50.0.11 tcp dport 80 drop'
    blames balancer 1 'client reaches the containers, but not their virtual IP' client api:80
    on 1 networkdb detach --network app deaf
    filter client output "ip daddr $(on 3 networkdb service ls | awk '$1 == "api" { print $3 }') drop"
    blames balancer 1 'client reaches the containers, but not their virtual IP' client api:80
}

@test "a backend listens, but not on the target of its service" {
    on 1 networkdb service create --network app --publish 8099:81 astray
    replica 2 app astray other
    # It has 30 s to open that port.
    sleep 30
    eventually blames balancer 2 'other does not listen on 81/tcp, the target' client astray:80
    on 1 networkdb service rm astray
}

@test "a backend that has stopped listening is not ready" {
    on 1 networkdb service create --network app pair
    replica 2 app pair steady
    replica 2 app pair quitter
    eventually on 3 sh -c 'networkdb check client pair:80 | grep "2 of 2"'
    ip netns pids "$HOSTS-quitter" | xargs kill
    eventually on 1 sh -c 'networkdb service inspect --network app pair | grep "listens on no port"'
    on 3 networkdb ps | grep '^quitter .*failing'
    on 3 networkdb check client pair:80 | grep '1 of 2 containers: steady'
}

@test "a container that has the name of a service is tested too" {
    container 2 app namesake --alias web
    eventually blames port 2 'namesake does not listen on 80/tcp' client web:80
    on 2 networkdb detach --network app namesake
}

@test "the gateway's address is not the host" {
    blames name '' '10.50.0.1 is the gateway address of network app' client 10.50.0.1:80
}

@test "an agent that is stopped" {
    on 2 networkdb down
    eventually blames name 2 'the containers of "host2" are not known' client server
    on 2 unshare --uts sh -ec 'hostname host2; networkdb up' 3>&-
}
