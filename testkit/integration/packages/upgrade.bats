# Three Docker hosts are upgraded one by one from the released version, while their containers ping and resolve each other. Hosts 1
# and 2 have systemd, host 3 has none. RELEASED names the directory with the released `networkdb`; the new one is in the PATH.

# bats file_tags=release

load ../lib/helpers
load ../lib/engine
load ../lib/system

setup_file() {
    export HOSTS OLD=${RELEASED:-}/networkdb NEW JOIN
    if [ -z "${RELEASED:-}" ] || [ ! -x "$OLD" ]; then
        echo "RELEASED must name a directory with the released networkdb, but is '${RELEASED:-}'"
        return 1
    fi
    NEW=$(command -v networkdb)
    fails_with differ cmp "$OLD" "$NEW"

    testkit hosts up "$HOSTS" --hosts 4 >/dev/null
    local host
    for host in 1 2; do
        prepare_system "$host"
        boot "$host"
        in_system "$host" systemctl enable --now docker
        image | in_system "$host" docker import - box
    done
    start_engine 3
    at 3 mount -t tmpfs tmpfs /usr/local/bin

    for host in 1 2 3; do
        install_program "$host" "$OLD"
    done
    form_cluster as_root 1 2 3
    JOIN=$(as_root 1 networkdb invite)
    as_root 1 networkdb network create app
    start_containers app old
    for host in 1 2 3; do
        runs "$host" "$OLD"
        start_traffic "$host"
    done
    nothing_is_lost
}

teardown_file() {
    [ -e "/run/netns/tk-$HOSTS-sw" ] || return 0
    remove_systems 1 2
    stop_engines 3
    testkit hosts down "$HOSTS"
}

# Runs a command on a host with Docker. It finds only the programs that are installed there: as_root HOST COMMAND...
as_root() {
    local enter='in_system'
    [ "$1" != 3 ] || enter='at'
    "$enter" "$1" env PATH=/usr/local/bin:/usr/sbin:/usr/bin "${@:2}"
}

# Installs or replaces the program of a host: install_program HOST FILE
install_program() {
    as_root "$1" sh -ec 'cd /usr/local/bin; cat >new; chmod 755 new; mv new networkdb' <"$2"
}

# Prints the process that runs a subcommand on a host, and fails unless there is exactly one: process_of HOST SUBCOMMAND
process_of() {
    local pid words found=()
    for pid in $(ip netns pids "tk-$HOSTS-$1"); do
        mapfile -d '' words 2>/dev/null <"/proc/$pid/cmdline" || continue
        [[ ${words[0]:-} != *networkdb || ${words[1]:-} != "$2" ]] || found+=("$pid")
    done
    echo "${found[@]}"
    [ "${#found[@]}" = 1 ]
}

# Succeeds if the agent and the shim of a host run a program: runs HOST FILE
runs() {
    local subcommand pid
    for subcommand in agent shim; do
        pid=$(process_of "$1" "$subcommand") || return
        cmp "/proc/$pid/exe" "$2" || return
    done
}

# Starts the containers NAME1 to NAME3 on hosts 1 to 3, and waits until they reach each other: start_containers NETWORK NAME
start_containers() {
    local host
    for host in 1 2 3; do
        eventually as_root "$host" docker network inspect "$1"
        # Without a second attempt, a lost query is a failed lookup.
        as_root "$host" docker run -d --name "$2$host" --network "$1" --dns-option attempts:1 \
            --volume /run/traffic:/traffic box sleep 10000
    done
    all_reach "$2" "$2"
}

# Waits until each of the containers FROM1 to FROM3 reaches TO1 to TO3 by name: all_reach FROM TO
all_reach() {
    local host other
    for host in 1 2 3; do
        for other in 1 2 3; do
            eventually as_root "$host" docker exec "$1$host" ping -c 1 -W 1 "$2$other"
        done
    done
}

# Makes the first container of a host ping and resolve the two others, up to 50 times a second each: start_traffic HOST
start_traffic() {
    local other
    for other in 1 2 3; do
        [ "$other" != "$1" ] || continue
        as_root "$1" docker exec -d "old$1" sh -c "ping -i 0.02 old$other >/traffic/pings$other 2>&1"
        as_root "$1" docker exec -d "old$1" sh -c \
            "while sleep 0.02; do ping -4 -c 1 -W 1 old$other | grep -q ^PING && echo found || echo lost; done >/traffic/lookups$other 2>&1"
    done
}

# Succeeds if all traffic still flows, has paused only for new WireGuard processes, and has lost no lookup. Prints their numbers.
nothing_is_lost() {
    local host other files pings=0 lookups=0
    for host in 1 2 3; do
        files=/proc/$(process_of "$host" agent)/root/run/traffic
        for other in 1 2 3; do
            [ "$other" != "$host" ] || continue
            eventually test -s "$files/pings$other" -a -s "$files/lookups$other"
            pings_outlast_upgrade "$files/pings$other" 50
            grows "$files/lookups$other"
            run -1 grep -vx found "$files/lookups$other"
            pings=$((pings + $(grep -c 'bytes from' "$files/pings$other")))
            lookups=$((lookups + $(wc -l <"$files/lookups$other")))
        done
    done
    echo "$pings pings and $lookups lookups so far"
}

# Succeeds if a host has no finding, and sees all members: is_good COUNT COMMAND...
is_good() {
    local status
    status=$("${@:2}" networkdb status)
    echo "$status"
    [[ $status == "good: "*" sees $1 "* ]]
}

# Succeeds if the only WireGuard process of a host has the new program: has_changed_over HOST
has_changed_over() {
    local pid
    pid=$(process_of "$1" wireguard) && cmp "/proc/$pid/exe" "$NEW" && is_locked_out "$pid"
}

# Upgrades a host as the manual says, and checks the cluster: upgrade HOST
upgrade() {
    local shim start took host
    shim=$(process_of "$1" shim)
    install_program "$1" "$NEW"
    start=${EPOCHREALTIME/[.,]/}
    as_root "$1" networkdb down
    as_root "$1" networkdb up
    took=$(((${EPOCHREALTIME/[.,]/} - start) / 1000))
    runs "$1" "$NEW"
    # The shim replaces its program, and does not end.
    [ "$(process_of "$1" shim)" = "$shim" ]
    is_locked_out "$(process_of "$1" shim)"
    has_kernel_wireguard || eventually has_changed_over "$1"
    for ((host = $1 + 1; host <= 3; host++)); do
        runs "$host" "$OLD"
    done

    start_containers app "after$1-"
    all_reach old "after$1-"
    all_reach "after$1-" old
    as_root "$1" networkdb network create "net$1"
    start_containers "net$1" "net$1-"
    for host in 1 2 3; do
        as_root "$host" docker rm -f "after$1-$host" "net$1-$host"
        eventually is_good 3 as_root "$host"
    done
    nothing_is_lost >"$BATS_TEST_TMPDIR/traffic"
    echo "# down and up took $took ms; $(tail -n 1 "$BATS_TEST_TMPDIR/traffic")" >&3
}

@test "the first host is upgraded" {
    upgrade 1
}

@test "the second host is upgraded, and loses the units that 0.1.6 has written" {
    as_root 2 sh -ec 'cd /etc/systemd/system; touch networkdb-wireguard.service networkdb-wireguard.socket
        ln -s ../networkdb-wireguard.socket sockets.target.wants/'
    upgrade 2
    prints_no networkdb-wireguard as_root 2 find /etc/systemd/system
}

@test "the last host, which has no systemd, is upgraded" {
    upgrade 3
}

@test "an invitation of the released version admits a host with the new one" {
    on 4 sh -c "$JOIN"
    runs 4 "$NEW"
    eventually on 4 networkdb run --network app --name client -- ping -c 1 -W 1 old1
    eventually is_good 4 on 4
    eventually is_good 4 as_root 1
    nothing_is_lost
}

@test "containers that the released version has attached are removed" {
    local host
    for host in 1 2 3; do
        as_root "$host" docker rm -f "old$host"
    done
    eventually as_root 1 networkdb network rm app
    eventually lacks_network app as_root 2
}
