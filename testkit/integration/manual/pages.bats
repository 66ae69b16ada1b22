# The commands of the README and the task pages, typed by an ordinary user on hosts with systemd, in a cluster of `init`.
#
# Each page gets new hosts. The functions `in_PAGE` bring about the situations that a page describes in words.
# shellcheck disable=SC2034 # pages.bash reads COMMAND, NAME_SERVER and ROOT.

# bats file_tags=release

load ../lib/helpers
load ../lib/engine
load ../lib/system
load ../lib/remedies
load ../lib/profiles
load ../lib/homes
load pages
load ../lib/guides

# The image nginx of the pages.
NGINX='CMD ["/bin/sh", "-c", "mkdir -p /www; echo Welcome >/www/index.html; exec httpd -f -p 0.0.0.0:80 -h /www"]'

setup() {
    export HOSTS
    BOOTED=()
}

teardown() {
    [ -n "${BATS_TEST_COMPLETED:-}" ] || for host in "${BOOTED[@]}"; do
        in_system "$host" sh -c 'networkdb status; docker ps --all' || true
    done
    remove_systems "${BOOTED[@]}"
    testkit hosts down "$HOSTS"
    rm -f "$BATS_FILE_TMPDIR"/system?.{pid,system}
    for home in 2 3; do ip netns delete "$HOSTS-router$home" 2>/dev/null || true; done
}

# Boots hosts with Docker and the images of the pages: bare_hosts COUNT
bare_hosts() {
    local host
    testkit hosts up "$HOSTS" --hosts "$1" >/dev/null
    for host in $(seq "$1"); do
        use_page_address "$host"
        start_host "$host"
        image | in_system "$host" docker import --change "$NGINX" - nginx >/dev/null
    done
}

# Gives the hosts the files of a Debian with Compose 2, Podman and systemd-resolved.
use_debian() {
    ROOT=$("$DOCS/../.ci/guides")
}

# Boots hosts that also have our program: hosts COUNT
hosts() {
    local host
    bare_hosts "$1"
    for host in "${BOOTED[@]}"; do install_program "$host"; done
}

form_as_reader() {
    local host
    as_reader 1 'networkdb init'
    for host in "${BOOTED[@]:1}"; do as_reader "$host" "$(as_reader 1 'sudo networkdb invite')"; done
}

# Boots hosts, and gives their cluster the network app: cluster_with_app COUNT
cluster_with_app() {
    local host
    hosts "$1"
    form_as_reader
    as_reader 1 'sudo networkdb network create app'
    for host in "${BOOTED[@]}"; do eventually as_reader "$host" 'docker network inspect app'; done
}

# Puts the folder dist into the reader's directory: copy_packages HOST
copy_packages() {
    local programs=$BATS_FILE_TMPDIR/programs program
    if [ ! -e "$programs" ]; then
        mkdir "$programs"
        for program in networkdb ssd diagnosticClient; do strip -o "$programs/$program" "$(command -v $program)"; done
        package_of "$programs" "0.$$" >"$programs.deb"
    fi
    tar -C "$(dirname "$(<"$programs.deb")")" -c install.sh SHA256SUMS "$(basename "$(<"$programs.deb")")" |
        in_system "$1" sh -ec 'mkdir /home/reader/dist; tar -xC /home/reader/dist'
}

# Waits for what a reader's typing leaves time for: a new network reaches the engines.
in_any_page() {
    [[ $1 =~ ^(docker|sudo\ podman)\ run.*--network\ ([a-z]+) ]] || return 0
    local host engine=${BASH_REMATCH[1]} network=${BASH_REMATCH[2]}
    for host in "${BOOTED[@]}"; do eventually as_reader "$host" "$engine network inspect $network"; done
}

@test "each task page has a test" {
    for page in "$DOCS"/*.md; do
        ! grep -q '^```console' "$page" || grep -F "follow \"\$DOCS/${page##*/}\"" "$BATS_TEST_DIRNAME"/{pages,tutorial,database}.bats
    done
}

in_readme() {
    in_any_page "$1"
    # The README leaves out all output but that of the reads.
    [[ $1 == *wget* || $1 == *'table get'* || $1 == 'networkdb join'* ]] || COMMAND="{ $1
        } >printed"
    [[ $1 != 'networkdb join'* ]] || COMMAND="{ $(as_reader 1 'tail -n 1 printed'); } >printed"
}

@test "README" {
    hosts 2
    follow "$DOCS/../README.md" in_readme
}

in_install() {
    [[ $1 != *purge* ]] || as_reader 1 'networkdb init && sudo networkdb network create app'
}

@test "install" {
    bare_hosts 1
    copy_packages 1
    follow "$DOCS/install.md" in_install
    prints_no networkdb in_system 1 sh -c 'nft list ruleset; docker network ls; ls /usr/bin'
    # The host had the only copy of the network.
    in_system 1 test -s /var/lib/networkdb/state.redb
}

@test "upgrading" {
    hosts 3
    form_as_reader
    copy_packages 1
    follow "$DOCS/upgrading.md"
}

in_hosts() {
    [[ $1 == *'node rm'* ]] || return 0
    ip -n "tk-$HOSTS-sw" link set p3 down
    patiently as_reader 1 'sudo networkdb status | grep "its host does not answer"'
}

@test "hosts" {
    hosts 3
    follow "$DOCS/hosts.md" in_hosts
}

in_firewall() {
    [[ $1 == *status ]] || return 0
    in_system 1 sh -ec 'echo "table inet filter { chain input { type filter hook input priority 0; policy drop;
        iif lo accept; ct state established,related accept; th dport 7947 accept; }; }" >/etc/nftables.conf
        systemctl enable --quiet --now nftables'
}

@test "firewall" {
    cluster_with_app 2
    follow "$DOCS/firewall.md" in_firewall
}

in_nat() {
    [[ $1 != *'node ls' ]] || as_reader 3 "$(as_reader 1 'sudo networkdb invite')"
}

@test "nat" {
    NAME_SERVER=10.77.0.1
    routed_hosts 3
    names=('' server home1 office)
    for host in 1 2 3; do
        ((host == 1)) || profile_random-ports $host
        start_host $host
        install_program $host
        in_system $host sh -ec "hostname ${names[host]}; echo 10.77.0.2 server.example.com >>/etc/hosts; echo 127.0.1.1 ${names[host]} >>/etc/hosts"
    done
    follow "$DOCS/nat.md" in_nat
}

# Prints a file for WireGuard from the guide, with the keys of the hosts: hub_file NUMBER [SED-SCRIPT]
hub_file() {
    local name key script=${2:-}
    for name in SERVER HOME1 OFFICE; do
        key=$BATS_TEST_TMPDIR/$name.key
        [ -e "$key" ] || (umask 077 && wg genkey >"$key")
        script+=";s,$name-PRIVATE-KEY,$(<"$key"),;s,$name-PUBLIC-KEY,$(wg pubkey <"$key"),"
    done
    awk -v wanted="$1" '/^```/ { is_wanted = /ini$/ && ++count == wanted; next } is_wanted' "$GUIDES/untrusted-server.md" | sed "$script"
}

@test "the guide for a server that is not trusted" {
    NAME_SERVER=10.77.0.1
    routed_hosts 4
    for host in 2 3; do profile_random-ports $host; done
    for host in 1 2 3 4; do
        start_host $host
        in_system $host sh -c 'echo 10.77.0.2 server.example.com >>/etc/hosts'
    done
    for host in 2 3; do install_program $host; done
    in_system 1 systemctl stop docker.socket docker
    clear_kernel 1
    image | in_system 3 docker import --change "${NGINX/-f/-vf}" - nginx
    write=(install -D -m 600 /dev/stdin /etc/wireguard/wg0.conf)
    hub_file 1 | in_system 1 "${write[@]}"
    hub_file 2 | in_system 2 "${write[@]}"
    hub_file 2 's/HOME1/OFFICE/; s/10.8.0.2/10.8.0.3/' | in_system 3 "${write[@]}"
    follow "$GUIDES/untrusted-server.md"
    in_system 3 sh -c 'docker ps -q | xargs docker logs 2>&1' | grep '^10.8.0.1:'
    fails_with 'onnect' on_router 2 'curl -sS -m 3 192.168.1.10:8080'

    # The hub sees the request of a public client, but not that of a container.
    seen=$BATS_TEST_TMPDIR/seen
    in_system 1 python3 -uc 'from socket import *
wire = socket(AF_PACKET, SOCK_DGRAM)
wire.bind(("wg0", 3))
print("listening")
while packet := wire.recv(65536):
    print(inet_ntoa(packet[12:16]), inet_ntoa(packet[16:20]), int.from_bytes(packet[22:24], "big"), packet)' >"$seen" 2>&1 3>&- &
    eventually grep listening "$seen"
    as_reader 2 'docker run --rm --network app busybox wget -qO- web/?private-request' | grep Welcome
    as_reader 4 'curl -s server.example.com/?public-request' | grep Welcome
    eventually grep public-request "$seen"
    grep -q '^10.8.0.2 10.8.0.3 4788 ' "$seen"
    prints_no private-request cat "$seen"
    as_reader 2 'docker run -d --name client --network app busybox sleep 1000'
    eventually as_reader 2 'sudo networkdb check client web:80'

    reboot 2
    patiently as_reader 4 'curl -fm 3 server.example.com'
    patiently as_reader 2 'sudo networkdb status --all'
}

@test "the guide for a database through SSH" {
    use_debian
    bare_hosts 3
    for host in 1 2; do install_program $host; done
    as_reader 1 'networkdb init'
    as_reader 2 "$(as_reader 1 'sudo networkdb invite') && sudo networkdb network create app"
    # shellcheck disable=SC2016 # The container expands it.
    database='cd /dev/shm; echo $POSTGRES_PASSWORD >password; initdb -A scram-sha-256 --pwfile password -D db'
    database+='; echo host all all all scram-sha-256 >>db/pg_hba.conf; exec postgres -D db -h 0.0.0.0 -k /dev/shm'
    files_of in_system 2 /bin/sh /usr/lib/postgresql /usr/share/postgresql /usr/share/zoneinfo/UTC | in_system 2 docker import --change 'USER postgres' \
        --change 'ENV PATH=/usr/lib/postgresql/17/bin' --change "CMD [\"/bin/sh\", \"-c\", \"$database\"]" - postgres:17
    in_system 1 systemctl start ssh
    in_system 3 sh -c 'echo 192.0.2.11 host1 >>/etc/hosts'
    key=$(as_reader 3 'mkdir .ssh; cd .ssh; ssh-keyscan host1 >known_hosts; ssh-keygen -q -N "" -f id_ed25519; cat id_ed25519.pub')
    as_reader 1 "mkdir .ssh; echo '$key' >.ssh/authorized_keys"
    follow "$GUIDES/ssh-tunnel.md"
    for host in 1 2; do fails_with refused as_reader 3 "psql -h 192.0.2.1$host"; done
}

in_networks() {
    in_any_page "$1"
    # The page shows the file.
    [[ $1 != 'cat web.yaml' ]] || sed -n '/^services:/,/ports:/p' "$DOCS/networks.md" | in_system 1 tee /home/reader/web.yaml
}

@test "networks" {
    use_debian
    hosts 3
    in_system 2 sh -ec 'systemctl enable --quiet --now systemd-resolved; ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf'
    form_as_reader
    follow "$DOCS/networks.md" in_networks
}

@test "services" {
    cluster_with_app 3
    follow "$DOCS/services.md"
}

@test "docker" {
    use_debian
    hosts 2
    form_as_reader
    follow "$DOCS/docker.md" in_any_page
}

in_podman() {
    in_any_page "$1"
    # The control groups of this machine may lack the controller for the CPU.
    COMMAND=${COMMAND/ctr run/ctr run --cpu-shares 0}
}

@test "podman" {
    use_debian
    hosts 2
    for host in 1 2; do
        # The control groups of this machine may lack the controller for processes, and root may not raise its limits.
        printf '[containers]\npids_limit = 0\ndefault_ulimits = ["nofile=1024:1024", "nproc=4096:4096"]\ndefault_capabilities = ["NET_RAW", "NET_BIND_SERVICE", "DAC_OVERRIDE"]\n' |
            in_system $host tee /etc/containers/containers.conf
        image | in_system $host podman import --change 'ENV PATH=/bin' - docker.io/library/busybox
        image | in_system $host podman import --change 'ENV PATH=/bin' --change "$NGINX" - docker.io/library/nginx
    done
    in_system 1 sh -ec 'systemctl start containerd; podman save docker.io/library/nginx | ctr image import -'
    form_as_reader
    follow "$DOCS/podman.md" in_podman
}

in_security() {
    [[ $1 == *'config set'* ]] || return 0
    # The last section is about a cluster of `up`.
    local host
    for host in 1 2 3; do as_reader $host 'sudo networkdb leave --force --disconnect'; done
    as_reader 1 'networkdb up && sudo networkdb network create app'
    eventually as_reader 1 'docker network inspect app'
    as_reader 1 'docker run -d --network app nginx'
}

@test "security" {
    cluster_with_app 3
    follow "$DOCS/security.md" in_security
}

in_troubleshooting() {
    case $1 in
    *status*) if [ -n "${has_seen_good:-}" ]; then as_reader 3 'sudo networkdb down'; else has_seen_good=yes; fi ;;
    *' ps') as_reader 3 'sudo networkdb up' ;;
    *:8080) as_reader 1 'sudo networkdb service create --network app --publish 8080:81 shop &&
        docker run -d --name shop1 --network app --label networkdb.service=shop nginx' ;;
    esac
}

@test "troubleshooting" {
    cluster_with_app 3
    as_reader 1 'docker run -d --name web --network app nginx'
    as_reader 2 'docker run -d --name client --network app busybox sleep 1000'
    follow "$DOCS/troubleshooting.md" in_troubleshooting
}

in_tables() {
    # The reader presses Ctrl-C.
    [[ $1 != *' watch '* ]] || COMMAND="timeout 10 $1 || [ \$? = 124 ]"
}

@test "the guides for tables and the fast path" {
    hosts 2
    form_as_reader
    as_reader 1 'head -c 1000 /dev/urandom >logo.png'
    follow "$DOCS/guides/tables.md" in_tables
    [ "$(as_reader 1 'cksum <logo.png')" = "$(as_reader 2 'cksum <copy.png')" ]
    follow "$DOCS/guides/fast-path.md"
}
