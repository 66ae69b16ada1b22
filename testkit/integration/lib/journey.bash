# shellcheck shell=bash
# The journey of a user on hosts with systemd and Docker: init, join, network, names, traffic, published ports, reboot and leave.

# Size of the large transfer, and the server of each container.
BYTES=3000000
SERVE="mkdir -p /tmp/www; head -c $BYTES /dev/zero >/tmp/www/large; exec httpd -f -h /tmp/www"

setup() {
    export HOSTS
    BOOTED=()
    PROGRAMS=$BATS_FILE_TMPDIR/programs
    [ -e "$PROGRAMS" ] && return
    mkdir "$PROGRAMS"
    for program in networkdb ssd diagnosticClient; do
        strip -o "$PROGRAMS/$program" "$(command -v "$program")"
    done
}

teardown() {
    local host
    for host in "${BOOTED[@]}"; do
        [ -n "${BATS_TEST_COMPLETED:-}" ] || in_system "$host" sh -c 'networkdb status; journalctl -u networkdb -u run -o cat | grep -v audit | tail' || true
    done
    remove_systems "${BOOTED[@]}"
    rm -f "$BATS_FILE_TMPDIR"/system*.{pid,system}
    remove_containers
    testkit hosts down "$HOSTS"
}

# Runs the journey on a cluster with one host for each profile: journey PROFILE...
journey() {
    local hosts host
    mapfile -t hosts < <(seq $#)
    routed_hosts $#
    on_switch "mkdir -p $BATS_TEST_TMPDIR/outside; echo outside >$BATS_TEST_TMPDIR/outside/index.html"
    on_switch "exec busybox httpd -f -h $BATS_TEST_TMPDIR/outside" >/dev/null 2>&1 3>&- &
    for host in "${hosts[@]}"; do
        prepare_system "$host"
        system_files "$host" systemctl --root=. --quiet enable docker
        "profile_${!host}" "$host"
        BOOTED+=("$host")
        boot "$host"
        install_program "$host" "${!host}"
        join_cluster "$host"
    done
    in_system 1 networkdb network create app
    for host in "${hosts[@]}"; do
        start_servers "$host"
    done
    check_traffic "${hosts[@]}"
    for host in "${hosts[@]}"; do
        reboot "$host"
    done
    check_traffic "${hosts[@]}"
    ((${#IS_INNER[@]} == 0)) || check_commands "$#"
    for host in "${hosts[@]}"; do
        # Once the first host has left, the others may not reach each other, and so may have the only copy of the network.
        in_system "$host" sh -ec "systemctl disable --now --quiet run; docker rm -f docker$host; networkdb leave $( ((host == 1 && $# > 1)) || echo --force)"
        prints_no networkdb in_system "$host" sh -c 'nft list ruleset; docker network ls; ls /var/lib'
    done
}

# Installs the package or the program alone: install_program HOST PROFILE
install_program() {
    local package
    if [ "$2" = package ]; then
        package=$(package_of "$PROGRAMS" "0.$$.$1")
        in_system "$1" sh -c 'cat >/root/new.deb && dpkg --install /root/new.deb' <"$package"
        rm "$package"
    else
        in_system "$1" install /dev/stdin /usr/local/bin/networkdb <"$PROGRAMS/networkdb"
    fi
}

# Runs `init` or `join` on a host. Behind a firewall, also runs the commands that it prints: join_cluster HOST
join_cluster() {
    local command="networkdb init ${TESTKIT_PLAIN:+--encrypted=false} ${FIRST_FLAG[$1]:-}" expected="Its address is ${ADDRESS[$1]}" printed
    (($1 == 1)) || command=$(in_system 1 networkdb invite)
    printed=$(in_system "$1" sh -c "$command ${FLAG[$1]:-}") || has_firewall "$1"
    [ -z "${IS_INNER[$1]:-}" ] || expected='They reach it through WireGuard,'
    [[ $printed == *"$expected"[\ .]* ]] || { echo "$printed"; false; }
    eventually mended "$1"
}

has_firewall() {
    in_system "$1" systemctl is-active --quiet ufw firewalld
}

# Succeeds if the status of a host is good. Only a firewall may need commands for that: mended HOST
mended() {
    ! has_firewall "$1" || run_remedies in_system "$1"
    in_system "$1" networkdb status
}

# Starts a container of Docker and one of `networkdb run`, which return after a reboot: start_servers HOST
start_servers() {
    local dir=$BATS_TEST_TMPDIR/image
    [ -e "$dir" ] || { mkdir -p "$dir/bin" "$dir/tmp" && cp "$(command -v busybox)" "$dir/bin" && chroot "$dir" /bin/busybox --install -s /bin; }
    tar -C "$dir" -c . | in_system "$1" docker import - box
    eventually in_system "$1" docker network inspect app
    in_system "$1" docker run -d --name "docker$1" --network app --publish 8080:80 --restart always --stop-signal KILL box sh -c "$SERVE"
    in_system "$1" tee /etc/systemd/system/run.service >/dev/null <<END
[Unit]
After=networkdb.service
[Service]
ExecStart=networkdb run --network app --name run$1 --publish 80:80 -- busybox sh -c '$SERVE'
Restart=always
RestartSec=1
[Install]
WantedBy=multi-user.target
END
    in_system "$1" systemctl enable --now --quiet run
}

# Succeeds if a command prints the large file: fetches COMMAND...
fetches() {
    [ "$("$@" | wc -c)" = $BYTES ]
}

# Succeeds if the status of a host is good, and a command then prints the large file: serves HOST COMMAND...
serves() {
    mended "$1" && fetches "${@:2}"
}

# Checks names, large transfers, published ports and the way out: check_traffic HOST...
check_traffic() {
    local host next place server client
    for host; do
        next=$((host % $# + 1)) place=${ADDRESS[$host]} server=$OUTSIDE client=(on_switch)
        [ -z "${ROUTER[$host]:-}" ] || client=(on_router "${ROUTER[$host]}")
        [[ $place != *:* ]] || place=[$place] server=[$OUTSIDE_V6]
        # The router does not translate its own packets.
        [[ $place != 10.99.* ]] || place=10.8$host.0.2
        eventually serves "$host" "${client[@]}" "curl -sS -m 5 http://$place:80/large"
        eventually serves "$host" "${client[@]}" "curl -sS -m 5 http://$place:8080/large"
        eventually serves "$next" in_system "$host" docker exec "docker$host" timeout 5 wget -qO- "http://run$next/large"
        in_system "$host" networkdb run --network app --name "client$host" -- sh -ec "
            [ \$(curl -sS -m 20 http://docker$next/large | wc -c) = $BYTES ]
            [ \$(curl -sS -m 20 http://$server/) = outside ]"
        # Docker's gateway has no IPv6, as its bridge has none.
        [[ $place == *:* ]] || [ "$(in_system "$host" docker exec "docker$host" timeout 20 wget -qO- "http://$server/")" = outside ]
    done
    for host; do
        eventually in_system "$host" networkdb status
    done
}

# Checks a service, the commands that ask other hosts, and a rotation of the key, all on the last host: check_commands HOST
check_commands() {
    local other=$(($1 - 1))
    in_system "$1" networkdb service create --network app web
    in_system $other docker run -d --rm --name replica --network app --label networkdb.service=web --stop-signal KILL box sh -c "$SERVE"
    eventually serves "$1" in_system "$1" docker exec "docker$1" timeout 5 wget -qO- http://web/large
    in_system "$1" networkdb ps | grep replica
    in_system "$1" networkdb key rotate
    in_system "$1" networkdb check "docker$1" "docker$other:80" | grep -Eo 'encrypted, .*' | sed "s/^/# host $1 to host $other: /" >&3
    in_system $other docker stop replica
    in_system "$1" networkdb service rm --network app web
}
