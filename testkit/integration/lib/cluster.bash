# shellcheck shell=bash
# Clusters on three routed hosts, with a container `cN` on each.

setup() {
    export HOSTS
    routed_hosts 3
}

teardown() {
    local host
    for host in 1 2 3; do
        [ -n "${BATS_TEST_COMPLETED:-}" ] || on "$host" sh -c 'networkdb status; grep -v audit /var/lib/networkdb/agent.log | tail' || true
    done
    remove_containers
    testkit hosts down "$HOSTS"
}

# Attaches a container on each of some hosts, and waits until they reach each other: containers HOST...
containers() {
    local host
    on 1 networkdb network create app --subnet 10.50.0.0/24
    for host; do
        ip netns add "$HOSTS-c$host"
        on "$host" networkdb attach --network app --name "c$host" --ip "10.50.0.1$host" --netns "/run/netns/$HOSTS-c$host"
    done
    works "$@"
}

# Forms a cluster of all hosts.
cluster() {
    form_cluster on 1 2 3
    containers 1 2 3
}

# Waits until the containers of some hosts reach each other, and their status is good: works HOST...
works() {
    local host other
    for host; do
        for other; do
            eventually reaches "c$host" "10.50.0.1$other"
        done
        eventually on "$host" networkdb status
    done
}

# Prints the address of a host in its cluster: advertised HOST
advertised() {
    ask_agent "$1" -s localhost/v1/node | sed -n 's/.*"advertised_addr": *"\([^"]*\):[0-9]*".*/\1/p'
}

# Succeeds if a host has some members in a state: sees COUNT STATE HOST
sees() {
    [ "$(ask_agent "$3" -s localhost/v1/members | grep -o "\"$2\"" | wc -l)" = "$1" ]
}

# Gives a host another address, as a DHCP client does: lease HOST ADDRESS
lease() {
    in_network "$1" "ip -4 address flush dev eth0; ip address add $2/24 dev eth0; ip route add default via 10.77.0.1"
}

# Succeeds if no agent of some hosts has logged a finding: no_findings HOST...
no_findings() {
    local host
    for host; do
        prints_no 'not well' on "$host" cat /var/lib/networkdb/agent.log || return
    done
}
