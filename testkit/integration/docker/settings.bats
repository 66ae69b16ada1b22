# Settings of Docker and of its containers that work, or that `status` names.

# bats file_tags=nightly, also:newer-dockers

load ../lib/helpers
load ../lib/engine
load ../lib/stack
load ../lib/remedies

setup_file() {
    start_cluster
}

teardown_file() {
    stop_cluster
}

teardown() {
    clear_cluster
}

# Restarts the Docker of host 1: restart_docker [OPTION...]
restart_docker() {
    stop_docker 1 TERM
    start_docker 1 "$@"
}

# Docker 28 fails the start if it cannot advertise an address that a sysctl has removed. With this option it continues, as Docker 29 does.
create_dual_stack() {
    net 1 --ipv6 --subnet 10.66.0.0/24 --subnet fd66::/64 -o com.docker.network.advertise_addr_nmsgs=0 both
    everywhere both
}

# Prints the answer to a query of the container `client` of host 2: ask TYPE NAME
ask() {
    python3 "$BATS_TEST_DIRNAME/../tools/ask.py" "$(at 2 docker inspect -f '{{.State.Pid}}' client)" UDP "$@"
}

# Checks a container that turns IPv6 off, and the next one with its address: turns_ipv6_off NETWORK-ARGUMENT [OPTION...]
turns_ipv6_off() {
    create_dual_stack
    launch 2 client both
    at 1 docker run -d --name four --network "$@" --ip 10.66.0.44 -l networkdb.service=web -l networkdb.publish=8080:80 box \
        sh -c 'echo four >index.html; httpd -f -p 0.0.0.0:80'
    prints_no ^fd66 at 1 docker exec four cat /proc/net/if_inet6
    for _ in before after; do
        eventually at 2 docker exec client ping -c 1 -W 1 four
        eventually prints_no fd66 ask AAAA four
        prints_no fd66 ask AAAA tasks.web
        eventually at 2 curl -fm 2 10.77.0.2:8080
        at 2 networkdb check client four:80
        all_is_good
        at 1 sh -c 'networkdb down && networkdb up' 3>&-
    done
    at 1 docker rm -f four
    launch 1 six both --ip 10.66.0.44
    eventually at 2 docker exec client ping -6 -c 1 -W 1 six
}

@test "a container turns IPv6 off" {
    turns_ipv6_off both --sysctl net.ipv6.conf.all.disable_ipv6=1
}

# bats test_tags=docker28
@test "a container turns IPv6 off for one interface" {
    (($(at 1 docker version -f '{{.Server.Version}}' | cut -d . -f 1) >= 28)) || lacks 'this Docker has no sysctls for endpoints; set TESTKIT_DOCKER'
    turns_ipv6_off name=both,driver-opt=com.docker.network.endpoint.sysctls=net.ipv6.conf.IFNAME.disable_ipv6=1
}

@test "without the userland proxy, a note says which ports are closed" {
    restart_docker --userland-proxy=false
    net 1 app
    launch 1 client app
    launch 1 web app --publish 8002:80
    eventually receives web 10.77.0.2/8002 at 2
    eventually has_note 'ports-need-userland-proxy: web' at 1
    fails_with 'timed out' at 1 docker exec client nc -w 2 10.77.0.2 8002
    eventually answers 1 client web
    restart_docker
    at 1 docker start client web
    [ "$(at 1 docker exec client sh -c 'sleep 1 | nc -w 5 10.77.0.2 8002')" = web ]
    flush_networks
    eventually is_good_without ports-need-userland-proxy at 1
}

# The plugin refuses what the nftables backend of Docker 29 refuses while the host does not forward IPv6.
@test "containers start although Docker refuses a gateway with IPv6" {
    local refused=$BATS_FILE_TMPDIR/refused
    echo 'POST .*/networks/create (?=.*"EnableIPv6":true).*docker_gwbridge' >"$refused"
    at 1 python3 "$BATS_TEST_DIRNAME/../tools/authorizer.py" /run/docker/plugins/policy.sock "$refused" >/dev/null 2>&1 3>&- &
    eventually at 1 test -S /run/docker/plugins/policy.sock
    restart_docker --authorization-plugin policy
    at 1 ip -6 route replace default via fd77::1
    create_dual_stack
    # With the second subnet, the agent cannot leave the gateway to Docker.
    for subnet in 10.67.0.0/24 172.18.0.0/24; do
        net 1 --subnet $subnet "net${subnet%%.*}"
        at 1 docker run --rm --network "net${subnet%%.*}" box ping -c 1 10.77.0.3
        launch 1 web both
        await_remedy 'gateway-without-ipv6' at 1 firewall-backend
        at 1 sh -ec "docker rm -f web; $REMEDY"
    done
    : >"$refused"
    at 1 docker run --rm --network both box ping -c 1 fd77::3
}

@test "a stopped Docker with another data-root gets the warning" {
    stop_docker 1 TERM
    at 1 rm -r /var/lib/docker/network
    start_docker 1 --data-root /var/lib/elsewhere
    net 1 app
    everywhere app
    stop_docker 1 TERM
    at 1 networkdb leave 2>&1 | grep 'run: networkdb engine clear'
    fails_with 'may still have networks' at 1 networkdb engine clear
    # Without the driver, it starts slowly.
    at 1 dockerd --data-root /var/lib/elsewhere >/dev/null 2>&1 3>&- &
    patiently at 1 docker version
    at 1 networkdb engine clear
    lacks_network app at 1
    at 1 sh -c "$(at 2 networkdb invite)" 3>&-
}

# bats test_tags=docker28
@test "an internal bridge leaves the default route of a container alone" {
    (($(at 1 docker version -f '{{.Server.Version}}' | cut -d . -f 1) >= 25)) || lacks 'this Docker prefers the internal bridge; set TESTKIT_DOCKER'
    net 1 front
    at 1 docker network create --internal back
    launch 1 web front --publish 8080:80
    at 1 docker network connect back web
    eventually receives web 10.77.0.2/8080 at 2
    throughout 3 receives web 10.77.0.2/8080 at 2
    eventually at 1 networkdb status
}
