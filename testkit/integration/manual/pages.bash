# shellcheck shell=bash
# Runs the commands of a page of the manual as an ordinary user with sudo, and compares their output with the page. Needs `helpers`,
# `engine` and `system`.
#
# A command is a line of a `console` block that begins with a prompt, and its output follows it. A line `...` stands for any lines.

# shellcheck disable=SC2034 # The tests read it.
DOCS=$(realpath "${BASH_SOURCE[0]%/*}/../../../docs")
# shellcheck disable=SC2034 # The helpers start it, here in the subnet of the pages' hosts.
NAME_SERVER=192.0.2.1
# Commands that change nothing. A reader types them after the cluster has settled, so they are repeated until their output is right.
QUERY=' (ls|ps|status|inspect|get|nslookup|wget|ping|cat|psql)( |$)|^curl |networkdb check '

# Gives a host the address that the pages show: use_page_address HOST
use_page_address() {
    on "$1" sh -ec "ip address flush dev eth0 scope global; ip address add 192.0.2.1$1/24 dev eth0; ip route replace default dev eth0"
}

# Boots a host with Docker, the image busybox and the reader, but without our program. ROOT may name its files: start_host HOST
start_host() {
    prepare_system "$1" "${ROOT:-}"
    system_files "$1" systemctl --root=. --quiet enable docker
    system_files "$1" ln -sf /dev/null etc/systemd/system/systemd-modules-load.service
    BOOTED+=("$1")
    boot "$1" >/dev/null
    in_system "$1" sh -ec "id reader >/dev/null 2>&1 || useradd reader
        usermod --append --groups docker reader
        install -d -o reader /home/reader
        echo 'reader ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/reader
        echo 192.0.2.1$1 host$1 >>/etc/hosts"
    image | in_system "$1" docker import - busybox >/dev/null
}

# Copies our program to a host: install_program HOST
install_program() {
    local program=$BATS_FILE_TMPDIR/networkdb
    [ -e "$program" ] || strip -o "$program" "$(command -v networkdb)"
    in_system "$1" install /dev/stdin /usr/bin/networkdb <"$program"
}

# Runs a line in the shell of the reader: as_reader HOST LINE
as_reader() {
    in_system "$1" setpriv --reuid reader --regid reader --init-groups env -i -C /home/reader HOME=/home/reader PATH=/usr/local/bin:/usr/bin \
        sh -c "$2" </dev/null 3>&-
}

# Writes the commands of a page to the files 01.command and so on, with their prompts in 01.host and their output in 01.shown:
# split_page PAGE DIRECTORY
split_page() {
    awk -v dir="$2" '
        /^```/ { is_console = $0 == "```console"; next }
        !is_console { next }
        is_continued { print >(step ".command"); is_continued = /\\$/; next }
        match($0, /^[a-z0-9]*\$ /) {
            step = sprintf("%s/%02d", dir, ++count)
            print substr($0, 1, RLENGTH - 2) >(step ".host")
            print substr($0, RLENGTH + 1) >(step ".command")
            printf "" >(step ".shown")
            is_continued = /\\$/
            next
        }
        { print >(step ".shown") }' "$1"
}

# Prints a file without what differs between runs: invitations, versions, ids, times, addresses that the agent chooses, the order of
# containers, and the widths of columns. The echo `^@` is left out too, which the terminal of sudo can make of the end of the input of
# `script`: comparable FILE
comparable() {
    sed -E 's/networkdb join [^ ]+/networkdb join INVITATION/
        s/\b[0-9]+\.[0-9]+\.[0-9]+ \([^)]+\)/VERSION/
        s/^docker [0-9][^:]*:/docker VERSION:/
        s/\b[0-9a-f]{12,64}\b/ID/g
        s/\b[0-9.]+ ms\b|\b[0-9-]{10}T[0-9:]{8}Z/TIME/g
        s/\b(10\.[0-9]+\.[0-9]+|240\.[0-9]+\.[0-9]+|203\.0\.113)\.[0-9]+\b/ADDRESS/g
        s/down for [0-9]+ (s|min)/down for TIME/
        s/(VNI:|free:) +[0-9]+/\1 NUMBER/
        s/^\^@//
        s/[ \t\r]+/ /g
        s/ $//
        /^$/d' "$1" | awk '/^ container: / { print | "sort"; next } { close("sort"); print; fflush() }'
}

# Succeeds if a command prints what the page shows. It must succeed, unless the page shows a fault: works_as_shown STEP HOST COMMAND
works_as_shown() {
    local status=0 wanted=0 pattern typed=$3
    # These print their remedies in another way at a terminal.
    [[ ! $3 =~ ^sudo\ networkdb\ (status|check) ]] || typed="script --quiet --return --command '$3' /dev/null"
    as_reader "$2" "$typed" >"$1.printed" 2>&1 || status=$?
    ! grep -qE '^(bad:|failed) ' "$1.shown" || wanted=1
    pattern=$(comparable "$1.shown" | sed 's/[][*?\\(]/\\&/g; s/$/;/; s/^\.\.\.;$/*/' | tr -d '\n')
    # shellcheck disable=SC2053 # It is a pattern.
    [[ $status == "$wanted" && $(comparable "$1.printed" | sed 's/$/;/' | tr -d '\n') == $pattern ]] && return
    echo "exit code $status"
    diff -u --label page --label real <(comparable "$1.shown") <(comparable "$1.printed")
    return 1
}

# Runs all commands of a page. The function SITUATION gets each one first. It brings about what the page describes in words, and may
# change COMMAND: follow PAGE [SITUATION]
follow() {
    local dir file step host
    dir=$(mktemp -d -p "$BATS_TEST_TMPDIR")
    split_page "$1" "$dir"
    for file in "$dir"/*.command; do
        step=${file%.command} COMMAND=$(<"$file") host=$(<"$step.host")
        echo "$host\$ $COMMAND"
        case $host in server) host=1 ;; home1) host=2 ;; office) host=3 ;; laptop) host=${BOOTED[-1]} ;; *) host=${host#host} ;; esac
        "${2:-true}" "$COMMAND"
        # The reader copies the last invitation, and the id of the last open one.
        case $COMMAND in
        'networkdb join '*) COMMAND=$(cat "$dir"/*.printed | grep '^networkdb join ' | tail -n 1) ;;
        *' invite revoke '*) COMMAND="${COMMAND% *} $(awk '$3 == "open" { id = $1 } END { print id }' "$dir"/*.printed)" ;;
        esac
        if [[ $COMMAND =~ $QUERY ]]; then
            PATIENCE=60 patiently works_as_shown "$step" "$host" "$COMMAND"
        else
            works_as_shown "$step" "$host" "$COMMAND"
        fi
    done
}
