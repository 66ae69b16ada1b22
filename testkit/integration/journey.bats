# The journey of a user on two profiles of hosts. full/journeys.bats has the others.

load helpers
load system
load profiles
load journey

@test "a host with two interfaces and one behind 1:1 NAT" {
    journey two-interfaces nat
}
