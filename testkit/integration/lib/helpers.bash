# Functions of the integration tests. Each file runs agents on simulated hosts of its own, as `testkit hosts` makes them.
#
# Clusters come from `init` and `join`. With TESTKIT_PLAIN, they do not encrypt.
# With TESTKIT_FAST_PATH, the hosts have the fast path, and each container has a control group.
# TESTKIT_SLOWNESS is a factor for the time that `eventually` and `patiently` wait.

bats_require_minimum_version 1.5.0
# shellcheck disable=SC2034 # The tests read them. Only the socket accepts changes.
AGENT=127.0.0.1:2000 AGENT_SOCKET=/run/networkdb/networkdb.sock
NAME_SERVER=10.77.0.1
# `.ci/sweep` finds the hosts of an interrupted check by their owner.
HOSTS=${HOSTS:-${TESTKIT_OWNER:-bats}$$}
HAS_GROUPS=${TESTKIT_FAST_PATH:-}
SLOWNESS=${TESTKIT_SLOWNESS:-1}
[[ $SLOWNESS =~ ^[1-9][0-9]*$ ]] || { echo "TESTKIT_SLOWNESS must be a whole number above 0, not '$SLOWNESS'" >&2; return 1; }

# Runs a command on a host: on HOST COMMAND...
on() {
    local host=$1
    shift
    # A host has a new /sys. A mount with other options would change those of the machine.
    # shellcheck disable=SC2016 # The inner shell expands it.
    [ -z "$HAS_GROUPS" ] || set -- sh -c 'mount -t cgroup2 -o "$0" cgroup2 /sys/fs/cgroup && exec "$@"' \
        "$(findmnt --first-only --noheadings --types cgroup2 --output FS-OPTIONS)" "$@"
    testkit hosts exec "$HOSTS" "$host" -- "$@"
}

# Runs curl with the socket of a host's agent. A host with an engine has a /run of its own: ask_agent HOST ARGUMENT...
ask_agent() {
    local runner=on
    [ ! -e "$BATS_FILE_TMPDIR/engine$1/pid" ] || runner='at'
    $runner "$1" curl --unix-socket "$AGENT_SOCKET" "${@:2}"
}

# Creates a cluster as the manual does. A runner is `on`, `at` or `in_system`: init_cluster RUNNER HOST [FLAG...]
init_cluster() {
    "$1" "$2" networkdb init ${TESTKIT_PLAIN:+--encrypted=false} ${TESTKIT_FAST_PATH:+--fast-path} "${@:3}" 3>&-
}

# Creates a cluster on the first host, which invites the others: form_cluster RUNNER HOST...
form_cluster() {
    local host command
    init_cluster "$1" "$2" || return
    for host in "${@:3}"; do
        command=$("$1" "$2" networkdb invite) && "$1" "$host" sh -c "$command" 3>&- || return
    done
}

# Runs a function whose cluster does not encrypt. It is for the cases that are about plain networks: plain FUNCTION...
plain() {
    TESTKIT_PLAIN=1 "$@"
}

# Runs a function with the program of the last release, whose directory is RELEASED: released FUNCTION...
released() {
    PATH=${RELEASED:?}:$PATH "$@"
}

# Prints the findings, notes or events that match a pattern, as one JSON object in each line. It is the only function that reads them.
# The command is a runner with its host: select_in findings|notes|all|good|events PATTERN COMMAND...
#
# `good` has the notes, and fails if there is a finding. With ALL, it reads `status --all`. FILTER has flags for `events`.
#
# A pattern is `CODE[|CODE...][: VALUE[; VALUE...]]`. A kind or `any` can stand for a code. An event has a kind, or `KIND/CODE` if it is
# about a finding. The JSON has no arguments, so the values must be whole words of the member `words`, in their order. That member has
# the text with the remedy, or the host of an event with its text.
select_in() {
    local printed status=0 view=(status ${ALL:+--all})
    [ "$1" != events ] || read -ra view <<<"events ${FILTER:-}"
    printed=$("${@:3}" networkdb "${view[@]}" -o json) || status=$?
    jq -cn --arg part "$1" --arg pattern "$2" --argjson status "$status" '
        def whole: (if test("^\\w") then "\\b" else "" end) + gsub("(?<it>[^\\w ])"; "\\\(.it)") + (if test("\\w$") then "\\b" else "" end);
        ($pattern | capture("^(?<codes>[^:]+)(: (?<values>.+))?$") // error("\($pattern) is no pattern")) as {$codes, $values}
        | input
        | if $status != (if $part == "events" or $part == "good" or .findings == [] then 0 else 1 end)
          then error("exit code \($status) with \(.)")
          elif $part == "events" then .[] | .words = "\(.host // "-") \(.text)" | .names = [.kind, "\(.kind)/\(.code)"]
          else ({findings, notes, good: .notes, all: (.findings + .notes)}[$part] // [])[]
              | .words = ([([.text, .value // empty] | join(" ")), .remedy // empty] | join("; ")) | .names = [.code, .kind // empty]
          end
        | select(any(.names[], "any"; test("^(\($codes))$")))
        | select(.words | test($values // "" | split("; ") | map(whole) | join(".*")))' <<<"$printed"
}

# Prints the codes in a part of `status`, one in each line: codes_in findings|notes|all COMMAND...
codes_in() {
    local selected
    selected=$(select_in "$1" any "${@:2}") && jq -r .code <<<"$selected"
}

# Prints the number of matches: count_in PART PATTERN COMMAND...
count_in() {
    local selected
    selected=$(select_in "$@") && jq -s length <<<"$selected"
}

# Succeeds if there is a match, and sets FINDING to the words of the first one: is_in PART PATTERN COMMAND...
is_in() {
    local selected
    selected=$(select_in "$@") || return
    if [ -z "$selected" ]; then
        echo "nothing matches '$2' among:"
        select_in "$1" any "${@:3}" | jq -r '"\(.code // .kind): \(.words)"'
        return 1
    fi
    FINDING=$(jq -rn input.words <<<"$selected")
    echo "$FINDING"
}

# Succeeds if there is no match. A code that the manual lacks would never match, so it is an error: is_not_in PART PATTERN COMMAND...
is_not_in() {
    local code codes pages=("${BASH_SOURCE[0]%/*}"/../../../docs/reference/{findings,events}.md)
    IFS='|/' read -ra codes <<<"${2%%:*}"
    for code in "${codes[@]}"; do
        [ "$code" = any ] || grep -qE "^## $code\$|^\*\*$code\*\*|^\|.*\`$code\`" "${pages[@]}" ||
            { echo "the manual has no code or kind '$code'"; return 1; }
    done
    prints_no . select_in "$@"
}

# Each of these takes PATTERN COMMAND... `reports_no` reads findings and notes.
has_finding() { is_in findings "$@"; }
has_note() { is_in notes "$@"; }
has_event() { is_in events "$@"; }
is_good_with() { is_in good "$@"; }
is_good_without() { is_not_in good "$@"; }
reports_no() { is_not_in all "$@"; }
lacks_event() { is_not_in events "$@"; }

# Succeeds if the findings and notes have exactly some codes, in the order of the alphabet: has_only 'CODE...' COMMAND...
has_only() {
    local codes
    codes=$(codes_in all "${@:2}") || return
    echo "codes: $codes"
    [ "$(sort <<<"$codes" | xargs)" = "$1" ]
}

# Joins a host with an invitation of host 1: join HOST [FLAG...]
join() {
    local command
    command=$(on 1 networkdb invite) && on "$1" sh -c "$command ${*:2}" 3>&-
}

# Joins with a token, for which host 1 need not be within reach: join_with_token HOST [FLAG...]
join_with_token() {
    local command
    command=$(on 1 networkdb token) && on "$1" networkdb up --join "${command##* }" "${@:2}" 3>&-
}

# Creates hosts, and forms a cluster of them: up COUNT
up() {
    export HOSTS
    testkit hosts up "$HOSTS" --hosts "$1" >/dev/null
    local host
    for host in $(seq "$1"); do
        start_agent "$host"
    done
}

# Removes the hosts with everything that runs on them.
down() {
    remove_containers
    testkit hosts down "$HOSTS"
}

# Starts the agent of a host. At its first start, host 1 creates a cluster, and another host joins it: start_agent HOST
start_agent() {
    if on "$1" test -e /var/lib/networkdb/agent.json; then
        on "$1" networkdb up 3>&-
    elif [ "$1" = 1 ]; then
        init_cluster on 1
    else
        join "$1"
    fi
}

# Prints the process of a host's agent: agent_on HOST
agent_on() {
    on "$1" ss -Hlnpt 'sport = :7947' | sed 's/.*pid=\([0-9]*\).*/\1/' | sort -u
}

# Ends the agent of a host with a signal, and starts another one: restart_agent HOST SIGNAL
restart_agent() {
    local pid
    pid=$(agent_on "$1")
    kill "-$2" "$pid"
    eventually ended "$pid"
    start_agent "$1"
}

# Skips the test, or fails in CI: lacks REASON
lacks() {
    [ -z "${CI:-}" ] || { echo "$1; no test may be skipped in CI"; return 1; }
    echo "SKIPPED $BATS_TEST_DESCRIPTION: $1" >&3
    skip "$1"
}

has_kernel_wireguard() {
    unshare --net ip link add type wireguard 2>/dev/null
}

# Begins a test of the WireGuard process, which an agent uses only if it must.
needs_wireguard_process() {
    ! has_kernel_wireguard || lacks 'this kernel has WireGuard; unload its module, and keep it from loading'
}

# Succeeds if a process has ended: ended PID
ended() {
    [[ $1 =~ ^[0-9]+$ ]] && ! kill -0 "$1" 2>/dev/null
}

# Succeeds if a command fails and prints a text. `run !` alone accepts any failure: fails_with TEXT COMMAND...
fails_with() {
    local printed status=0
    printed=$("${@:2}" 2>&1) || status=$?
    if ((status == 0)) || [[ $printed != *"$1"* ]]; then
        echo "expected a failure with '$1', but '${*:2}' exited with $status: $printed"
        return 1
    fi
}

# Succeeds if a command succeeds and prints no line that matches a pattern of `grep -E`: prints_no PATTERN COMMAND...
prints_no() {
    local printed status=0
    printed=$("${@:2}") || return
    grep -E -- "$1" <<<"$printed" || status=$?
    ((status == 1))
}

# Repeats a command until it succeeds, by default for up to 30 s: eventually [--within SECONDS] COMMAND...
# Bash ignores `set -e` in the command. In a function, each check but the last one needs `|| return`.
# The arguments are expanded only once, so read a value that changes inside the command.
eventually() {
    local limit=$((30 * SLOWNESS))
    if [ "$1" = --within ]; then
        limit=$(($2 * SLOWNESS))
        shift 2
    fi
    local end=$((SECONDS + limit))
    until "$@" >/dev/null 2>&1; do
        if ((SECONDS >= end)); then
            echo "still failing after $limit s: $*"
            "$@"
            return
        fi
        sleep 0.1
    done
}

# Repeats a command for some time, and fails as soon as it does: throughout SECONDS COMMAND...
throughout() {
    local end=$((SECONDS + $1))
    while "${@:2}"; do
        ((SECONDS < end)) || return 0
    done
    echo "failed within $1 s: ${*:2}"
    return 1
}

# Lists the networks that a host knows: networks HOST
networks() {
    on "$1" networkdb network ls
}

# Creates a network: create HOST NAME [ARGUMENT...]
create() {
    local host=$1
    shift
    on "$host" networkdb network create "$@"
}

# Creates a network namespace on a host, attaches it to a network, and prints its address: container HOST NETWORK NAME [ARGUMENT...]
container() {
    local host=$1 network=$2 name=$3
    shift 3
    [ -e "/run/netns/$HOSTS-$name" ] || ip netns add "$HOSTS-$name"
    on "$host" networkdb attach --network "$network" --name "$name" --netns "/run/netns/$HOSTS-$name" "$@"
}

# Runs a command in a container: inside NAME COMMAND...
inside() {
    local name=$1
    shift
    if [ -z "$HAS_GROUPS" ]; then
        ip netns exec "$HOSTS-$name" "$@"
        return
    fi
    mkdir -p "$(group_of "$name")"
    # `ip` hides the control groups behind a new /sys.
    # shellcheck disable=SC2016 # The inner shell expands it.
    ip netns exec "$HOSTS-$name" sh -c 'echo $$ >&9 && exec "$@" 9>&-' - "$@" 9>"$(group_of "$name")/cgroup.procs"
}

# Prints the directory of a container's control group: group_of NAME
group_of() {
    echo "$(findmnt --first-only --noheadings --types cgroup2 --output TARGET)/$HOSTS-$1"
}

# Starts a server in a container that answers each connection to port 80 with the name of the container: serve NAME
serve() {
    inside "$1" python3 -c "
import socket
server = socket.create_server(('', 80))
while True:
    client = server.accept()[0]
    client.sendall(b'$1')
    client.close()" >/dev/null 2>&1 3>&- &
}

# Succeeds if a server sends a text to a host or a container: receives TEXT ADDRESS/PORT on HOST, or ... inside NAME
receives() {
    [ "$("${@:3}" timeout 5 bash -c "cat </dev/tcp/$2")" = "$1" ]
}

# Succeeds if a container reaches an address: reaches NAME ADDRESS
reaches() {
    inside "$1" ping -c 1 -W 1 "$2"
}

# Succeeds if a container sends a ping to an address, and gets no reply: gets_no_reply NAME ADDRESS
gets_no_reply() {
    fails_with '1 packets transmitted, 0 received' reaches "$1" "$2"
}

# Waits until a container gets no reply from an address, and requires that this lasts. One lost ping proves nothing: loses_contact NAME ADDRESS
loses_contact() {
    eventually gets_no_reply "$1" "$2" && throughout 5 gets_no_reply "$1" "$2"
}

# Waits until a file has more lines, by default ten: grows FILE [COUNT]
grows() {
    local count
    # A command in the background may not have created the file yet.
    eventually test -e "$1" || return
    count=$(wc -l <"$1")
    eventually awk -v wanted="$((count + ${2:-10}))" 'END { exit NR < wanted }' "$1"
}

# Succeeds if a running ping still gets replies, and has got one to each request, except for some in a row: no_ping_is_lost FILE [COUNT]
no_ping_is_lost() {
    grows "$1" || return
    # The first number is 1 with iputils, and 0 with busybox.
    awk -F 'seq=' -v allowed="${2:-0}" '/bytes from/ { last = $2 + 0; seen[last] }
        END {
            for (number = 1; number <= last; number++) {
                row = number in seen ? 0 : row + 1
                if (row > allowed) lost = lost " " number
            }
            if (lost || !last) { print FILENAME ": of " last + 0 " pings, these were lost:" lost; exit 1 }
        }' "$1"
}

# The same during an upgrade. That replaces the WireGuard process, if there is one, which may pause the traffic for 2 s:
# pings_outlast_upgrade FILE PINGS-PER-SECOND
pings_outlast_upgrade() {
    if has_kernel_wireguard; then no_ping_is_lost "$1"; else no_ping_is_lost "$1" $((2 * ${2:?})); fi
}

# Starts the name server at $NAME_SERVER unless it runs. Without one, each lookup of an unknown name waits for timeouts.
start_name_server() {
    local switch=(ip netns exec "tk-$HOSTS-sw")
    prints_no "$NAME_SERVER/" "${switch[@]}" ip address show br0 >/dev/null || return 0
    "${switch[@]}" ip address add "$NAME_SERVER/24" dev br0
    "${switch[@]}" python3 "${BASH_SOURCE[0]%/*}/../tools/name-server.py" "$NAME_SERVER" >"$BATS_FILE_TMPDIR/name-server.log" 2>&1 3>&- &
    eventually "${switch[@]}" grep -q ':0035 ' /proc/net/udp
}

# Signals the processes of a network namespace. Some may end by themselves meanwhile: kill_in NAMESPACE SIGNAL
kill_in() {
    local pid
    for pid in $(ip netns pids "$1"); do
        kill "-$2" "$pid" 2>/dev/null || [ ! -e "/proc/$pid" ]
    done
}

# Ends all containers.
remove_containers() {
    local file
    for file in "/run/netns/$HOSTS"-*; do
        [ -e "$file" ] || continue
        kill_in "$(basename "$file")" KILL
        ip netns del "$(basename "$file")"
    done
    for file in "$(group_of '')"*; do
        [ -d "$file" ] || continue
        xargs --no-run-if-empty kill -9 <"$file/cgroup.procs" 2>/dev/null || true
        eventually rmdir "$file"
    done
}

# Succeeds if a process can neither read the keys of `networkdb up`, nor change its settings, nor use its socket. The optional command
# enters the host of the process: is_locked_out PID [COMMAND...]
is_locked_out() {
    local status groups like dir=/var/lib/networkdb
    status=$("${@:2}" cat "/proc/$1/status") || return
    grep -x 'CapPrm:.0*' <<<"$status" || return
    groups=$(awk '/^Groups:/ { $1 = ""; print }' <<<"$status" | xargs | tr ' ' ,)
    like=("${@:2}" nsenter --mount --target "$1" setpriv "--reuid=$(awk '/^Uid:/ { print $2 }' <<<"$status")"
        "--regid=$(awk '/^Gid:/ { print $2 }' <<<"$status")" "--groups=${groups:-65534}")
    fails_with 'Permission denied' "${like[@]}" cat $dir/gossip.key || return
    fails_with 'Permission denied' "${like[@]}" cat $dir/key || return
    fails_with 'Permission denied' "${like[@]}" touch $dir/agent.json || return
    fails_with 'Permission denied' "${like[@]}" /usr/bin/python3 -c \
        'import socket; socket.socket(socket.AF_UNIX).connect("/run/networkdb/networkdb.sock")'
}
