# The journey of a user on two profiles of hosts. full/journeys.bats has the others.

load helpers
load system
load profiles
load homes
load journey

@test "a host with two interfaces and one behind 1:1 NAT" {
    journey two-interfaces nat
}

@test "a server, and two homes whose routers change the ports" {
    journey server random-ports random-ports
}
