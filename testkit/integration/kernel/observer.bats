# `kernel/run` must fail if the agents use neither IPVS nor the kernel's WireGuard.

# bats file_tags=nightly

load ../lib/helpers

OBSERVE=(python3 "$BATS_TEST_DIRNAME/observe.py")

@test "a command without agents fails, and one that fails keeps its exit code" {
    run -1 "${OBSERVE[@]}" ipvs,wireguard true
    [[ $output == *'no connections through IPVS'*"no packets from the kernel's WireGuard"* ]]
    run -7 "${OBSERVE[@]}" ipvs sh -c 'exit 7'
    [[ $output == *'no connections through IPVS'* && $output != *'no packets'* ]]
}

# bats test_tags=wireguard-process
@test "the WireGuard process and the load balancer of nftables are named, but not those of other tests" {
    needs_wireguard_process
    testkit hosts up "$HOSTS" --hosts 1
    ip netns add "$HOSTS-server"
    # The observer looks every two seconds.
    run -1 "${OBSERVE[@]}" ipvs testkit hosts exec "$HOSTS" 1 -- sh -ec "
        networkdb init
        networkdb config set load-balancer nftables
        networkdb network create app
        networkdb service create --network app web
        networkdb attach --network app --service web --netns /run/netns/$HOSTS-server
        sleep 10" 3>&-
    [[ $output == *'has used the load balancer of nftables'*'has used the WireGuard process'* ]]
    run -1 "${OBSERVE[@]}" ipvs sleep 5
    [[ $output != *'has used'* ]]
}

teardown() {
    [ ! -e "/run/netns/$HOSTS-server" ] || down
}
