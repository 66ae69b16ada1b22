# shellcheck shell=bash
# The sweeps over all that the agent needs besides the kernel. kernel.bash describes the functions.
#
# With MUST_RECOVER, the host must be well again after UNDO without a reboot, and the function of that name must succeed.
# shellcheck disable=SC2016,SC2034 # The shell of the host expands the scripts, and `run` reads these variables.

SOURCES=$(realpath "$SWEEP/../../..")

restart_agent() {
    host "$N" "systemctl reset-failed; timeout $((10 * SLOWNESS)) systemctl restart networkdb" || true
}

# Names with an id differ after a reboot, so the folder of such files stands for them. Each case also runs with a restart.
list_files() {
    local kind path
    host "$N" 'find /var/lib/networkdb /run/networkdb* /run/docker/plugins/networkdb.sock $(find /usr /etc -xdev -path "*/netavark/networkdb") -printf "%y %p\n"' |
        grep -vE '[0-9a-f]{12}' | while read -r kind path; do
        printf "$path %s\n" missing{,' restart'}
        [[ $kind != [fd] ]] || printf "$path %s\n" read-only{,' restart'}
        [ "$kind" != d ] || printf "$path %s\n" no-inodes' restart'
    done
}

run_files() {
    STARTS='docker podman' run_case files "$@"
}

# The state comes from a backup afterwards, because a host that has lost its key is another one.
break_files() {
    local script undo=: backup=/srv/state
    host "$N" "networkdb down; rm -rf $backup; cp -a /var/lib/networkdb $backup; networkdb up; [ -e $1 ]" || return
    patiently is_good
    case $2 in
    missing) script="mv $1 $1.away" undo="[ -e $1 ] || mv $1.away $1; rm -rf $1.away" ;;
    read-only) script="mount --rbind -o ro $1 $1" undo="umount --recursive --lazy $1" ;;
    no-inodes)
        script="systemctl stop networkdb; mkdir /srv/small; mount -t tmpfs tmpfs /srv/small; cp -a $1/. /srv/small
            mount -o remount,nr_inodes=\$(df --output=iused /srv/small | tail -n 1 | tr -d ' ') /srv/small; mount --bind /srv/small $1"
        undo="umount --lazy $1 /srv/small; rmdir /srv/small"
        ;;
    esac
    undo="set +e; systemctl stop networkdb; $undo; rm -rf /var/lib/networkdb; cp -a $backup /var/lib/networkdb; networkdb up"
    CULPRIT="$1|${1%/*}" UNDO="host $N ${undo@Q}"
    # A host without its state or its key can only join again.
    [[ $2 != missing || $1 != /var/lib/* ]] || CULPRIT+='|networkdb (invite|join)'
    host "$N" "$script" || return
    [ -z "${3:-}" ] || restart_agent
}

# Prints each program of the host whose name is a text in a file that starts programs.
list_programs() {
    local name
    for name in $(cd "$SOURCES" && git grep -lE 'program::(find|command)|process::.*Command' -- {overlay-sync,libnetwork,daemon}/src agent/src/plugin |
        xargs sed -s '/^#\[cfg(test)\]/,$d' | grep -oE '"[a-z][a-z0-9-]+"' | tr -d '"' | sort -u); do
        # Without these packages, the test cannot reach the host.
        ! host "$N" "dpkg --search /usr/bin/$name /usr/sbin/$name | grep -vE '^(coreutils|dash|mount|networkdb|systemd|util-linux):' ||
            [ -L /etc/alternatives/$name ]" >/dev/null || printf "$name %s\n" missing failing
    done
}

run_programs() {
    if [ "$1" = iptables ]; then
        # Without it, Docker 28 starts no container, even on its own bridge. A user who starts one sees that error, and status does not
        # repeat it. But status must report a container that crashes and does not return.
        host "$N" "docker run -d --name crashed --restart always --network app box sh -c '$SERVE -r crashed'"
        STARTS=podman AWAITED=crashed run_case programs "$@"
        host "$N" 'docker rm --force crashed'
    else
        STARTS=$(printf '%s\n' docker podman | grep -vx "$1") run_case programs "$@"
    fi
}

break_programs() {
    local path
    path=$(host "$N" "which $1")
    host "$N" "mv $path /srv/program; [ $2 = missing ] || { printf '#!/bin/sh\necho $1 is broken >&2; exit 1\n' >$path; chmod 755 $path; }"
    CULPRIT=$1 UNDO="host $N 'mv /srv/program $path'" MUST_RECOVER=true
    # The agent selects its load balancer at its start, and its advice says so.
    [ "$1" != nft ] || UNDO+='; restart_agent'
    restart_agent
    [ -z "${AWAITED:-}" ] || host "$N" "pkill -KILL --full '^httpd .* -r $AWAITED'"
}

# The variants of AttachError that no start by Docker or Podman can meet. The engine refuses it first, or they concern other drivers.
UNREACHABLE='NoNetwork NoDriver Overlap Exists Attached Namespace HostNamespace OwnNamespace Request NoPorts PortTaken NoGateway'

# The variants that `cause_VARIANT` of another one causes as well, depending on the moment: those of the state and of the kernel.
SHARED='Network Conflict Gateway Tables DataPath Register Detach Other'

# A new variant needs a function `cause_VARIANT`, or a place in one of these lists. A refusal meets a first start, or one by the policy.
list_refusals() {
    local variant
    for variant in NoAgent NoAddress Exhausted $(sed -n '/^pub enum AttachError/,/^}/s/^    \([A-Z][A-Za-z]*\).*/\1/p' "$SOURCES/libnetwork/src/drivers/attach_error.rs"); do
        [[ " $UNREACHABLE $SHARED " != *" $variant "* ]] || continue
        declare -F "cause_$variant" >/dev/null || { say "no function causes the refusal $variant" && return 1; }
        printf "$variant %s\n" {docker,podman}' '{first,restart}
    done
}

# Each sets OPTIONS of the container, and the scripts BEGIN and END. RIVAL means that only a first start can meet it.
cause_NoAgent() { BEGIN='networkdb down' END='networkdb up' CULPRIT='networkdb up'; }
cause_NoAddress() { BEGIN='ip -4 address flush dev eth0' END="ip address add ${ADDRESS[$N]}/24 dev eth0; ip route add default via 10.77.0.1" CULPRIT=eth0; }
cause_Address() { OPTIONS='--network app --ip 10.60.0.77' RIVAL=yes; }
cause_MacTaken() { OPTIONS='--network app --mac-address 02:00:00:00:00:77' RIVAL=yes; }

cause_Exhausted() {
    host "$N" 'networkdb network inspect tiny || networkdb network create tiny --subnet 10.69.0.0/24 --ip-range 10.69.0.8/32'
    patiently host "$N" 'docker network inspect tiny && podman network inspect tiny'
    OPTIONS='--network tiny --network app' RIVAL=yes
}

cause_NoEncryption() {
    BEGIN='mount -t tmpfs tmpfs /dev/net; systemctl stop networkdb-wg; sleep 3' END='umount /dev/net'
}

cause_Write() {
    BEGIN='mount --bind -o ro /var/lib/networkdb /var/lib/networkdb; systemctl restart networkdb'
    END='umount --lazy /var/lib/networkdb; systemctl restart networkdb' CULPRIT='/var/lib/networkdb|refused'
}

cause_Kernel() {
    BEGIN='mv /usr/sbin/nft /srv/program' END='mv /srv/program /usr/sbin/nft' OPTIONS='--network app -p 8078:80'
}

run_refusals() {
    local AWAITED=refused
    run_case refusals "$@"
    host "$N" "$2 rm --force refused stopped; podman rm --force rival"
}

break_refusals() {
    local OPTIONS='--network app' BEGIN=: END=: RIVAL='' run="$2 run -d --restart always"
    local server="-e NAME=refused box sh -c '$SERVE -r refused'"
    CULPRIT='container refused'
    "cause_$1"
    [[ -z $RIVAL || $3 == first ]] || { AWAITED= && return 1; }
    [ -z "$RIVAL" ] || BEGIN="podman run -d --name rival $OPTIONS box sleep 1000" END='podman rm --force rival'
    ENGINE=$2 UNDO="host $N ${END@Q}" MUST_RECOVER=stays_stopped
    host "$N" "$run --name stopped --network app box sleep 1000; $2 stop stopped"
    [ "$3" = first ] || host "$N" "$run --name refused $OPTIONS $server"
    host "$N" "$BEGIN" || true
    case $3 in
    first) host "$N" "timeout $((20 * SLOWNESS)) $run --name refused $OPTIONS $server" || true ;;
    restart) host "$N" "pkill -KILL --full '^httpd .* -r refused'" ;;
    esac
}

stays_stopped() {
    [ "$(host "$N" "$ENGINE inspect --format '{{.State.Running}}' stopped")" = false ]
}

list_orders() {
    python3 -c 'import itertools
for order in itertools.permutations(["address", "names", "engine", "agent"]): print(*order)'
}

# The units are masked during the boot, and then started one by one.
break_orders() {
    local part up
    MUST_RECOVER=true GRACE=$LIMIT
    switch_off
    in_network "$N" 'ip address flush dev eth0 scope global'
    on_switch "nft 'add table ip names; add chain ip names in { type filter hook input priority 0; }; add rule ip names in th dport 53 drop'"
    system_files "$N" sh -ec 'for unit in networkdb docker podman-restart; do
        ln -s /dev/null etc/systemd/system/$unit.service; done'
    boot "$N" || true
    host "$N" 'rm /etc/systemd/system/networkdb.service /etc/systemd/system/docker.service /etc/systemd/system/podman-restart.service
        systemctl daemon-reload'
    for part; do
        case $part in
        address) configure_interface "$N" ;;
        names) on_switch 'nft delete table ip names' ;;
        engine) host "$N" 'systemctl start --no-block docker podman-restart' ;;
        agent) host "$N" 'systemctl start --no-block networkdb' ;;
        esac
        sleep $((4 * SLOWNESS))
        up+=" $part"
        # Containers need neither an address nor a name server.
        [[ $up != *engine* || $up != *agent* ]] || PATIENCE=30 patiently both_run || MUST_RECOVER=have_started_late
    done
}

both_run() {
    in_container "web$N" true && in_container "pod$N" true
}

have_started_late() {
    false
}

run_orders() {
    local GRACE=$GRACE
    run_case orders "$@"
}

list_boots() {
    seq 10
}

break_boots() {
    switch_off
    BOOTED=$EPOCHSECONDS MUST_RECOVER=logs_no_finding
    boot "$N"
}

logs_no_finding() {
    sleep $((2 * GRACE))
    ! host "$N" "journalctl -u networkdb --since @$BOOTED -o cat" | grep 'not well' >&3
}
