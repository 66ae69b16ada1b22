# The commands and files of docs/guides/postgresql.md, with the real PostgreSQL, Patroni and etcd. The tests build on each other.
# shellcheck disable=SC2034 # pages.bash reads COMMAND.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/engine
load ../lib/system
load ../lib/remedies
load ../lib/profiles
load ../lib/podman
load pages
load ../lib/guides

PAGE=$GUIDES/postgresql.md

setup_file() {
    export HOSTS
    guide_cluster 3
    for host in 1 2 3; do
        files_of in_system $host /usr/bin/etcd |
            in_system $host docker import --change 'CMD ["/usr/bin/etcd"]' - "$(sed -n 's/^ *image: //p' "$GUIDES/postgresql/compose.yaml")"
        copy_files in_system $host /home/reader/pg "$GUIDES"/postgresql/*
        in_system $host chown -R reader /home/reader/pg
    done
    import_with_patroni 1
    import_with_patroni 2
}

teardown() {
    [ -n "${BATS_TEST_COMPLETED:-}" ] || for host in 1 2; do
        as_reader $host 'cd pg; sudo networkdb status; sudo networkdb ps; docker compose logs --tail 15 db' || true
    done
}

teardown_file() {
    remove_systems 1 2 3
    testkit hosts down "$HOSTS"
}

# Imports an image postgres:17 that has Patroni already, and whose apt-get does nothing: import_with_patroni HOST
import_with_patroni() {
    in_system "$1" sh -ec 'install -D /bin/true /opt/bin/apt-get; install -d -o postgres /var/lib/postgresql/data /var/run/postgresql'
    # shellcheck disable=SC2046 # The paths have no spaces.
    files_of in_system "$1" /bin/sh /opt/bin /usr/bin/{python3,patroni,patronictl} /usr/{lib,share}/postgresql /usr/share/zoneinfo/UTC \
        /var/{run/postgresql,lib/postgresql/data} $(in_system "$1" sh -c 'ls -d /usr/lib/python3.* /usr/lib/python3/dist-packages/*' |
            grep -vE 'ansible|babel|cloudinit|/pip') |
        in_system "$1" docker import --change 'ENV PATH=/opt/bin:/usr/lib/postgresql/17/bin:/usr/bin TMPDIR=/dev/shm' - postgres:17
}

in_folder() {
    [[ $COMMAND != *switchover* ]] || patiently has_standby
    [[ $COMMAND != *kill* ]] || patiently has_standby
    [[ $COMMAND != *'compose up'* ]] || eventually in_system "$host" docker network inspect data
    COMMAND="cd pg && $COMMAND"
}

has_standby() {
    in_system 1 docker exec db1 patronictl list | grep 'Sync Standby'
}

# Runs a client on host 3, which has no database: client ARGUMENT...
client() {
    in_system 3 networkdb run --network data --name "probe$BASHPID" -- env PGPASSWORD=choose-one PGCONNECT_TIMEOUT=2 PGUSER=postgres "$@" 3>&-
}

# Succeeds if all of some connections to a service lead to one database: leads_to SERVICE CONTAINER
leads_to() {
    local address
    address=$(in_system 3 networkdb ps | awk -v name="$2" '$1 == name { print $4 }')
    prints "$address" client sh -c "for _ in 1 2 3 4 5 6; do psql -h $1 -Atc 'select inet_server_addr()' 2>&1; done | sort -u"
}

# Writes through `primary` and reads through `replica`, until `stop_clients`.
start_clients() {
    # shellcheck disable=SC2016 # The client's shell expands it.
    client sh -c 'rm -f /root/stop; while [ ! -e /root/stop ]; do
        psql -h primary -Atqc "update visits set count = count returning inet_server_addr()" >/dev/null 2>&1; primary=$?
        [ "$(psql -h replica -Atc "select pg_is_in_recovery()" 2>&1)" = t ]; replica=$?
        echo "$(cut -d " " -f 1 /proc/uptime) $primary $replica"; sleep 0.05
    done' >"$BATS_TEST_TMPDIR/answers" &
    grows "$BATS_TEST_TMPDIR/answers"
}

# Ends the clients, and prints the longest time between two successes of each service.
stop_clients() {
    grows "$BATS_TEST_TMPDIR/answers"
    in_system 3 touch /root/stop
    awk '{ for (at = 2; at <= 3; at++) if (!$at) { if (last[at] && $1 - last[at] > gap[at]) gap[at] = $1 - last[at]; last[at] = $1 } }
        END { printf "# no write for %.1f s, no read from a replica for %.1f s\n", gap[2], gap[3] }' "$BATS_TEST_TMPDIR/answers" >&3
}

@test "a primary and its replica are two services" {
    follow_section "$PAGE" 'Create the services' in_folder
    follow_section "$PAGE" 'Start the containers' in_folder
    leads_to primary db1
    leads_to replica db2
    in_system 3 networkdb service inspect primary | grep -E 'db2 on host2, .*, not-ready.*; ready in replica$'
    in_system 3 networkdb check etcd3 replica:5432 | grep db2
    fails_with 'last ready container of service primary' in_system 3 networkdb node drain host1
    patiently in_system 3 networkdb status --all
}

@test "after a switchover, both services lead to the right container" {
    patiently has_standby
    start_clients
    follow_section "$PAGE" 'Switch the roles' in_folder
    leads_to primary db2
    leads_to replica db1
    stop_clients
}

@test "after a failover too" {
    start_clients
    follow_section "$PAGE" 'Try a failover' in_folder
    leads_to primary db1
    leads_to replica db2
    stop_clients
}
