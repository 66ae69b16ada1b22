# The journey of a user on each profile of hosts, and on clusters of mixed ones.

load ../helpers
load ../system
load ../profiles
load ../journey

@test "two-interfaces" {
    journey two-interfaces two-interfaces
}

@test "floating" {
    journey floating floating
}

@test "ipv6-only" {
    journey ipv6-only ipv6-only
}

@test "nat" {
    journey nat nat
}

@test "small-mtu" {
    journey small-mtu small-mtu
}

@test "vpn" {
    journey vpn vpn
}

@test "ufw" {
    journey ufw ufw
}

@test "firewalld" {
    journey firewalld firewalld
}

@test "package" {
    journey package package
}

@test "mixed: floating, small-mtu, ufw" {
    journey floating small-mtu ufw
}

@test "mixed: nat, vpn, firewalld" {
    journey nat vpn firewalld
}
