# shellcheck shell=bash
# Builds the images of the Dockerfile without a registry, on bases with the files of this machine.

# Copies programs with their libraries into a tree: copy_programs DIR PROGRAM...
copy_programs() {
    local program path
    mkdir -p "$1/usr/bin"
    for program in "${@:2}"; do
        path=$(command -v "$program")
        cp -L --remove-destination "$path" "$1/usr/bin/"
        copy_libraries "$1" "$path"
    done
}

# Copies the libraries of files into a tree: copy_libraries DIR FILE...
copy_libraries() {
    { ldd "${@:2}" 2>/dev/null || true; } | awk '/^\t/' | { grep -o '/[^ ]*' || true; } | sort -u | xargs -r cp -L --parents -t "$1"
}

# Copies iptables with both backends and its extensions: copy_iptables DIR
copy_iptables() {
    local backend extensions
    copy_programs "$1" xtables-nft-multi xtables-legacy-multi
    for backend in nft legacy; do
        ln -sf xtables-$backend-multi "$1/usr/bin/iptables-$backend"
        ln -sf xtables-$backend-multi "$1/usr/bin/iptables-$backend-save"
    done
    ln -sf xtables-nft-multi "$1/usr/bin/iptables"
    ln -sf xtables-nft-multi "$1/usr/bin/iptables-save"
    extensions=$(echo /usr/lib/*/xtables)
    cp -rL --parents "$extensions" /etc/protocols "$1"
    copy_libraries "$1" "$extensions"/*.so
}

# Builds `networkdb-TARGET` on host 1, from the programs of `strip_programs`: build_images TARGET...
build_images() {
    local dir=$BATS_FILE_TMPDIR source=${BASH_SOURCE[0]%/*}/../../.. target applet
    mkdir -p "$dir"/{bare,tools}/{bin,run,var,etc}
    copy_libraries "$dir/bare" "$dir"/programs/*
    cp -a "$dir/bare/." "$dir/tools"
    cp "$(command -v busybox)" "$dir/tools/bin/"
    for applet in sh sleep cat uname; do
        ln -s busybox "$dir/tools/bin/$applet"
    done
    ln -s /run "$dir/tools/var/run"
    copy_programs "$dir/tools" ip bridge nft ipvsadm nsenter
    copy_iptables "$dir/tools"
    for target in bare tools; do
        tar -C "$dir/$target" -c . | at 1 docker import - $target
    done
    mkdir "$dir/context"
    cp -al "$dir/programs" "$dir/context/"
    (cd "$source" && cp --parents Dockerfile packaging/docker/* "$dir/context")
    for target; do
        # The client of Debian's package has BuildKit built in.
        at 1 env DOCKER_BUILDKIT=1 /usr/bin/docker build --quiet --build-arg PROGRAMS=given --build-arg BARE_IMAGE=bare \
            --build-arg SUPPORT_IMAGE=tools --target "$target" --tag "networkdb-$target" "$dir/context"
    done
}

# Copies images from host 1 to the others: share_images IMAGE...
share_images() {
    local host
    for host in 2 3; do
        at 1 docker save "$@" | at $host docker load --quiet
    done
}
