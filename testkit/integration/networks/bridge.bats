# Networks of one host.

# bats file_tags=nightly

load ../lib/helpers

setup_file() {
    up 2
}

teardown_file() {
    down
}

teardown() {
    remove_containers
    on 1 iptables -P FORWARD ACCEPT
}

@test "containers on a default bridge reach each other and the outside" {
    create 1 app --driver bridge
    one=$(container 1 app one)
    container 1 app two
    [[ $one == 172.* ]]
    reaches two "$one"
    reaches two 10.77.0.3
}

@test "a custom bridge has the given subnet" {
    create 1 custom --driver bridge --subnet 192.168.90.0/24
    one=$(container 1 custom one)
    [[ $one == 192.168.90.* ]]
    [ "$(container 1 custom two --ip 192.168.90.77)" = 192.168.90.77 ]
    reaches two "$one"
}

@test "containers have an IPv6 address, too" {
    create 1 both --driver bridge --subnet 192.168.91.0/24 --subnet fd00:91::/64
    run -0 container 1 both one
    [[ $output == "192.168.91."*" fd00:91::"* ]]
    container 1 both two
    reaches two "${output#* }"
}

@test "networks are isolated from each other" {
    create 1 left --driver bridge
    create 1 right --driver bridge
    one=$(container 1 left one)
    container 1 right two
    gets_no_reply two "$one"
}

@test "containers without icc reach the outside, but not each other" {
    create 1 quiet --driver bridge --icc false
    one=$(container 1 quiet one)
    container 1 quiet two
    gets_no_reply two "$one"
    reaches two 10.77.0.3
}

@test "containers on an internal network reach each other only" {
    create 1 inner --driver bridge --internal
    one=$(container 1 inner one)
    container 1 inner two
    reaches two "$one"
    run ! reaches two 10.77.0.3
    [[ $output == *unreachable* ]]
}

@test "a published port leads to its container, from everywhere" {
    create 1 web --driver bridge
    container 1 web web --publish 8080:80
    serve web
    eventually receives web 127.0.0.1/8080 on 1
    receives web 10.77.0.2/8080 on 1
    receives web 10.77.0.2/8080 on 2
    create 1 other --driver bridge
    container 1 other client
    receives web 10.77.0.2/8080 inside client
    receives web 10.77.0.2/8080 inside web

    run ! container 1 web second --publish 8080:80
    [[ $output == *"endpoint web has the published port 8080:80/tcp"* ]]
    run ! container 1 web second --publish 7947:80
    [[ $output == *"port 7947/tcp is in use by another program"* ]]
}

# bats test_tags=push
@test "containers keep their network when the firewall is reloaded" {
    create 1 kept --driver bridge
    container 1 kept one --publish 8081:80
    serve one
    eventually receives one 127.0.0.1/8081 on 1
    on 1 nft flush ruleset
    eventually reaches one 10.77.0.3
    eventually receives one 127.0.0.1/8081 on 1
}

@test "Docker's firewall rules let containers out" {
    on 1 sh -c 'iptables -P FORWARD DROP && iptables -N DOCKER-USER && iptables -I FORWARD -j DOCKER-USER'
    id=$(create 1 docker --driver bridge)
    container 1 docker one
    reaches one 10.77.0.3
    on 1 iptables -S NETWORKDB-FORWARD | grep "br-${id:0:12}"
    on 1 networkdb detach --network docker one
    on 1 networkdb network rm docker
    prints_no "br-${id:0:12}" on 1 iptables -S
}

@test "the networks host and none need no definition" {
    namespace=$(on 1 readlink /proc/self/ns/net)
    [ "$(on 1 networkdb run --network host --name a -- readlink /proc/self/ns/net)" = "$namespace" ]
    run -0 on 1 networkdb run --network none --name b -- ip -br link
    [[ $output == lo*UNKNOWN* && ${#lines[@]} == 1 ]]
}

# bats test_tags=push
@test "a network plugin for Docker connects containers" {
    socket=/run/docker/plugins/$HOSTS.sock
    run ! create 1 plugged --driver "$HOSTS"
    [[ $output == *"plugin $HOSTS does not answer"* ]]
    on 1 python3 "$BATS_TEST_DIRNAME/../tools/plugin.py" "$socket" >"$BATS_TEST_TMPDIR/plugin" 2>&1 3>&- &
    eventually test -S "$socket"
    create 1 plugged --driver "$HOSTS"
    one=$(container 1 plugged one)
    container 1 plugged two
    reaches two "$one"
    restart_agent 1 KILL
    reaches two "$one"
    eventually on 1 networkdb detach --network plugged one two
    on 1 networkdb network rm plugged
    prints_no pl on 1 ip -br link
    rm "$socket"
}
