# The fast path. Host 1 is 10.77.0.2, and has the container `client`. fast-path/faults.bats has the cases that take longer.

# bats file_tags=nightly, also:kernel-suites

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load fast

@test "VIPs are translated, and only sound packets of members are received" {
    local dropped=(truncated non-member other-host other-mac other-vni vlan fragment ip-length ip-checksum udp-length udp-checksum
        vxlan-flags reserved group-sender untrusted)
    local doubtful=(syn congested other-subnet inner-fragment inner-length inner-checksum inner-offset) before
    start --fast-path
    grep -x 'The fast path is on.' "$BATS_TEST_TMPDIR/up"
    on 2 networkdb node ls | grep -x 'The fast path is on for all hosts.'
    eventually gets ConnectionRefusedError "$VIP"
    server 1 app near 10.50.0.12 --service web
    server 2 app far 10.50.0.22 --service web
    eventually gets "far 10.50.0.11 $VIP,near 10.50.0.11 $VIP" "$VIP"
    gets "far 10.50.0.11 ::ffff:$VIP,near 10.50.0.11 ::ffff:$VIP" "::ffff:$VIP"
    eventually gets "far 10.50.0.22 $VIP,near 10.50.0.22 $VIP" "$VIP" far
    (($(metric 1 connections_total) >= 12))

    watch_client
    eventually shows 1 addresses 4
    before=$(fast_packets 1)
    send sound sound sound sound
    eventually has_fast_packets 1 $((before + 2))

    before=$(fast_packets 1)
    send "${dropped[@]}" "${doubtful[@]}" "${dropped[@]}" "${doubtful[@]}"
    eventually awk '/inner-offset/ { count++ } END { exit count < 2 }' "$SEEN"
    diff <(printf '%s\n' watching sound "${doubtful[@]}" | sort) <(sort -u "$SEEN")
    [ "$(fast_packets 1)" = "$before" ]
}

@test "the rules of an isolated network see each packet" {
    start --fast-path
    server 2 app far 10.50.0.22
    watch_client
    eventually shows 1 addresses 2
    on 1 networkdb network update app --isolated
    eventually shows 1 addresses 0
    send refused refused refused
    on 1 networkdb network update app --isolated=false
    eventually shows 1 addresses 2
    send sound
    eventually grep sound "$SEEN"
    prints_no refused cat "$SEEN"
}

@test "two connections from one port reach the same container, directly and through its VIP" {
    start --fast-path
    server 2 app both 10.50.0.22 --service web
    eventually gets "both 10.50.0.11 $VIP" "$VIP"
    [ "$(inside client python3 "$FAST" reuse 10.50.0.22 "$VIP" | grep -c '^both ')" = 2 ]
}
