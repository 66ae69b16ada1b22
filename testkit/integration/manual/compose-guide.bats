# The commands and files of docs/guides/compose.md, with the real nginx and PostgreSQL. The tests build on each other.
# shellcheck disable=SC2034 # pages.bash reads COMMAND.

# bats file_tags=nightly, also:newer-dockers

load ../lib/helpers
load ../lib/engine
load ../lib/system
load ../lib/remedies
load ../lib/profiles
load pages
load ../lib/guides

PAGE=$GUIDES/compose.md

setup_file() {
    export HOSTS
    guide_cluster 2
    for host in 1 2; do
        import_postgres in_system $host
        import_nginx $host
        in_system $host systemctl enable --quiet --now ssh
    done
    for host in 1 2; do
        key=$(as_reader $host 'mkdir -p .ssh; cd .ssh; ssh-keyscan host1 host2 >known_hosts; ssh-keygen -q -N "" -f id_ed25519; cat id_ed25519.pub')
        as_reader $((3 - host)) "mkdir -p .ssh; echo '$key' >.ssh/authorized_keys"
    done
    # Only host 1 can build the image. Its pip finds that the library is installed.
    modules=/usr/lib/python3/dist-packages
    # shellcheck disable=SC2046 # The paths have no spaces.
    files_of in_system 1 /bin/sh /usr/bin/{python3,pip} /etc/ssl/certs/ca-certificates.crt $(in_system 1 sh -c "ls -d /usr/lib/python3.* \
        $modules/pip* $modules/pg8000* $modules/scramp* $modules/asn1crypto* $modules/*dateutil*") |
        in_system 1 docker import --change 'ENV PATH=/usr/bin PIP_NO_INDEX=1 PIP_BREAK_SYSTEM_PACKAGES=1' - python:3-alpine
    copy_files in_system 1 /home/reader/shop "$GUIDES"/compose/*
    in_system 1 chown -R reader /home/reader/shop
}

setup() { :; }

teardown() {
    touch "$BATS_TEST_TMPDIR/stop"
    [ -n "${BATS_TEST_COMPLETED:-}" ] || for host in 1 2; do
        typed $host 'sudo networkdb status; docker ps --all; docker compose logs --tail 8' || true
    done
}

teardown_file() {
    remove_systems 1 2
    testkit hosts down "$HOSTS"
}

# Imports an nginx that reads conf.d, as the official image does: import_nginx HOST
import_nginx() {
    in_system "$1" tee /opt/nginx.conf >/dev/null <<<'daemon off; user nobody nogroup; pid /nginx.pid; events {}
        http { access_log off; include /etc/nginx/conf.d/*.conf; }'
    files_of in_system "$1" /usr/sbin/nginx /opt/nginx.conf /var/lib/nginx |
        in_system "$1" docker import --change 'CMD ["/usr/sbin/nginx", "-e", "stderr", "-c", "/opt/nginx.conf"]' - nginx
}

# Runs a line in the folder of the application: typed HOST LINE
typed() {
    as_reader "$1" "cd shop && $2"
}

in_folder() {
    COMMAND="cd shop && $COMMAND"
}

# Applies the diffs of the page. Each must fit exactly one place in the files.
change_files() {
    # shellcheck disable=SC2016 # The backquotes are those of the page.
    in_system 1 python3 -c 'import pathlib, re, sys
files = [pathlib.Path("/home/reader/shop", name) for name in ("compose.yaml", "nginx.conf")]
for block in re.findall(r"```diff\n(.*?)```", sys.stdin.read(), re.S):
    old, new = ("\n" + "".join(line[1:] for line in block.splitlines(True) if line[0] != other) for other in "+-")
    [file] = [file for file in files if file.read_text().count(old) == 1]
    file.write_text(file.read_text().replace(old, new))' <"$PAGE"
}

# Succeeds if the nginx of a host reaches a web server. The server has no HEAD, so that is no visit: is_ready HOST
is_ready() {
    on "$1" curl -sSI -m 5 "192.0.2.1$1:8080" | grep '^HTTP/1.1 501'
}

# Requests the page of a host, from that host: visit HOST
visit() {
    on "$1" curl -sS --fail-with-body -m 20 "192.0.2.1$1:8080"
}

# Requires that the next visits at some hosts continue a count, so that there is one database with all data: counts_on ANSWER HOST...
counts_on() {
    local host count=${1##* }
    for host in "${@:2}"; do eventually is_ready "$host"; done
    for host in "${@:2}" "${@:2}" "${@:2}"; do
        count=$((count + 1))
        diff <(echo "${1% *} $count") <(visit "$host")
    done
}

@test "a running application gets the network of the cluster, and keeps its data" {
    follow_section "$PAGE" 'Take a Compose application to two hosts' in_folder
    typed 1 'docker network ls --filter driver=bridge' | grep shop_default
    echo "# $(typed 1 'docker compose version')" >&3
    eventually is_ready 1
    for _ in {1..38}; do visit 1; done
    change_files
    follow_section "$PAGE" 'Restart the application' in_folder
    typed 1 'docker network ls --filter driver=networkdb' | grep shop_default
    counts_on 'version 1, visit 38' 1
}

in_second_host() {
    case $1 in
    echo*)
        # The mistake that the page warns of, and its remedy.
        fails_with '"shop/db" has a container on host1' typed 2 'docker compose up -d --wait'
        typed 2 'docker compose rm --stop --force db'
        typed 2 'docker compose down'
        ;;
    curl*) eventually is_ready 2 ;;
    esac
    in_folder
}

@test "a second host serves the same data, and starts no second database" {
    follow_section "$PAGE" 'Add the second host' in_second_host
    typed 2 'docker compose run --rm web python3 --version'
    prints_no db typed 2 'docker compose ps --all --services'
    eventually prints_no Compose as_reader 2 'sudo networkdb status --all'
    # The nginx of host 1 has started before the second web server, but uses it too.
    eventually as_reader 1 "sudo networkdb service ls | grep '^web .* 2/2'"
    counts_on 'version 1, visit 43' 1 1
    typed 1 "docker compose exec -T db psql -U postgres -Atc 'select count(distinct server) from (select * from visits offset 43) last'" | grep -x 2
}

@test "a new version loses no request" {
    typed 1 "sed -i 's/^VERSION = 1/VERSION = 2/' app.py"
    log=$BATS_TEST_TMPDIR/log
    until [ -e "$BATS_TEST_TMPDIR/stop" ]; do
        for host in 1 2; do visit $host || true; done
    done >"$log" 2>&1 3>&- &
    requests=$!
    grows "$log"
    follow_section "$PAGE" 'Deploy a new version' in_folder
    grows "$log"
    touch "$BATS_TEST_TMPDIR/stop"
    wait $requests
    prints_no . sed '/^version [12], visit/d' "$log"
    echo "# $(wc -l <"$log") requests during the deployment" >&3
    counts_on "version 2, visit $(awk 'END { print $NF }' "$log")" 1 2
}

@test "down and up on one host keep the network and the data, with a pause and without" {
    last=$(visit 1)
    typed 1 'docker compose down 2>&1' | grep 'Network shop_default *Removed'
    eventually fails_with 'no database' visit 2
    throughout 5 typed 1 'networkdb network inspect shop_default'
    typed 1 'docker compose up -d --wait'
    counts_on "$last" 1 2
    last=$(visit 1)
    typed 1 'docker compose down && docker compose up -d --wait'
    counts_on "$last" 1 2
}

@test "the application returns after a reboot of both hosts" {
    last=$(visit 1)
    for host in 1 2; do reboot $host; done
    for host in 1 2; do eventually is_ready $host; done
    eventually typed 1 'docker compose exec -T db pg_isready'
    counts_on "$last" 1 2
}

@test "the database moves with all its data" {
    last=$(visit 1)
    follow_section "$PAGE" 'Move the database' in_folder
    prints_no db typed 1 'docker compose ps --all --services'
    counts_on "$last" 1 2
}

@test "the backup replaces a dead host, whose database does not return" {
    # The database is on host 2 now, so the hosts exchange their roles.
    page=$BATS_TEST_TMPDIR/page.md
    sed 's/host1/hostX/g; s/host2/host1/g; s/hostX/host2/g' "$PAGE" >"$page"
    last=$(visit 1)
    follow_section "$page" 'Back up the database' in_folder
    visit 1
    ip -n "tk-$HOSTS-sw" link set p2 down
    eventually fails_with 'no database' visit 1
    eventually fails_with 'is down' as_reader 1 'sudo networkdb status'
    follow_section "$page" "If the database's host dies" in_folder
    { echo '# Restore' && sed -n '/^Restore the backup/,/^## /p' "$page" | grep -v '^host2'; } >"$page.restore"
    follow_section "$page.restore" Restore in_folder
    counts_on "$last" 1
    last=$(visit 1)
    ip -n "tk-$HOSTS-sw" link set p2 up
    throughout 10 as_reader 1 'sudo networkdb status'
    counts_on "$last" 1 1 1
}
