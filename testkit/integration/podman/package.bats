# The Debian package with Podman 4 on host 1 and Podman 5 on host 2. Host 3 has Podman 5, and an agent without systemd. Host 4
# has the released `networkdb` of the directory RELEASED.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/engine
load ../lib/system
load ../lib/podman
load ../lib/remedies

setup_file() {
    export HOSTS
    testkit hosts up "$HOSTS" --hosts 4 >/dev/null
    local dir=$BATS_FILE_TMPDIR/programs host package
    mkdir "$dir"
    for program in networkdb ssd diagnosticClient; do
        strip -o "$dir/$program" "$(command -v "$program")"
    done
    package=$(package_of "$dir" 1)
    start_podman 1 bookworm
    start_podman 2
    start_podman 3
    in_system 1 sh -c 'printf "[network]\nnetwork_backend = \"cni\"\n" >/etc/containers/containers.conf.d/cni.conf'
    for host in 1 2; do
        in_system $host sh -c 'cat >/root/new.deb && dpkg --install /root/new.deb' <"$package"
    done
    form_cluster in_system 1 2
    in_system 2 networkdb network create app
    in_system 2 podman run -d --name web --network app box sh -c "$(server web)"
}

teardown_file() {
    remove_systems 1 2 3
    testkit hosts down "$HOSTS"
}

@test "Podman 4 uses the network through CNI" {
    in_system 1 networkdb engine cni app
    in_system 1 podman run -d --name old --network app --network-alias former -p 8080:80 box sh -c "$(server old)"
    eventually prints web in_system 1 podman exec old wget -qO- web
    prints old in_system 2 podman exec web wget -qO- old
    prints old in_system 2 podman exec web wget -qO- former
    prints old on 2 curl -s -m 2 10.77.0.2:8080
    in_system 1 podman restart old
    eventually prints old in_system 2 podman exec web wget -qO- old
    in_system 1 podman run --rm box sleep 0
    in_system 1 networkdb status
    in_system 1 podman rm -f old
    eventually prints_no old in_system 2 networkdb ps
}

@test "containers of Podman and of a released agent reach each other by name" {
    local old=${RELEASED:?}/networkdb
    released on 4 sh -c "$(in_system 1 networkdb invite)" 3>&-
    ip netns add "$HOSTS-former"
    eventually on 4 "$old" attach --network app --name former --netns "/run/netns/$HOSTS-former"
    eventually in_system 2 podman run --rm --network app box ping -c 1 -W 1 former
    eventually prints web on 4 "$old" run --network app --name client -- curl -s -m 2 web
    in_system 2 networkdb status
    on 4 "$old" leave --force
    ip netns del "$HOSTS-former"
}

@test "a container with a user namespace has names and ports" {
    # A user namespace may mount proc only if another mount shows all of it.
    in_system 2 mount --mkdir --types proc proc /run/proc
    in_system 2 podman run -d --name mapped --network app --uidmap 0:100000:65536 -p 8081:80 box httpd -f -h /etc
    for _ in 1 2; do
        prints web in_system 2 podman exec mapped wget -qO- web
        eventually prints 'nameserver 127.0.0.11' on 1 curl -s -m 2 10.77.0.3:8081/resolv.conf
        in_system 2 podman restart mapped
    done
    in_system 2 podman rm -f mapped
}

@test "an address and a port are free after a failed start, an exit, and the death of the monitor" {
    local options=(--network app --ip "$(in_system 2 networkdb ps | awk '$1 == "web" { sub(/[0-9]+$/, 99, $4); print $4 }')" -p 8082:80)
    fails_with 'not found' in_system 2 podman run --name failed "${options[@]}" box missing
    in_system 2 podman run --name ended "${options[@]}" box sleep 0
    in_system 2 podman start --attach ended
    in_system 2 podman run -d --name killed "${options[@]}" box sh -c "$(server killed)"
    in_system 2 sh -c "kill -9 $(in_system 2 podman inspect --format '{{.State.ConmonPid}} {{.State.Pid}}' killed)"
    # Podman notices the death only now, and reports it as an error.
    in_system 2 podman stop killed || true
    in_system 2 podman start killed
    eventually prints killed on 1 curl -s -m 2 10.77.0.3:8082
    in_system 2 podman rm -f failed ended killed
    eventually prints_no 8082 in_system 2 nft list ruleset
}

@test "the steps of a build keep their network" {
    printf 'FROM localhost/box\nRUN sleep 65; wget -qO- web\n' | in_system 2 sh -c 'mkdir /root/empty; podman build --network app -f - /root/empty'
}

@test "the API of Podman is replaced if it hangs" {
    in_system 2 systemctl kill --signal STOP networkdb-podman.service
    in_system 1 networkdb network create later
    patiently in_system 2 podman network exists later
    in_system 1 networkdb network rm later
    eventually in_system 2 networkdb status
}

@test "an agent without systemd starts the API of Podman" {
    copy_program 3
    in_system 3 mv /run/systemd/system /run/systemd/hidden
    in_system 3 sh -c "$(in_system 1 networkdb invite)" 3>&-
    in_system 3 mv /run/systemd/hidden /run/systemd/system
    fails_with 'No files found' in_system 3 systemctl cat networkdb
    prints web in_system 3 podman run --rm --network app box wget -qO- web
    in_system 3 networkdb status
}

@test "the remedies work for names that Podman keeps for itself" {
    for name in podman private; do
        run -0 in_system 2 networkdb network create $name
        [[ $output == *"$name; podman"* ]]
        # For `private`, the finding quotes the error of Podman.
        OR_CODE=engine-network-missing follow 'engine-network-reserved network rm' in_system 2 "$name; podman"
    done
    eventually in_system 2 networkdb status
}

@test "rootless Podman says why it cannot create a network" {
    in_system 2 useradd --create-home --key SUB_UID_COUNT=0 --key SUB_GID_COUNT=0 user
    fails_with 'only root creates networks' in_system 2 runuser --login user -c 'podman --storage-driver vfs network create -d networkdb own'
}

@test "the removal of the package takes the networks back" {
    in_system 2 podman rm -f web
    for host in 1 2; do
        in_system $host dpkg --remove networkdb
        run -1 in_system $host podman network exists app
        in_system $host podman run --rm box sleep 0
    done
}
