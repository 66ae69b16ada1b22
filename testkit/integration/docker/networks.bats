# Addresses, networks and their copies, as stacks that were written for Docker's bridge use them. Slow cases are in docker/stacks.bats.

# bats file_tags=nightly, also:newer-dockers

load ../lib/helpers
load ../lib/engine
load ../lib/stack

STATE=/var/lib/networkdb

setup_file() {
    start_cluster
}

teardown_file() {
    stop_cluster
}

teardown() {
    clear_cluster
}

@test "--ip takes any unused address" {
    net 1 --subnet 172.28.0.0/24 app
    everywhere app
    launch 1 last app --ip 172.28.0.254
    launch 2 high app --ip 172.28.0.240
    eventually answers 2 high last 172.28.0.254
    fails_with 172.28.0.254 launch 2 second app --ip 172.28.0.254
    eventually answers 1 last high
}

@test "--ip-range, --aux-address and --gateway hold on all hosts" {
    net 1 --subnet 172.28.1.0/24 --ip-range 172.28.1.64/30 --gateway 172.28.1.254 --aux-address a=172.28.1.64 \
        --aux-address b=172.28.1.66 app
    everywhere app
    launch 1 one app
    launch 2 two app
    [ "$({ address_of 1 one; address_of 2 two; } | sort | xargs)" = '172.28.1.65 172.28.1.67' ]
    fails_with 172.28.1.66 launch 2 auxiliary app --ip 172.28.1.66
    fails_with 172.28.1.254 launch 2 gateway app --ip 172.28.1.254
    launch 2 first app --ip 172.28.1.1
    eventually answers 1 one first 172.28.1.1
}

@test "a container that is restarted alone keeps its address" {
    net 1 app
    everywhere app
    launch 1 api app
    launch 2 proxy app
    address=$(address_of 1 api)
    at 1 docker restart api
    [ "$(address_of 1 api)" = "$address" ]
    at 1 docker stop api
    eventually fails_with "bad address 'api'" at 2 docker exec proxy nc api 80
    at 1 docker start api
    [ "$(address_of 1 api)" = "$address" ]
    eventually answers 2 proxy api "$address"
}

@test "a freed address returns only to the same name" {
    net 1 --subnet 172.28.4.0/24 app
    net 1 other
    everywhere app other
    launch 1 shop app
    launch 1 blog app
    launch 1 wiki other
    shop=$(address_of 1 shop) blog=$(address_of 1 blog)
    at 1 docker stop shop
    at 1 docker stop blog
    launch 1 new app
    launch 2 far app
    at 1 docker network connect app wiki
    taken=$(address_of 1 new; address_of 2 far; at 1 docker inspect -f '{{.NetworkSettings.Networks.app.IPAddress}}' wiki)
    prints_no "^($shop|$blog)\$" echo "$taken"
    at 1 docker start shop blog
    [ "$(address_of 1 shop) $(address_of 1 blog)" = "$shop $blog" ]
    at 1 docker rm -f shop
    launch 1 shop app
    [ "$(address_of 1 shop)" = "$shop" ]
    # Docker restarts both at once, so their requests cannot be told apart.
    at 1 docker restart shop 3>&- &
    at 1 docker restart blog
    wait $!
    [[ $(address_of 1 shop) != "$blog" && $(address_of 1 blog) != "$shop" ]]
}

@test "the agent leaves the low addresses to --ip, and a refusal names who has an address" {
    net 1 --subnet 172.28.5.0/24 meet
    everywhere meet
    at 1 networkdb expose meet | grep -F 172.28.5.239
    at 1 networkdb service create --network meet web
    for number in 2 3 4 5; do launch $((number % 2 + 1)) "c$number" meet --ip "172.28.5.$number"; done
    fails_with 'container c3 on host host2 has the address' launch 1 twin meet --ip 172.28.5.3
    fails_with 'expose` on host host1 has the address' launch 2 twin meet --ip 172.28.5.239
    at 1 networkdb service rm web
    at 1 networkdb unexpose meet
}

@test "a subnet that another network has is refused, with the name of that network" {
    net 1 --subnet 172.29.0.0/17 earlier
    everywhere earlier
    for host in 1 2; do
        for subnet in 172.29.0.0/17 172.29.64.0/24 172.29.0.0/16; do
            fails_with earlier net "$host" --subnet $subnet later
        done
    done
    # A refusal does not harm the network that has the subnet.
    flush_networks
    launch 2 web earlier
    all_is_good
}

@test "two IPv4 subnets are refused" {
    fails_with 172.28.3.0/24 net 1 --subnet 172.28.2.0/24 --subnet 172.28.3.0/24 app
    # Both are still free.
    net 1 --subnet 172.28.2.0/23 app
    everywhere app
}

@test "options that restrict access are refused, and harmless ones are accepted" {
    for option in bridge.host_binding_ipv4=127.0.0.1 bridge.enable_icc=false bridge.enable_ip_masquerade=false; do
        fails_with "${option%=*}" net 1 -o "com.docker.network.$option" app
    done
    net 1 -o com.docker.network.bridge.name=br-mail -o com.docker.network.bridge.enable_icc=true app
    everywhere app
}

@test "Docker's option encrypts a network, and never gives a plain one" {
    net 1 -o encrypted secret
    everywhere secret
    at 2 networkdb network ls | grep ' secret .* yes$'
    at 1 docker run -d --name web --network secret --stop-signal KILL box sleep 1000
    at 2 docker run -d --name client --network secret --stop-signal KILL box sleep 1000
    eventually at 2 docker exec client ping -c 1 -W 1 web
    [ "$(at 2 docker exec client cat /sys/class/net/eth0/mtu)" = 1390 ]
}

@test "the agent chooses the subnets that a request leaves open" {
    net 1 --ipv6 six
    net 1 --subnet 0.0.0.0/24 sized
    everywhere six sized
    launch 1 one six
    launch 2 two six
    eventually answers 2 two one "$(address_of 1 one GlobalIPv6Address)"
    launch 1 three sized
    [ "$(address_of 1 three IPPrefixLen)" = 24 ]
    [[ $(address_of 1 three) != 0.* ]]
}

@test "a network with a name that the cluster cannot have stays in Docker, and is reported" {
    net 1 'a b'
    eventually has_finding 'engine-network-invalid: a b' at 1
    fails_with 'a b' launch 1 web 'a b'
    has_networks 1 'a b'
    at 1 docker network rm 'a b'
    all_is_good
}

@test "names of Docker's own networks are refused" {
    for name in host bridge default none; do
        fails_with $name at 1 networkdb network create $name
    done
    prints_no ' overlay ' at 1 networkdb network ls
}

@test "a bridge with the name of a network is reported, and keeps no other network out" {
    at 2 docker network create taken
    at 1 networkdb network create taken
    for name in net{1..8}; do
        at 1 networkdb network create "$name"
    done
    everywhere net{1..8}
    eventually has_finding 'engine-network-taken: taken; docker network rm' at 2
    at 2 docker network rm taken
    everywhere taken
    all_is_good
}

# Prints the settings of a network in Docker, one in each line: settings_of HOST NETWORK
settings_of() {
    # shellcheck disable=SC2016 # These are variables of the template.
    at "$1" docker network inspect "$2" -f 'ipv6 {{.EnableIPv6}}, internal {{.Internal}}, labels {{json .Labels}}
{{range .IPAM.Config}}subnet {{json .}}
{{end}}{{range $name, $value := .Options}}option {{$name}}={{$value}}
{{end}}' | sort
}

@test "the copy of a network has all its settings" {
    net 1 --ipv6 --internal --label team=red -o com.docker.network.driver.mtu=1400 -o com.docker.network.bridge.name=br-vpn \
        --subnet 172.28.4.0/24 --gateway 172.28.4.9 --ip-range 172.28.4.128/25 --aux-address router=172.28.4.130 \
        --subnet fd00:28::/64 --gateway fd00:28::9 app
    everywhere app
    run -1 diff <(settings_of 1 app) <(settings_of 2 app)
    # One more option marks the copy.
    [[ ${#lines[@]} = 2 && ${lines[1]} = '> option '* ]]
    launch 2 vpn app --ip 172.28.4.42 --ip6 fd00:28::2a
    launch 1 client app
    eventually answers 1 client vpn fd00:28::2a
}

@test "networks that are removed at once do not return" {
    for round in {1..8}; do
        at 1 networkdb network create "cluster$round"
        at 1 networkdb network rm "cluster$round"
        net 1 "docker$round"
        at 1 docker network rm "docker$round"
    done
    flush_networks
    eventually prints_no ' overlay ' at 1 networkdb network ls
    eventually prints_no . at 1 docker network ls -q --filter driver=networkdb
    eventually prints_no . at 2 docker network ls -q --filter driver=networkdb
}

@test "a network stays while a stopped container of any host needs it" {
    net 1 app
    everywhere app
    launch 2 db app
    at 2 docker stop db
    at 1 docker network rm app
    everywhere app
    flush_networks
    fails_with 'in use' at 1 networkdb network rm app
    at 2 docker start db
}

@test "stopped containers start again after their network has returned" {
    net 1 --subnet 172.28.5.0/24 app
    everywhere app
    launch 1 web app --network-alias www --ip 172.28.5.80
    launch 2 db app
    at 1 docker stop web
    at 1 docker network rm app
    everywhere app
    eventually at 1 docker start web
    eventually answers 2 db web www
    [ "$(address_of 1 web)" = 172.28.5.80 ]
}

# Replaces the network `app` in the engine of host 1. It fails if the agent brings the old one back first: recreate OPTION...
recreate() {
    at 1 docker network rm app
    net 1 "$@" app
}

@test "a network that is created again with other settings is reported while another host uses it" {
    net 1 --subnet 172.28.6.0/24 app
    everywhere app
    launch 2 db app
    for settings in '--subnet 172.28.6.0/24 --internal' '--subnet 172.28.7.0/24'; do
        read -ra options <<<"$settings"
        eventually recreate "${options[@]}"
        eventually has_finding 'engine-network-differs: app' at 1
        fails_with app launch 1 web app
        at 1 docker rm web
        at 1 docker network rm app
        everywhere app
        all_is_good
    done
}

# Starts `web` on host 1 and `db` on host 2.
start_pair() {
    net 1 --subnet "$1" app
    everywhere app
    launch 1 web app
    launch 2 db app --network-alias database
    address=$(address_of 2 db)
    eventually answers 1 web db
}

# Succeeds if `db` has its address, names and traffic, and shares them with no new container.
db_is_taken_back() {
    eventually at 2 sh -c "curl -s --unix-socket $AGENT_SOCKET localhost/v1/endpoints | grep '\"db\"'"
    everywhere app
    launch 2 new app
    [ "$(address_of 2 new)" != "$address" ]
    for name in "$address" db database; do
        eventually answers 1 web db "$name"
    done
    eventually answers 2 db web
    all_is_good
    at 2 docker restart db
    eventually answers 1 web db
    eventually answers 1 web new
}

@test "running containers are taken back after the state file is lost" {
    start_pair 172.28.8.0/24
    at 2 networkdb down
    at 2 rm $STATE/state.redb
    at 2 networkdb up
    db_is_taken_back
}

@test "running containers are taken back after a backup is restored" {
    at 1 networkdb network create removed
    everywhere removed
    at 2 networkdb down
    at 2 cp -a $STATE/state.redb /var/lib/backup
    at 2 networkdb up
    eventually at 1 networkdb network rm removed
    start_pair 172.28.9.0/24
    at 2 networkdb down
    at 2 mv /var/lib/backup $STATE/state.redb
    at 2 networkdb up
    db_is_taken_back
    prints_no removed at 1 networkdb network ls
}

@test "running containers are taken back after their host has left and joined again" {
    start_pair 172.28.10.0/24
    at 2 networkdb leave --force
    at 2 sh -c "$(at 1 networkdb invite)"
    db_is_taken_back
}
