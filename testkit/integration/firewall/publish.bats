# Published ports in the forms of `docker run -p`, and on hosts that differ. Host 1 is 10.77.0.2.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/firewall

setup() {
    export HOSTS
    add_hosts
}

teardown() {
    down
}

@test "the host chooses ports, shows them and keeps them" {
    start_agent 1
    create 1 app
    on 1 python3 -m http.server 9000 >/dev/null 2>&1 3>&- &
    eventually on 1 bash -c ': </dev/tcp/127.0.0.1/9000'
    flags=(-p 80 -p 127.0.0.1::80 -p 8080:80/TCP -p 8000-8002:79-81)
    run -0 --separate-stderr container 1 app web "${flags[@]}"
    # shellcheck disable=SC2154 # `run` sets it.
    shown=$stderr
    any=$(sed -n '1s|^80/tcp -> 0.0.0.0:||p' <<<"$shown")
    own=$(sed -n '2s|^80/tcp -> 127.0.0.1:||p' <<<"$shown")
    serve web
    eventually receives web "10.77.0.2/$any" on 2
    receives web "127.0.0.1/$own" on 1
    fails_with refused on 2 bash -c ": </dev/tcp/10.77.0.2/$own"
    receives web 10.77.0.2/8080 on 2
    receives web 10.77.0.2/8001 on 2
    restart_agent 1 KILL
    eventually container 1 app web "${flags[@]}"
    run -0 --separate-stderr container 1 app web "${flags[@]}"
    [ "$stderr" = "$shown" ]

    run -0 container 1 app other -p 9000-9005:80
    [[ $output == *'80/tcp -> 0.0.0.0:9001'* ]]
    container 1 app many -p 20000-21023:20000-21023/udp
    fails_with 'at most 1024' container 1 app more -p 30000-31023 -p 80
    fails_with 'does not have the address 192.0.2.1' container 1 app more -p 192.0.2.1:80:80
    eventually on 1 networkdb status
}

@test "IPv6 addresses of the host lead to a container with IPv4 only" {
    add_lan 1
    start_agent 1
    create 1 app
    container 1 app web -p '[::1]:8080:80' -p '[::]:8081:80' -p '[fd00:70::1]:5000:5000/udp'
    serve web
    eventually receives web ::1/8080 on 1
    fails_with refused inside lan bash -c ': </dev/tcp/fd00:70::1/8080'
    receives web fd00:70::1/8081 inside lan
    inside web python3 "$PACKETS" answer web 5000 >/dev/null 3>&- &
    inside lan python3 "$PACKETS" ask fd00:70::1 5000 >"$BATS_TEST_TMPDIR/answers" 3>&- &
    eventually grep -x web "$BATS_TEST_TMPDIR/answers"
    on 1 networkdb detach --network app web
    eventually fails_with refused on 1 bash -c ': </dev/tcp/::1/8080'
}

@test "a host with IPv6 only has a way out and published ports" {
    add_lan 1
    on 1 sh -ec 'ip -4 address flush dev eth0; ip -4 address flush dev eth1; networkdb init --advertise-addr fd00:70::1'
    create 1 app
    container 1 app web -p 8080:80
    eventually reaches web fd00:70::2
    inside web python3 -m http.server --bind :: 80 >/dev/null 2>&1 3>&- &
    eventually inside lan curl -fsm 2 'http://[fd00:70::1]:8080/'
    fails_with refused on 1 timeout 5 bash -c ': </dev/tcp/::1/8080'
}

@test "port 80 is published under systemd" {
    load ../lib/system
    prepare_system 1
    boot 1
    in_system 1 sh -ec 'networkdb init; networkdb network create app'
    in_system 1 networkdb run --network app --name web -p 80:8000 -- python3 -m http.server >/dev/null 2>&1 3>&- &
    eventually on 2 curl -fsm 2 http://10.77.0.2/
    in_system 1 networkdb status
    # The agent reads the rules of others without being root.
    in_system 1 iptables-legacy -A INPUT -p udp --dport 4788 -j DROP
    eventually has_finding 'firewall-closes-port: 4788/udp' in_system 1
    remove_systems 1
}
