# The kernel's WireGuard, in a virtual machine, because test machines may lack it.

# bats file_tags=nightly, alone

load ../lib/helpers

@test "the kernel encrypts to itself and to our process, with the capabilities of the unit" {
    strip -o "$BATS_TEST_TMPDIR/networkdb" "$(command -v networkdb)"
    capabilities=$(sed -n 's/^AmbientCapabilities=//p' "$BATS_TEST_DIRNAME/../../../packaging/systemd/networkdb.service" |
        xargs printf '+%s,' | sed 's/CAP_//g; s/,$//' | tr '[:upper:]' '[:lower:]')
    testkit vm --tools --ram 1024 --time 1200 --env "CAPABILITIES=$capabilities" --file "$BATS_TEST_TMPDIR/networkdb:/usr/bin/networkdb" \
        --file "$(command -v wg)" --file "$(command -v setpriv):/setpriv" \
        --file "$BATS_TEST_DIRNAME/wireguard-machine.sh:/test.sh" -- "$(command -v dash)" /test.sh | tee "$BATS_TEST_TMPDIR/output"
    grep -x 'all passed' "$BATS_TEST_TMPDIR/output"
}
