# Hosts behind a NAT in clusters with hosts of the last release. RELEASED names the directory with its programs.

# bats file_tags=release

load ../lib/helpers
load ../lib/remedies
load ../lib/profiles
load ../lib/cluster
load ../lib/encryption
load ../lib/life
load ../lib/homes
load ../lib/nat
load mesh

@test "an encrypted cluster of the last release with two homes upgrades under traffic" {
    mixed_hosts server home random-ports
    released named_cluster 3
    released containers 1 2 3
    for pair in 2:3 3:1; do
        inside "c${pair%:*}" ping -i 0.05 "10.50.0.1${pair#*:}" >"$BATS_TEST_TMPDIR/pings$pair" 3>&- &
    done
    for host in 2 1 3; do
        on $host networkdb down
        named_up $host
        works 1 2 3
        on 3 networkdb network create "after$host"
    done
    for pair in 2:3 3:1; do pings_outlast_upgrade "$BATS_TEST_TMPDIR/pings$pair" 20; done
    on 2 networkdb key rotate
}

@test "hosts of the last release take the tokens of this one, and reach a hidden host" {
    mixed_hosts server public home plain
    name_is 10.77.0.2
    named_init 1 --advertise-addr "$NAME"
    filter 2
    named_join 2
    token=$(token_of 1)
    released named_up 3 "$token"
    released named_up 4 "$token"
    containers 1 2 3 4
    has_note host-hidden on 2
    commands_work 4
}
