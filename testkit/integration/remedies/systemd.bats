# The remedies that differ on a host with systemd.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/system
load ../lib/profiles
load ../lib/journey
load ../lib/remedies

# Boots a host, with an agent and the container `web`.
start() {
    routed_hosts 1
    prepare_system 1
    BOOTED+=(1)
    boot 1
    install_program 1 plain
    in_system 1 sh -ec "networkdb init ${TESTKIT_PLAIN:+--encrypted=false}; networkdb network create app
        systemd-run networkdb run --network app --name web -- sleep infinity"
    eventually finds_web
}

# Succeeds if a new container reaches `web` by its name.
finds_web() {
    in_system 1 networkdb run --network app --name client -- ping -c 1 -W 1 web
}

# Suspends the shim.
hang() {
    in_system 1 systemctl kill --signal STOP networkdb-shim
}

@test "the shim hangs" {
    start
    hang
    await_remedy 'shim-hangs journalctl' in_system 1
    shows 'shim started' in_system 1
    eventually in_system 1 networkdb status
    eventually finds_web
}

@test "the shim hangs, and the agent may not end it" {
    start
    in_system 1 sh -ec 'sed -i /=CAP_KILL/d /etc/systemd/system/networkdb.service
        systemctl daemon-reload
        systemctl restart networkdb'
    eventually finds_web
    hang
    follow 'shim-hangs kill' in_system 1
    eventually in_system 1 networkdb status
    eventually finds_web
}

# bats test_tags=wireguard-process
@test "the WireGuard process does not start" {
    needs_wireguard_process
    plain start
    printf '[Service]\nExecStart=\nExecStart=/bin/sh -c "echo it is forbidden; exit 1"\n' |
        in_system 1 install -D -m 644 /dev/stdin /run/systemd/system/networkdb-wg.service.d/fault.conf
    in_system 1 sh -ec 'systemctl daemon-reload; networkdb network create --encrypted secret'
    await_remedy 'cannot-encrypt journalctl' in_system 1
    shows 'it is forbidden' in_system 1
    in_system 1 sh -ec 'rm -r /run/systemd/system/networkdb-wg.service.d; systemctl daemon-reload'
    patiently in_system 1 networkdb status
    in_system 1 networkdb run --network secret --name client -- true
}
