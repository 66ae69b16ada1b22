# Each way to take NetworkDB off a host with systemd and Docker, and changes of its settings. Host 2 stays in the cluster.

# bats file_tags=release

load ../lib/helpers
load ../lib/engine
load ../lib/system

setup_file() {
    export HOSTS PROGRAMS=$BATS_FILE_TMPDIR/programs DIST=$BATS_FILE_TMPDIR/dist
    mkdir "$PROGRAMS"
    for program in networkdb ssd diagnosticClient; do
        strip -o "$PROGRAMS/$program" "$(command -v "$program")"
    done
    CARGO_TARGET_DIR=$BATS_FILE_TMPDIR DPKG_DEB_COMPRESSOR_TYPE=none xtask dist --binaries "$PROGRAMS" --version 1+test
}

setup() {
    testkit hosts up "$HOSTS" --hosts 2 >/dev/null
    prepare_system 1
    system_files 1 systemctl --root=. --quiet enable docker
    boot 1
    image | root docker import - box
    init_cluster on 2
    on 2 networkdb network create app
}

teardown() {
    remove_systems 1
    rm -f "$BATS_FILE_TMPDIR"/system1.{pid,system}
    testkit hosts down "$HOSTS"
}

# Runs a command that finds only the programs which are installed on host 1: root COMMAND...
root() {
    in_system 1 env PATH=/usr/local/bin:/usr/sbin:/usr/bin "$@" 3>&-
}

install_copy() {
    root install /dev/stdin /usr/local/bin/networkdb <"$PROGRAMS/networkdb"
}

install_deb() {
    root sh -c 'cat >/root/new.deb && dpkg --install /root/new.deb' <"$(echo "$DIST"/*.deb)"
}

copy_dist() {
    (cd "$DIST" && tar -c install.sh SHA256SUMS networkdb_*) | root tar -xC /mnt
}

# Joins host 1, and gives it the running container `web` and the stopped one `old`.
join_with_containers() {
    root sh -c "$(on 2 networkdb invite)"
    eventually root docker network inspect app
    root docker run --name old --network app box hostname
    root docker run -d --name web --network app --restart always --stop-signal KILL box sleep 1000
    eventually finds_web
}

finds_web() {
    on 2 networkdb run --network app --name client -- ping -c 1 -W 1 web
}

has_left() {
    on 2 networkdb status --all | grep 'is the only host'
}

# Docker waits 15 s for a missing driver, and logs each attempt.
docker_is_healthy() {
    local start=${EPOCHREALTIME/./} removed
    lacks_network app root
    root docker rm -f web old
    removed=${EPOCHREALTIME/./}
    root systemctl restart docker
    echo "# docker rm: $(((removed - start) / 1000)) ms, restart: $(((${EPOCHREALTIME/./} - removed) / 1000)) ms" >&3
    prints_no 'Unable to (locate|connect to) plugin' root journalctl -u docker
    prints_no . root systemctl --failed --no-legend
    prints_no networkdb root nft list ruleset
    on 2 networkdb network inspect app
}

@test "leave with an exposed network and a stopped agent" {
    install_copy
    join_with_containers
    root networkdb expose app
    root networkdb down
    fails_with 'endpoint web in network app. Stop' root networkdb leave
    run -3 root systemctl is-active networkdb
    root docker stop web
    root networkdb leave
    eventually has_left
    prints_no ndb- root ip link
    docker_is_healthy
}

@test "leave --disconnect with a running container keeps the only copy of an entry" {
    install_copy
    join_with_containers
    on 2 networkdb down
    root networkdb table put notes t k mine
    fails_with 'has a full copy' root networkdb leave --disconnect
    root docker exec web ping -c 1 web
    on 2 networkdb up 3>&-
    eventually root networkdb leave --disconnect
    [ "$(on 2 networkdb table get notes t k)" = mine ]
    root docker exec web hostname
    eventually has_left
    docker_is_healthy
}

@test "leave --force with an agent that does not start" {
    install_copy
    join_with_containers
    root sh -c 'networkdb down; echo damaged >/var/lib/networkdb/state.redb'
    fails_with 'run: networkdb leave --force' root networkdb leave
    run -0 root networkdb leave --force --disconnect
    eventually on 2 sh -c "$(sed -n 's/.*one of them run: //p' <<<"$output")"
    eventually has_left
    root test ! -e /var/lib/networkdb
    docker_is_healthy
}

@test "leave while Docker is stopped names the command that clears it" {
    install_copy
    join_with_containers
    fails_with 'stop the agent first' root networkdb engine clear
    root sh -c 'docker stop web; systemctl stop docker.socket docker'
    run -0 root networkdb leave
    [[ $output == *'run: networkdb engine clear'* ]]
    root sh -ec 'systemctl start docker; networkdb engine clear; journalctl --rotate; sleep 2; journalctl --vacuum-time=1s'
    docker_is_healthy
}

@test "leave without root changes nothing, because the host would return" {
    install_copy
    join_with_containers
    member=(root setpriv --reuid 65534 --regid 65534 --groups networkdb networkdb)
    fails_with 'this needs root' "${member[@]}" leave --force --disconnect
    root docker stop web
    fails_with 'this needs root' "${member[@]}" leave
    fails_with 'would keep the gossip key' root networkdb leave --agent /run/networkdb/networkdb.sock
    root networkdb leave
    root test ! -e /var/lib/networkdb
    eventually has_left
    on 2 networkdb status | grep 'is the only host'
    docker_is_healthy
}

@test "leave in a partition names the command for the other hosts" {
    install_copy
    join_with_containers
    root docker stop web
    testkit hosts fault add "$HOSTS" 'partition=1|2'
    eventually root sh -c 'networkdb node ls | grep -w down'
    prints_no 'is the only host' root sh -c 'networkdb status || true'
    fails_with 'definitions of the cluster: network app' root networkdb leave
    run -0 root networkdb leave --force
    [[ $output == *'no other host has learned of it'* ]]
    testkit hosts fault clear "$HOSTS"
    eventually on 2 sh -c "$(sed -n 's/.*one of them run: //p' <<<"$output")"
    eventually has_left
}

@test "a removed package stays a member, and returns" {
    install_deb
    join_with_containers
    root networkdb expose app
    root docker run -d --name kept --network app --stop-signal KILL box sleep 1000
    root docker create --name stopped --network app box ping -c 1 kept
    root dpkg --remove networkdb
    install_deb
    root networkdb up
    root systemctl is-active networkdb-resolved.socket
    eventually root docker network inspect app
    eventually root docker start --attach stopped
    eventually on 2 networkdb status --all
    root dpkg --remove networkdb
    docker_is_healthy
}

@test "a purge while Docker is stopped names a remedy that works without the program" {
    install_deb
    join_with_containers
    root sh -c 'docker stop web; systemctl stop docker.socket docker'
    run -0 root dpkg --purge networkdb
    [[ $output == *'install this package and purge it again'* && $output != *'engine clear'* ]]
    root systemctl start docker
    install_deb
    root sh -ec 'dpkg --purge networkdb; journalctl --rotate; sleep 2; journalctl --vacuum-time=1s'
    docker_is_healthy
}

@test "the package takes over from a tar file that followed its removal, and keeps a unit of the administrator" {
    copy_dist
    install_deb
    root sh -ec 'dpkg --remove networkdb; sh /mnt/install.sh /mnt tar'
    join_with_containers
    install_deb
    prints_no . root find /etc/systemd/system -type f -name 'networkdb*'
    root sh -ec 'systemctl cat networkdb.service >/root/unit; mv /root/unit /etc/systemd/system/networkdb.service; rm /usr/bin/ssd'
    root sh /mnt/install.sh /mnt
    root ls /usr/bin/ssd /etc/systemd/system/networkdb.service
    eventually finds_web
}

@test "a purged package leaves the cluster" {
    install_deb
    join_with_containers
    root apt-get purge -y networkdb
    prints_no networkdb root docker network ls
    eventually has_left
    prints_no networkdb root ls /var/lib /usr/lib /run /run/docker/plugins
    eventually prints_no '^(networkdb|for-purge|wireguard)' root ps -eo comm=
    docker_is_healthy
}

@test "the package takes over from a copied program" {
    install_copy
    join_with_containers
    root sh -c 'echo "# Mine." >>/etc/systemd/system/networkdb.service'
    on 2 networkdb run --network app --name pings -- ping -w 300 -i 0.05 web >"$BATS_TEST_TMPDIR/pings" 3>&- &
    eventually grep 'bytes from' "$BATS_TEST_TMPDIR/pings"
    install_deb
    pings_outlast_upgrade "$BATS_TEST_TMPDIR/pings" 20
    [ "$(root readlink "/proc/$(root systemctl show -P MainPID networkdb)/exe")" = /usr/bin/networkdb ]
    [ "$(root find /etc/systemd/system -type f -name 'networkdb*')" = /etc/systemd/system/networkdb.service.before-package ]
    power_off 1
    boot 1
    eventually finds_web
    root networkdb leave --force --disconnect
    docker_is_healthy
    root networkdb up
}

@test "the rpm is installed, upgraded and removed" {
    copy_dist
    # On Debian, rpm does not know the installed packages.
    # shellcheck disable=SC2016 # The script expands it.
    printf '#!/bin/sh\nexec rpm -U --force --nodeps "$3"\n' | root install /dev/stdin /usr/bin/dnf
    root rm /etc/debian_version
    root sh /mnt/install.sh /mnt
    join_with_containers
    before=$(root systemctl show -P MainPID networkdb)
    root sh /mnt/install.sh /mnt
    [ "$(root systemctl show -P MainPID networkdb)" != "$before" ]
    eventually root networkdb status
    finds_web
    root rpm -e networkdb
    prints_no networkdb root find /usr/bin /etc/systemd/system
    docker_is_healthy
}

@test "the install script refuses a damaged download, installs the tar file, and then the deb" {
    copy_dist
    on 2 busybox httpd -f -h "$DIST" >/dev/null 2>&1 3>&- &
    eventually root curl -fsS 10.77.0.3/SHA256SUMS
    root sh -c 'truncate -s -1 /mnt/*.deb; sed -i /tar.gz/d /mnt/SHA256SUMS'
    fails_with 'wrong checksum' root sh /mnt/install.sh /mnt
    fails_with 'lists no tar' root sh /mnt/install.sh /mnt tar
    fails_with 'cannot get' root sh /mnt/install.sh http://10.77.0.3/none
    root test ! -e /usr/bin/networkdb
    root sh /mnt/install.sh http://10.77.0.3/ tar
    join_with_containers
    root sh /mnt/install.sh http://10.77.0.3
    prints_no . root find /etc/systemd/system -type f -name 'networkdb*'
    root dpkg --listfiles networkdb | grep /networkdb.1.gz
    finds_web
    root dpkg --purge networkdb
    eventually has_left
    docker_is_healthy
}

@test "the install script uses /usr/local if the rest of /usr is read-only" {
    copy_dist
    root sh -ec 'mount --bind /usr/local /usr/local; mount --rbind /usr /usr; mount -o remount,bind,ro /usr'
    root sh /mnt/install.sh /mnt | grep 'Installed .*tar.gz'
    root test -x /usr/local/bin/networkdb
    join_with_containers
    eventually root networkdb status
}

@test "invalid settings fail the reload and are a finding, but do not fail the package" {
    install_deb
    join_with_containers
    root networkdb config set preset WAN
    root curl -s --unix-socket "$AGENT_SOCKET" localhost/config | grep '"preset": "wan"'
    fails_with 'the agent runs again' root networkdb config set bind-addr 192.0.2.99
    fails_with 'not set' root networkdb config get --stored bind-addr
    fails_with 'would cut off the containers' root networkdb config set data-path-dir /run/other
    fails_with 'the unit networkdb.service sets' root networkdb config set diagnostic-socket /run/other.sock
    fails_with 'nothing has changed: node-id: the state directory belongs to' root networkdb config set node-id other
    root mv /var/lib/networkdb/gossip.key /root
    eventually has_finding settings-invalid root
    root mv /root/gossip.key /var/lib/networkdb
    root sed -i '1a "loglevel": "DEBUG",' /var/lib/networkdb/agent.json
    ALL=1 has_finding settings-invalid on 2
    fails_with 'Job for networkdb.service failed' root systemctl reload networkdb
    root sed -i s/loglevel/log-level/ /var/lib/networkdb/agent.json
    root systemctl reload networkdb
    eventually root sh -c 'curl -s --unix-socket /run/networkdb/networkdb.sock localhost/config | grep "log-level.*debug"'
    eventually root networkdb status
    root networkdb config unset log-level
    eventually root sh -c 'curl -s --unix-socket /run/networkdb/networkdb.sock localhost/config | grep "log-level.*info"'
    root sed -i '1a ,' /var/lib/networkdb/agent.json
    install_deb
}
