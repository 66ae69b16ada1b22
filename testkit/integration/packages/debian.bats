# The Debian package, on a host where systemd starts the services.
# shellcheck disable=SC2016 # Inner shells expand the commands.

# bats file_tags=nightly, also:newer-dockers

load ../lib/helpers
load ../lib/engine
load ../lib/system

setup_file() {
    export HOSTS
    testkit hosts up "$HOSTS" --hosts 2 >/dev/null
    prepare_system 1
    local dir=$BATS_FILE_TMPDIR/programs
    mkdir "$dir"
    for program in networkdb ssd diagnosticClient; do
        strip -o "$dir/$program" "$(command -v "$program")"
    done
    # A small package takes longer.
    for version in 1 2; do
        package=$(umask 077 && package_of "$dir" $version)
        mv "$package" "$BATS_FILE_TMPDIR/$version.deb"
    done
    boot 1
    in_system 1 systemctl enable --now docker
}

teardown_file() {
    remove_systems 1
    testkit hosts down "$HOSTS"
}

# Installs the package: install_version VERSION
install_version() {
    in_system 1 sh -c 'cat >/root/new.deb && dpkg --install /root/new.deb' <"$BATS_FILE_TMPDIR/$1.deb"
}

# Succeeds if a container of the other host reaches a name: finds NAME
finds() {
    on 2 networkdb run --network app --name client -- ping -c 1 -W 1 "$1"
}

# Prints the process of the shim.
shim() {
    in_system 1 systemctl show -P MainPID networkdb-shim
}

@test "the package is installed and upgraded, and containers keep their connections" {
    [[ $(dpkg-deb --field "$BATS_FILE_TMPDIR/1.deb" Depends) == "libc6 (>= 2."*nftables* ]]
    install_version 1
    init_cluster in_system 1
    command=$(in_system 1 networkdb invite)
    on 2 sh -c "$command"
    in_system 1 networkdb network create app
    eventually in_system 1 docker network inspect app
    image | in_system 1 docker import - box
    in_system 1 docker run -d --name web --network app --restart always --stop-signal KILL box sleep 1000
    eventually finds web
    on 2 networkdb run --network app --name pings -- ping -w 120 -i 0.01 web >"$BATS_TEST_TMPDIR/pings" 3>&- &
    eventually grep 'bytes from' "$BATS_TEST_TMPDIR/pings"
    install_version 2
    eventually in_system 1 networkdb key rotate
    pings_outlast_upgrade "$BATS_TEST_TMPDIR/pings" 100
    [ "$(in_system 1 sh -c 'readlink /proc/$(systemctl show -P MainPID networkdb-shim)/exe')" = /usr/bin/networkdb ]
    [ "$(in_system 1 ps -o user:20= -C networkdb | sort -u)" = networkdb ]
    is_locked_out "$(shim)" in_system 1
    has_kernel_wireguard && return
    tunnel=$(in_system 1 systemctl show -P MainPID networkdb-wg)
    [ "$(in_system 1 readlink "/proc/$tunnel/exe")" = /usr/bin/networkdb ]
    is_locked_out "$tunnel" in_system 1
}

@test "the socket for Docker refuses a large request" {
    answer=$(head -c 2M /dev/zero | in_system 1 curl -s -w ' %{http_code}' --data-binary @- \
        --unix-socket /run/docker/plugins/networkdb.sock localhost/NetworkDriver.CreateNetwork)
    [[ $answer == *'larger than 1048576 bytes'*' 413' ]]
}

@test "the agent replaces a shim that hangs" {
    hung=$(shim)
    in_system 1 kill -STOP "$hung"
    eventually in_system 1 test ! -e "/proc/$hung"
    eventually finds web
}

@test "systemd waits for an agent that loads" {
    in_system 1 sh -ec 'cd /var/lib/networkdb
        mkdir /run/systemd/system/networkdb.service.d
        printf "[Service]\nTimeoutStartSec=2\n" >/run/systemd/system/networkdb.service.d/short.conf
        systemctl daemon-reload
        systemctl stop networkdb
        mv gossip.key kept
        mkfifo -m 600 gossip.key
        { sleep 3; cat kept >gossip.key; mv kept gossip.key; } >/dev/null 2>&1 &
        systemctl start networkdb' 3>&-
}

@test "nothing is left of a removed package" {
    in_system 1 docker rm -f web
    in_system 1 dpkg --remove networkdb
    lacks_network app in_system 1
    run -1 in_system 1 pgrep 'networkdb|wireguard'
    in_system 1 dpkg --purge networkdb
    # shellcheck disable=SC2016 # The shell of the host expands it.
    in_system 1 sh -c 'for path in /var/lib/networkdb /run/networkdb /run/docker/plugins/networkdb.sock \
        /etc/systemd/system/*.wants/networkdb*; do ! ls -d "$path" 2>/dev/null || exit 1; done'
    [ "$(in_system 1 systemctl is-system-running)" = running ]
}

@test "without a package, the program installs and removes its own units" {
    on 2 networkdb down
    # As `cargo install` leaves it with the umask 077.
    in_system 1 sh -c 'umask 077; cat >/root/networkdb && chmod 700 /root/networkdb' <"$BATS_FILE_TMPDIR/programs/networkdb"
    in_system 1 /root/networkdb init
    [ "$(in_system 1 stat -c %a /usr/local/bin/networkdb)" = 755 ]
    in_system 1 systemctl is-active networkdb networkdb-shim.socket networkdb-docker.socket
    is_locked_out "$(shim)" in_system 1

    # The unit of an earlier version, as after an upgrade that has replaced only the program.
    in_system 1 sh -ec 'sed -i "/^DynamicUser/d; s/^User=.*/User=networkdb/" /etc/systemd/system/networkdb-shim.service
        systemctl daemon-reload
        systemctl restart networkdb-shim'
    eventually has_finding shim-shares-user in_system 1
    run ! is_locked_out "$(shim)" in_system 1
    run -1 in_system 1 networkdb status
    in_system 1 sh -c "${output##*run: }"
    is_locked_out "$(shim)" in_system 1
    eventually in_system 1 networkdb status

    in_system 1 networkdb leave
    fails_with 'No files found' in_system 1 systemctl cat networkdb
    run -1 in_system 1 pgrep networkdb
    fails_with 'no such user' in_system 1 id networkdb
    fails_with 'no such user' in_system 1 id networkdb-shim
}
