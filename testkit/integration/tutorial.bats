# The commands of docs/tutorial.md, typed by an ordinary user on two hosts with systemd and Docker.
#
# Runs each command of the page's `console` blocks, and compares its output with the lines that follow it. The `sh` block builds the
# program and pulls the image, so the hosts get both from this machine. With TESTKIT_DIST, they install the packages of that folder.

load helpers
load engine
load system

PAGE=$BATS_TEST_DIRNAME/../../docs/tutorial.md
# shellcheck disable=SC2034 # The helpers start it, here in the subnet of the page's hosts.
NAME_SERVER=192.0.2.1
# Commands that change nothing. A reader types them after the cluster has settled, so they are repeated until their output is right.
QUERY=' (ls|ps|status)( |$)|^curl | wget '

setup() {
    export HOSTS
    BOOTED=()
    testkit hosts up "$HOSTS" --hosts 2 >/dev/null
    strip -o "$BATS_TEST_TMPDIR/networkdb" "$(command -v networkdb)"
    for host in 1 2; do
        start_host $host
    done
}

teardown() {
    remove_systems "${BOOTED[@]}"
    testkit hosts down "$HOSTS"
}

# Boots a host as the page describes it after its first step: start_host HOST
start_host() {
    on "$1" sh -ec "ip address flush dev eth0 scope global; ip address add 192.0.2.1$1/24 dev eth0; ip route replace default dev eth0"
    prepare_system "$1"
    system_files "$1" systemctl --root=. --quiet enable docker
    boot "$1" >/dev/null
    BOOTED+=("$1")
    in_system "$1" sh -ec "id reader >/dev/null 2>&1 || useradd reader
        usermod --append --groups docker reader
        echo 'reader ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/reader
        echo 192.0.2.1$1 host$1 >>/etc/hosts"
    if [ -n "${TESTKIT_DIST:-}" ]; then
        (cd "$TESTKIT_DIST" && tar -c install.sh SHA256SUMS ./*.deb) | in_system "$1" tar -xC /mnt
    else
        in_system "$1" install /dev/stdin /usr/bin/networkdb <"$BATS_TEST_TMPDIR/networkdb"
    fi
    image | in_system "$1" docker import - busybox >/dev/null
}

# Writes the commands of the page to the files 01.command and so on, with their hosts in 01.host and their output in 01.shown:
# split_page DIRECTORY
split_page() {
    awk -v dir="$1" '
        /^```/ { is_console = $0 == "```console"; next }
        !is_console { next }
        is_continued { print >(step ".command"); is_continued = /\\$/; next }
        /^host[12]\$ / {
            step = sprintf("%s/%02d", dir, ++count)
            print substr($0, 5, 1) >(step ".host")
            print substr($0, 8) >(step ".command")
            printf "" >(step ".shown")
            is_continued = /\\$/
            next
        }
        { print >(step ".shown") }' "$PAGE"
}

# Prints a file without what differs between runs: invitations, versions, ids, times, addresses in the network, and so the widths of columns.
# The page shows a kernel with WireGuard, so the notes on `wireguard-go` are left out, too: comparable FILE
comparable() {
    sed -E 's/networkdb join [^ ]+/networkdb join INVITATION/
        s/\b[0-9]+\.[0-9]+\.[0-9]+ \([^)]+\)/VERSION/
        s/\b[0-9a-f]{12,64}\b/ID/g
        s/\b[0-9.]+ ms\b/TIME/g
        s/\b10(\.[0-9]+){3}\b/ADDRESS/g
        s/ +/ /g
        /wireguard-go encrypts/d
        /^$/d' "$1"
}

# Succeeds if a command succeeds, and prints what the page shows: works_as_shown STEP COMMAND
works_as_shown() {
    local status=0
    in_system "$(<"$1.host")" setpriv --reuid reader --regid reader --init-groups env -i PATH=/usr/local/bin:/usr/bin \
        sh -c "$2" </dev/null >"$1.printed" 2>&1 3>&- || status=$?
    diff -u --label page --label real <(comparable "$1.shown") <(comparable "$1.printed") && ((status == 0))
}

# bats test_tags=push
@test "the commands of the tutorial print what it shows" {
    dir=$BATS_TEST_TMPDIR
    split_page "$dir"
    start=$SECONDS
    for host in ${TESTKIT_DIST:+1 2}; do
        in_system "$host" runuser -u reader sh /mnt/install.sh /mnt
    done
    for file in "$dir"/*.command; do
        step=${file%.command} command=$(<"$file")
        echo "host$(<"$step.host")\$ $command"
        # The reader copies the last line of the first command.
        [[ $command != 'networkdb join '* ]] || command=$(tail -n 1 "$dir/01.printed")
        if [[ $command =~ $QUERY ]]; then
            eventually works_as_shown "$step" "$command"
        else
            works_as_shown "$step" "$command"
        fi
    done
    echo "# the tutorial took $((SECONDS - start)) s" >&3
    # The last step removes everything.
    for host in 1 2; do
        prints_no networkdb in_system $host sh -c 'nft list ruleset; docker network ls; ls /var/lib /etc/systemd/system'
    done
}
