#!/bin/sh
# Installs or upgrades NetworkDB from the files of `cargo xtask dist`. It picks the package for this host, and verifies its checksum.
set -eu
USAGE='usage: install.sh URL|FOLDER [deb|rpm|tar]'

fail() {
    echo "install.sh: $*" >&2
    exit 1
}

has() {
    command -v "$1" >/dev/null
}

as_root() {
    if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi
}

# Downloads a file. After HTTPS it follows only HTTPS, because nothing else protects the files: download URL FILE
download() {
    # The wget of BusyBox follows redirects itself, so its are checked afterwards.
    option=$(wget --help 2>&1 | grep -q -e --max-redirect && echo --max-redirect=0) || true
    url=$1
    for _ in $(seq 20); do
        if has curl; then curl -fsS -D - -o "$2" "$url"; else wget -qS ${option:+"$option"} -O "$2" "$url" 2>&1; fi >"$work/head" && status=0 || status=$?
        tr -d '\r' <"$work/head" | sed -n 's/^ *[Ll][Oo][Cc][Aa][Tt][Ii][Oo][Nn]: *//p' >"$work/next"
        while read -r next; do
            case $next in
            //*) next=${url%%:*}:$next ;;
            /*) next=$(echo "$url" | cut -d / -f 1-3)$next ;;
            *) echo "$next" | grep -Eq '^[A-Za-z]+:' || next=$(echo "$url" | sed 's/?.*//; s|[^/]*$||')$next ;;
            esac
            echo "${url%%:*} ${next%%:*}" | grep -Eiqx 'http http|https? https' || fail "$url redirects to $next, which is not HTTPS; nothing is installed"
            url=$next
        done <"$work/next"
        if [ ! -s "$work/next" ] || { ! has curl && [ -z "$option" ]; }; then return "$status"; fi
    done
    return 1
}

# Copies a file of the source to the working directory: fetch NAME
fetch() {
    case $source in
    # Some servers take a plus sign for a space.
    *://*) download "$source/$(echo "$1" | sed 's/+/%2B/g')" "$work/$1" ;;
    *) cp -- "$source/$1" "$work/$1" ;;
    esac || fail "cannot get $source/$1"
    chmod 644 "$work/$1"
}

# Succeeds on a host such as Fedora CoreOS.
has_read_only_usr() {
    has findmnt && findmnt --noheadings --output OPTIONS --target /usr/bin | tail -n 1 | grep -q '^ro\(,\|$\)'
}

native_format() {
    if ! has systemctl || has_read_only_usr; then
        echo tar
    elif [ -e /etc/debian_version ]; then
        echo deb
    elif has dnf || has zypper; then
        echo rpm
    else
        echo tar
    fi
}

install_deb() {
    present=$(dpkg-query --show --showformat '${db:Status-Status} ${Version}' networkdb 2>/dev/null | sed -n 's/^installed //p')
    if [ -n "$present" ] && dpkg --compare-versions "$present" gt "$(dpkg-deb --field "$1" Version)"; then
        trap - EXIT
        fail "this host has the newer version $present, and a downgrade is not supported"
    fi
    # A new host has no lists of packages yet.
    apt-get install --simulate "$1" >/dev/null 2>&1 || update_lists
    # At the first boot of a cloud machine, another program has the lock.
    as_root apt-get -o DPkg::Lock::Timeout=600 install -y --reinstall "$1"
}

# apt does not wait for the lock of its lists.
update_lists() {
    for _ in $(seq 120); do
        as_root env LC_ALL=C apt-get update 2>"$work/error" && return
        grep -q 'Could not get lock' "$work/error" || break
        echo 'Waiting for another program that uses apt.'
        sleep 5
    done
    fail "apt-get update fails: $(cat "$work/error")"
}

install_rpm() {
    if has zypper; then as_root zypper --non-interactive install --allow-unsigned-rpm "$1"; else as_root dnf install -y "$1"; fi
}

install_tar() {
    [ ! -e /usr/lib/systemd/system/networkdb.service ] || fail 'networkdb is installed from a deb or an rpm; upgrade it with the same kind of package'
    tar -xzf "$1" -C "$work" bin
    # On RHEL, sudo does not search /usr/local/bin. An earlier copy there would come first elsewhere.
    dir=/usr/bin
    if [ -e /usr/local/bin/networkdb ] || has_read_only_usr; then dir=/usr/local/bin; fi
    for program in networkdb ssd diagnosticClient; do
        as_root install -D -m 755 "$work/bin/$program" $dir/$program.new
        $dir/$program.new --help >/dev/null 2>"$work/error" || {
            as_root rm $dir/$program.new
            fail "this host cannot run $program: $(cat "$work/error")"
        }
        as_root mv $dir/$program.new $dir/$program
    done
    PATH=$PATH:/usr/sbin:/sbin has nft || echo 'Install nftables with your package manager.'
    [ ! -e /var/lib/networkdb ] || echo 'To start the new version, run: sudo networkdb down && networkdb up'
}

main() {
    case $#:${1:-}:${2:-} in
    1:-h: | 1:--help:) echo "$USAGE" && exit ;;
    1:?*: | 2:?*:deb | 2:?*:rpm | 2:?*:tar) ;;
    *) echo "$USAGE" >&2 && exit 2 ;;
    esac
    source=${1%/} format=${2:-$(native_format)}
    case $(uname -sm) in
    'Linux x86_64') architecture=amd64 ;;
    'Linux aarch64') architecture=arm64 ;;
    *) fail "there is no package for $(uname -sm)" ;;
    esac
    # A 32-bit system, such as that of Raspberry Pi OS, can have a 64-bit kernel.
    if [ "$format" = deb ] && has dpkg; then
        own=$(dpkg --print-architecture)
        [ "$own" = $architecture ] || fail "there is no deb for $own, the architecture of this system; only its kernel is $architecture"
    fi
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    # apt reads the package as another user.
    chmod 755 "$work"
    fetch SHA256SUMS
    line=$(tr -d '\r' <"$work/SHA256SUMS" | grep -Ex "[0-9a-f]{64} [ *]networkdb_[0-9A-Za-z.+~-]+_$architecture\.$format(\.gz)?") ||
        fail "$source/SHA256SUMS lists no $format for $architecture"
    [ "$(echo "$line" | wc -l)" = 1 ] || fail "$source/SHA256SUMS lists several versions"
    name=${line##*[ *]}
    fetch "$name"
    [ "$(sha256sum <"$work/$name")" = "${line%% *}  -" ] || fail "$name has a wrong checksum; nothing is installed"
    "install_$format" "$work/$name"
    echo "Installed $name."
    [ -e /var/lib/networkdb ] || cat <<'END'
To join a cluster, run `sudo networkdb invite` on one of its hosts, and paste the printed command here.
To create a new one, run: networkdb init
END
}

# A download that breaks off runs nothing.
main "$@"
