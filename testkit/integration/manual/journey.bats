# The journey of a user on two profiles of hosts. manual/journey-profiles.bats has the others.

# bats file_tags=release

load ../lib/helpers
load ../lib/system
load ../lib/profiles
load ../lib/homes
load ../lib/journey

@test "a host with two interfaces and one behind 1:1 NAT" {
    journey two-interfaces nat
}

@test "a server, and two homes whose routers change the ports" {
    journey server random-ports random-ports
}
