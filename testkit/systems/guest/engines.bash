# shellcheck shell=bash
# Checks the package with Docker and Podman under a security module. The script of the module defines these functions:
#
#   is_confined ENGINE  succeeds if the module confines the engine's container
#   provoke_denial      has the module refuse to read the file /tmp/canary
#   denials             prints the denials that concern us
# shellcheck source=hosts.bash
. /opt/check/hosts.bash
trap '(($? == 0)) || { describe_cluster; journalctl -o cat -u "networkdb*" -u docker | last_events; denials; }' EXIT

# Starts a server. It has the name of its engine, as has its page. Labels define its service: start_container ENGINE SERVICE-PORT PORT
start_container() {
    mkdir -p "/tmp/$1"/{bin,www}
    cp /bin/busybox "/tmp/$1/bin"
    echo "$1" >"/tmp/$1/www/index.html"
    tar -C "/tmp/$1" -c . | "$1" import --change 'ENV PATH=/bin' - box >/dev/null 2>&1
    eventually "$1" network inspect app
    "$1" run -d --name "$1" --network app -p "$3:80" --label "networkdb.service=$1-service" --label "networkdb.publish=$2:80" \
        box busybox httpd -f -h /www >/dev/null
    is_confined "$1"
}

# Fails if there is a denial. One on purpose shows that the log gets them, and that all earlier ones have arrived.
has_no_denial() {
    local found
    touch /tmp/canary
    provoke_denial
    eventually has_canary
    found=$(denials | sed /canary/d)
    [ -z "$found" ] || { echo 'there are denials; the report ends with them' && return 1; }
    prints '' sed -En '/audit_lost|kauditd.*suppressed/{p;q}' <(dmesg)
    passed 'no denial, except the one on purpose'
}

has_canary() {
    [[ $(denials) == *canary* ]]
}

check_engines() {
    local engine
    # Earlier denials are the system's own.
    dmesg --clear
    dpkg --install /opt/check/networkdb.deb >/dev/null
    form_cluster
    systemctl --quiet is-active networkdb.service networkdb-shim.service
    passed "$(uname -sr), $(docker --version), $(podman --version)"

    serve 2 far 8000
    start_container docker 8001 9001
    start_container podman 8002 9002
    for engine in docker podman; do
        reaches $engine visit 2
        reaches far $engine exec $engine
    done
    reaches podman docker exec docker
    reaches docker podman exec podman
    is_published far 8000
    is_published docker 8001
    is_published podman 8002
    eventually prints 'docker podman' on client curl -fsS -m 20 $HOST1:9001 $HOST1:9002
    passed 'the ports of -p answer with both engines'
    has_used_ipvs
    is_well
    has_no_denial
}
