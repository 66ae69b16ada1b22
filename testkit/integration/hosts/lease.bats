# The address of a host. hosts/address.bats has the cases that wait for findings.

# bats file_tags=nightly, also:plain

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster

@test "containers follow a new lease, and a floating address changes nothing" {
    cluster
    in_network 3 'ip address add 10.77.0.100/32 dev eth0; ip route replace 10.77.0.0/24 dev eth0 src 10.77.0.100'
    on 3 sh -c 'networkdb down && networkdb up' | grep -F 'Its address is 10.77.0.4 (eth0).'
    lease 2 10.77.0.22
    works 1 2 3
    [ "$(advertised 2)" = 10.77.0.22 ]
    no_findings 1 2 3
}

@test "a stopped host stays a member after another one has used its address" {
    cluster
    on 3 networkdb down
    lease 3 10.77.0.9
    lease 2 10.77.0.4
    eventually --within 90 has_finding 'host-displaced' on 1
    lease 2 10.77.0.20
    eventually --within 90 has_finding 'host-down' on 1
}
