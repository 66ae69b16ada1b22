# Host 1 has the Podman of root, and those of the users deploy and guest. Host 2 has attached containers. The last cases reboot host 1.

# bats file_tags=nightly, also:other-podmans

# shellcheck disable=SC2016 # The shells of the hosts expand the commands.

load ../lib/helpers
load ../lib/profiles
load ../lib/engine
load ../lib/system
load ../lib/podman
load ../lib/remedies

HOST1=10.77.0.2
HOST2=10.77.0.3

setup_file() {
    export HOSTS
    testkit hosts up "$HOSTS" --hosts 2 >/dev/null
    PODMAN_ROOT=$("$BATS_TEST_DIRNAME/../../../.ci/extend" "${TESTKIT_SUITE:-trixie}" "${FOR_ROOTLESS[@]}" podman-compose) start_podman 1
    copy_program 1
    in_system 1 sh -c 'cat >/srv/forged.py' <"$BATS_TEST_DIRNAME/forged.py"
    init_cluster in_system 1
    on 2 sh -c "$(root networkdb invite)" 3>&-
    root networkdb network create --subnet 10.60.0.0/22 --discovery app
    root networkdb network create --subnet 10.61.0.0/24 secret
    root networkdb network create --subnet 10.62.0.0/24 --isolated apart
    add_podman_user 1 deploy
    add_podman_user 1 guest
    container 2 app far
    echo far >"$BATS_FILE_TMPDIR/index.html"
    inside far busybox httpd -f -h "$BATS_FILE_TMPDIR" >/dev/null 2>&1 3>&- &
}

teardown_file() {
    remove_systems 1
    down
}

# Only the first case has a host without grants.
setup() {
    [[ $BATS_TEST_DESCRIPTION == 'a host without'* ]] || root networkdb engine grant deploy app
}

teardown() {
    [ -n "${BATS_TEST_COMPLETED:-}" ] || root sh -c 'networkdb status; networkdb ps; journalctl -o cat -u networkdb | tail -n 15' || true
    # A start that waits in the hook blocks the removal.
    root touch /tmp/go
    for user in deploy guest root; do as_user 1 $user podman rm --all --force --time 0 >/dev/null; done
}

root() { in_system 1 "$@"; }
deploy() { as_user 1 deploy "$@"; }
guest() { as_user 1 guest "$@"; }

# Starts a container that serves its name: start USER NAME OPTION...
start() {
    "$1" podman run -d --name "$2" "${@:3}" box sh -c "$(server "$2")"
}

# Prints the page that a container gets, or `closed`: fetch USER CONTAINER ADDRESS
fetch() {
    "$1" podman exec "$2" sh -c "timeout 5 wget -qO- $3 || echo closed"
}

# Succeeds if a command succeeds and prints a line that matches a pattern of `grep -E`: shows PATTERN COMMAND...
shows() {
    local printed
    printed=$("${@:2}") || { echo "$printed"; return 1; }
    grep -E "$1" <<<"$printed" || { echo "$printed"; return 1; }
}

# Requests an interface for a new namespace of a user, and prints the reply: forge USER NETWORK [COUNT]
forge() {
    "$1" podman unshare unshare --net python3 /srv/forged.py plug "$2" /proc/self/ns/net "${@:3}"
}

@test "a host without a grant has nothing for users, and a refused grant changes nothing" {
    fails_with 'there is no user deplyo' root networkdb engine grant deplyo app
    fails_with 'the cluster has no network ap' root networkdb engine grant deploy app ap
    fails_with 'root needs no grant' root networkdb engine grant root app
    fails_with 'deploy has no grant' root networkdb engine revoke deploy
    root test ! -e /run/systemd/networkdb-users -a ! -e /etc/systemd/user/networkdb-podman.socket
    fails_with 'network not found' deploy podman run --rm --network app box sleep 0
    root useradd visitor
    shows 'sudo loginctl enable-linger visitor' root networkdb engine grant visitor app
    prints 'User visitor can no longer use any network of the cluster on this host.' root networkdb engine revoke visitor
    prints '' root sh -c 'find /run/systemd/networkdb-users /etc/systemd/user -name "*.sock" -o -name "networkdb-podman*"'
    prints 'User deploy can use the network app on this host.' root networkdb engine grant deploy app
}

@test "two users and root have names, services, ports and the way out side by side" {
    root networkdb engine grant guest app
    start deploy web --network app --network-alias www -l networkdb.service=shop -p 8080:80
    start guest blog --network app --userns keep-id --user 0
    start root admin --network app
    eventually prints far fetch deploy web far
    prints blog fetch deploy web blog
    prints admin fetch guest blog admin
    prints web fetch root admin www
    eventually prints web fetch guest blog shop
    prints web on 2 curl -s -m 5 $HOST1:8080
    deploy podman exec web ping -c 1 -W 5 $HOST2
    prints web fetch deploy web host.containers.internal:8080
    eventually shows '^web +host1 +app .* shop +ready +podman:deploy$' on 2 networkdb ps
    shows '^podman:deploy [0-9.]+: connected; networks: app; endpoints: 1$' root networkdb engine status
    eventually root networkdb check web far
    eventually shows '"/blog"' root curl -s --unix-socket /run/networkdb/discovery/app/docker.sock localhost/containers/json
    eventually root networkdb status
    deploy podman rm -f web
    eventually prints_no '^web ' on 2 networkdb ps
    prints '' root sh -c 'ls /run/networkdb/users/$(id -u deploy)'
}

# Prints a command of the manual's section about rootless Podman: from_manual NUMBER
from_manual() {
    sed -n '/^## Run Podman without root/,/^## /{/^```sh/,/^```$/p}' "$BATS_TEST_DIRNAME/../../../docs/podman.md" | grep -v '^```' | sed -n "$1{s/^sudo //;p}" | grep .
}

@test "the manual's commands work" {
    root networkdb engine revoke deploy
    image | deploy podman import --quiet --change 'ENV PATH=/bin' --change "CMD [\"sh\", \"-c\", \"$(server Welcome)\"]" - docker.io/library/nginx
    root sh -ec "$(from_manual 1,2)"
    deploy sh -ec "$(from_manual 3)"
    eventually prints Welcome on 2 curl -s -m 5 $HOST1:8000
    eventually root sh -ec "$(from_manual 4)"
    eventually prints Welcome on 1 curl -s -m 5 $HOST2:80
    shows '^Disconnected web' root sh -ec "$(from_manual '5,$')"
    root networkdb service rm shop
}

@test "pods, health and the manual's file for podman-compose work" {
    # Without an image for the infra container, Podman 6 needs an overlay.
    deploy podman pod create --name pod --network app --infra-image localhost/box --infra-command '/bin/sleep 9999'
    start deploy member --pod pod -l networkdb.service=pods --health-cmd 'busybox ls /healthy' --health-interval disable --health-retries 1
    run -1 deploy podman healthcheck run member
    eventually shows '^pod .* pods +not-ready\(unhealthy\)' root networkdb ps
    deploy podman exec member mkdir /healthy
    deploy podman healthcheck run member
    eventually shows '^pod .* pods +(ready|healthy)' root networkdb ps
    deploy podman pod rm --force --time 0 pod
    sed -n '/^```yaml/,/^```$/p' "$BATS_TEST_DIRNAME/../../../docs/podman.md" |
        sed -e '/^```/d' -e "s,image: .*,image: box\n    command: [sh\, -c\, '$(server composed)']," | deploy sh -c 'mkdir -p shop; cat >shop/compose.yaml'
    deploy sh -c 'cd shop && podman-compose up -d'
    eventually prints composed deploy podman run --rm --network app box wget -qO- web
    deploy sh -c 'cd shop && podman-compose down'
}

@test "a user cannot see or enter another network" {
    deploy podman network exists app
    run -1 deploy podman network exists secret
    shows '"Ok"' forge deploy app
    shows 'deploy may not use the network secret; to allow it, run: sudo networkdb engine grant deploy secret' forge deploy secret
    # Its namespace has no process any more.
    patiently prints_no '^forged ' root networkdb ps
}

@test "a user cannot pass a namespace of others, or use their socket" {
    root networkdb engine grant guest app secret
    start guest blog --network secret
    shows 'does not belong to the user' deploy python3 /srv/forged.py plug app /proc/self/ns/net
    # Root opens the namespace of guest for both.
    local script='runuser -u "$0" -- python3 /srv/forged.py plug app - 3</proc/$1/ns/net' pid
    pid=$(guest podman inspect --format '{{.State.Pid}}' blog)
    shows 'does not belong to the user' root sh -c "$script" deploy "$pid"
    shows '"Ok"' root sh -c "$script" guest "$pid"
    fails_with 'Permission denied' deploy env OF="$(guest id -u)" python3 /srv/forged.py plug app /proc/self/ns/net
    root networkdb engine revoke guest
}

@test "a user cannot create or remove a network" {
    fails_with 'only root creates networks of the cluster; run: sudo networkdb network create own' deploy podman network create -d networkdb own
    deploy podman network create -d networkdb -o networkdb.id=0 --subnet 10.63.0.0/24 own
    deploy podman create --name keeper --network own box sleep 0
    fails_with 'deploy may not use the network own' deploy podman start keeper
    # The Podman of root defines a network that a container needs after 10 s.
    throughout 20 prints_no '\bown\b' root networkdb network ls
    deploy podman rm keeper
    root podman network create -d networkdb --subnet 10.64.0.0/24 made
    root networkdb engine grant deploy made
    deploy podman network prune --force
    eventually deploy podman network exists made
    throughout 5 shows '\bmade\b' root networkdb network ls
    # The same command of root removes it, and its grant.
    root podman network rm made
    eventually prints_no '\bmade\b' root networkdb network ls
    eventually prints_no made deploy podman network ls
    root networkdb network create --subnet 10.64.0.0/24 made
    shows 'may not use the network made' forge deploy made
    root networkdb network rm made
}

@test "a user cannot open a port through the agent, or pass the input rules" {
    start root admin --network app -l networkdb.service=office -l networkdb.publish=26:80
    start deploy web --network app -l networkdb.service=mail -l networkdb.publish=25:80 -p 8080:80
    eventually prints admin on 1 curl -s -m 2 $HOST2:26
    eventually prints web fetch root admin mail
    throughout 3 on 1 sh -c "! curl -s -m 2 $HOST2:25"
    await_remedy 'user-label-publishes' in_system 1
    root sh -c "$REMEDY"
    eventually prints web on 1 curl -s -m 2 $HOST2:25
    root networkdb service rm mail
    prints web on 2 curl -s -m 2 $HOST1:8080
    root nft 'add table inet own; add chain inet own input { type filter hook input priority 0; }; add rule inet own input tcp dport 8080 drop'
    run -28 on 2 curl -s -m 2 $HOST1:8080
    root nft delete table inet own
}

@test "a user cannot choose the project" {
    root networkdb engine grant deploy apart
    start root db --network apart -l networkdb.identity=shop/db -l networkdb.allow=shop/web
    start root open --network apart -l networkdb.identity=shop/open -l networkdb.allow=user.deploy/web
    start root namesake --network apart -l networkdb.identity=deploy/db
    start root real --network apart -l networkdb.identity=shop/web
    start deploy fake --network apart -l networkdb.identity=shop/web
    eventually prints db fetch root real db
    eventually prints open fetch deploy fake open
    prints closed fetch deploy fake db
    prints closed fetch deploy fake namesake
    root networkdb engine revoke deploy apart
}

@test "a user's faults are notes, and a user who stalls delays nobody" {
    root networkdb engine grant guest app
    start deploy odd --network app -l networkdb.servce=web
    eventually is_good_with 'user-podman: deploy; container odd' root
    deploy podman rm -f odd
    deploy systemd-run --user --unit stall python3 /srv/forged.py stall
    local answer
    for answer in huge many silent; do
        deploy systemd-run --user --unit "api-$answer" python3 /srv/forged.py api $answer
        # The agent reads Podman again after each grant.
        eventually deploy sh -c "ss -xlp | grep -q python3"
        root networkdb engine grant deploy app
        [ $answer != huge ] || patiently is_good_with 'user-podman: deploy; more than; bytes' root
        [ $answer != many ] || patiently is_good_with 'user-podman: deploy; more than 512 entries' root
        [ $answer = silent ] || deploy systemctl --user stop "api-$answer"
    done
    eventually prints far guest podman run --rm --network app box wget -qO- far
    root timeout 20 networkdb engine status
    eventually root networkdb status
    deploy sh -c 'systemctl --user stop stall api-silent; systemctl --user restart networkdb-podman.socket'
}

@test "a user's containers make no host bad, and hide no fault of root's" {
    root networkdb engine grant deploy apart
    root networkdb service create --network app --publish 27:81 deaf
    start root twin --network secret
    start deploy twin --network app -l networkdb.allow=all -l networkdb.service=deaf
    start root store --network apart -l networkdb.identity=shop/web -l networkdb.service=mixed -l networkdb.scheduler=rr
    start deploy rival --network apart -l networkdb.service=mixed -l networkdb.scheduler=sh
    start deploy unready --network app -l networkdb.service=unready -l networkdb.check=81
    start deploy altered --network app --cap-add NET_ADMIN
    deploy podman exec altered busybox ip link set eth0 address 02:00:00:00:00:01
    start deploy broken --network app --cap-add NET_ADMIN
    deploy podman exec broken sh -c 'busybox ip link delete gw0; busybox ip link set eth0 down mtu 600'
    local note
    # All have one code, so only their words tell them apart.
    for note in 'container twin has no effect' 'several projects' 'asks for the scheduler rr' \
        'altered; is unreachable' 'none is ready' 'serves nobody'; do
        patiently is_good_with "user-podman: deploy; $note" root
    done
    patiently is_good_with 'user-podman: deploy; 27/tcp; serves nobody' on 2
    throughout 5 root networkdb status --all
    root podman rm -f twin
    start root twin --network app -l networkdb.allow=all -l networkdb.service=deaf
    start root blog --network apart -l networkdb.identity=blog/web -l networkdb.service=mixed
    for code in access-label-unused service-in-several-projects port-serves-nobody; do patiently has_finding $code root; done
    patiently has_finding port-serves-nobody on 2
    root podman rm -f twin blog
    deploy podman rm --all --force --time 0
    eventually root networkdb service rm deaf
    root networkdb engine revoke deploy apart
    patiently root networkdb status --all
}

@test "a note says that -p does not work if Podman 6 forwards ports with pasta" {
    deploy sh -c 'printf "[network]\nrootless_port_forwarder = \"pasta\"\n" >>.config/containers/containers.conf'
    deploy systemctl --user stop networkdb-podman.service
    root networkdb service create --network app --publish 28:80 pasta
    start deploy web --network app -p 8080:80 -l networkdb.service=pasta
    eventually prints web on 2 curl -s -m 5 $HOST1:28
    if [[ $(deploy podman --version) == *' version '[45].* ]]; then
        # These versions ignore the setting.
        prints web on 2 curl -s -m 5 $HOST1:8080
        is_good_without user-ports-not-forwarded root
    else
        eventually is_good_with 'user-ports-not-forwarded: web' root
        run ! on 2 curl -s -m 5 $HOST1:8080
    fi
    deploy podman rm -f web
    eventually is_good_without user-ports-not-forwarded root
    deploy sh -c 'sed -i "/^.network/,\$d" .config/containers/containers.conf; systemctl --user stop networkdb-podman.service'
    start deploy web --network app -p 8080:80
    eventually prints web on 2 curl -s -m 5 $HOST1:8080
    throughout 5 is_good_without user-ports-not-forwarded root
    root networkdb service rm pasta
}

@test "a link to the socket of root's Podman is not followed" {
    deploy sh -c 'ln -sf /run/networkdb-podman.sock $XDG_RUNTIME_DIR/networkdb-podman.sock'
    root networkdb engine grant deploy app
    patiently is_good_with "user-podman: deploy; not the user's own" root
    root podman network exists secret
    deploy sh -c 'rm $XDG_RUNTIME_DIR/networkdb-podman.sock; systemctl --user restart networkdb-podman.socket'
}

@test "revoke disconnects at once, and the end of all processes frees the names" {
    root networkdb engine grant guest app
    start deploy web --network app -l networkdb.service=gone
    start guest blog --network app
    eventually prints web fetch guest blog gone
    prints 'Disconnected web. User deploy can no longer use any network of the cluster on this host.' root networkdb engine revoke deploy
    eventually has_event 'grant-given: app; guest' root
    eventually has_event 'grant-ended: all networks; deploy' root
    prints_no 'eth0|gw0' deploy podman exec web busybox ip link
    prints_no '^web ' root networkdb ps
    eventually prints_no gone root networkdb service ls
    fails_with 'deploy may not use the network app' deploy podman restart web
    prints far fetch guest blog far
    root pkill -KILL --uid guest
    patiently prints_no '^blog ' root networkdb ps
    root sh -c 'systemctl restart user@$(id -u guest)'
}

@test "a slow start has its network, also if the agent restarts or the start is interrupted" {
    # Podman runs the hook after it has connected the container, like its work on volumes.
    root sh -c 'rm -f /tmp/go; mkdir -p /srv/hooks; cat >/srv/hooks/wait; chmod 755 /srv/hooks/wait' <<'END'
#!/bin/sh
touch "/tmp/waits-$$"
until [ -e /tmp/go ]; do sleep 0.2; done
exec cat
END
    root sh -c 'cat >/srv/hooks/wait.json' <<<'{"version": "1.0.0", "hook": {"path": "/srv/hooks/wait"}, "when": {"always": true}, "stages": ["precreate"]}'
    local user starts=()
    for user in deploy root; do
        $user podman create --name "slow-$user" --network app box sh -c "$(server "slow-$user")"
        $user podman --hooks-dir /srv/hooks start "slow-$user" 3>&- &
        starts+=($!)
    done
    eventually prints 2 root sh -c 'ls /tmp | grep -c ^waits-'
    throughout 20 shows '^slow-deploy ' root networkdb ps
    root systemctl restart networkdb
    throughout 20 prints_no 'its endpoint is removed' root journalctl -o cat _SYSTEMD_INVOCATION_ID="$(root systemctl show --value -p InvocationID networkdb)"
    root touch /tmp/go
    for user in "${starts[@]}"; do wait "$user"; done
    for user in deploy root; do eventually prints far fetch $user "slow-$user" far; done

    root sh -c 'rm /tmp/go /tmp/waits-*'
    deploy podman create --name again --network app box sh -c "$(server again)"
    deploy sh -c 'echo $$ >starter; exec podman --hooks-dir /srv/hooks start again' 3>&- &
    eventually root sh -c 'ls /tmp/waits-*'
    deploy sh -c 'kill -KILL $(cat starter)'
    throughout 70 shows '^again ' root networkdb ps
    root touch /tmp/go
    deploy podman start again
    eventually prints far fetch deploy again far
}

@test "a container that is killed together with conmon frees its name" {
    start deploy web --network app
    deploy sh -c 'podman unshare kill -KILL $(podman inspect --format "{{.State.ConmonPid}} {{.State.Pid}}" web)'
    patiently prints_no '^web ' root networkdb ps
}

@test "a user's container reaches the same programs of the host as root's" {
    root sh -c 'mkdir -p /srv/own; echo own >/srv/own/index.html'
    root systemd-run --unit own python3 -m http.server --bind $HOST1 --directory /srv/own 9101
    root systemd-run --unit local python3 -m http.server --bind 127.0.0.1 --directory /srv/own 9102
    for user in root deploy; do
        start $user "of-$user" --network app
        eventually prints own fetch $user "of-$user" host.containers.internal:9101
        prints closed fetch $user "of-$user" host.containers.internal:9102
    done
    # The host gets another first address.
    root ip address add 198.51.100.7/32 dev lo
    root systemd-run --unit new python3 -m http.server --bind 198.51.100.7 --directory /srv/own 9103
    eventually prints own fetch deploy of-deploy host.containers.internal:9103
    root ip address delete 198.51.100.7/32 dev lo
    root systemctl stop own local new
}

@test "a reload of the network keeps the address, and a chosen MAC address is refused" {
    start deploy web --network app --ip 10.60.3.200
    deploy podman network reload web
    shows 10.60.3.200 deploy podman exec web busybox ip address
    eventually prints far fetch deploy web far
    fails_with 'cannot choose its MAC address' deploy podman run --rm --network app --ip 10.60.3.201 --mac-address 02:42:0a:3c:03:c8 box sleep 0
}

@test "a container that crashes while the agent is down is started, unless the user has stopped it" {
    start deploy always --network app --restart always
    start deploy failing --network app --restart on-failure
    start deploy stopped --network app --restart always
    start deploy once --network app
    root systemctl stop networkdb
    deploy sh -c 'podman unshare kill -KILL $(podman inspect --format "{{.State.Pid}}" always failing stopped once)'
    # Each restart by Podman waits 2 s for the agent, and fails.
    sleep $((5 * SLOWNESS))
    deploy podman stop stopped
    prints '' deploy podman ps --quiet
    root systemctl start networkdb
    eventually prints far fetch deploy always far
    eventually prints far fetch deploy failing far
    throughout 5 prints_no 'stopped|once' deploy podman ps --format '{{.Names}}'
    # A container that has started is no longer marked.
    deploy sh -c 'test ! -e $XDG_RUNTIME_DIR/networkdb-refused-$(podman inspect --format "{{.Id}}" failing)'
}

@test "labels work after a reset of Podman" {
    start deploy old --network app -l networkdb.service=old
    eventually shows '^old .* old +ready' root networkdb ps
    deploy podman system reset --force
    image | deploy podman import --quiet --change 'ENV PATH=/bin' --change 'STOPSIGNAL KILL' - box
    eventually deploy podman network exists app
    start deploy new --network app -l networkdb.service=new
    PATIENCE=30 patiently shows '^new .* new +ready' root networkdb ps
}

@test "a note names a container that a new grant has not connected again" {
    start deploy web --network app
    shows '^User deploy did not have the network secret' root networkdb engine revoke deploy secret
    root networkdb engine revoke deploy app secret
    eventually has_event 'grant-ended: app; deploy' root
    lacks_event 'grant-ended: secret; deploy' root
    root networkdb engine grant deploy app
    PATIENCE=30 patiently is_good_with 'user-podman: deploy; container web; it was disconnected' root
    [[ $FINDING == *': sudo -iu deploy podman restart web' ]]
    deploy podman restart web
    eventually prints far fetch deploy web far
    eventually is_good_without 'user-podman: container web' root
}

@test "a Quadlet unit is reported if it keeps crashing, and not if its user restarts it again and again" {
    unit() {
        deploy sh -c "mkdir -p .config/containers/systemd; cat >.config/containers/systemd/$1.container" <<END
[Quadlet]
DefaultDependencies=false
[Unit]
StartLimitIntervalSec=0
[Container]
ContainerName=$1
Image=localhost/box
Network=app
Exec=sh -c "$2"
[Service]
Restart=always
RestartSec=1
$3
END
        deploy sh -c "systemctl --user daemon-reload && systemctl --user start --no-block $1"
    }
    # Podman has no event of this stop. It can also lose that of its own.
    unit quick "trap 'exit 1' TERM; sleep 1000 & wait" $'ExecStop=-podman exec quick sh -c "kill 1"\nExecStop=sleep 1'
    for _ in {1..8}; do
        eventually shows '^quick ' root networkdb ps
        deploy systemctl --user restart quick
        prints_no 'keeps crashing' root sh -c 'networkdb status --all || true'
    done
    unit broken 'sleep 2; exit 7' ''
    eventually --within 90 shows 'container broken.* keeps crashing, with exit code 7' root sh -c 'networkdb status --all || true'
    prints_no 'quick.* keeps crashing' root networkdb events
    deploy sh -c 'systemctl --user stop quick broken; rm .config/containers/systemd/*.container'
}

@test "containers outlive a restart of the agent, and a Quadlet unit waits for a late agent at boot" {
    deploy sh -c 'mkdir -p .config/containers/systemd; cat >.config/containers/systemd/web.container' <<END
[Quadlet]
DefaultDependencies=false
[Container]
ContainerName=web
Image=localhost/box
Network=app
Exec=sh -c '$(server web)'
[Install]
WantedBy=default.target
END
    deploy sh -c 'systemctl --user daemon-reload && systemctl --user start web'
    root systemctl restart networkdb
    eventually prints far fetch deploy web far
    root sh -c 'mkdir -p /etc/systemd/system/networkdb.service.d; cat >/etc/systemd/system/networkdb.service.d/late.conf' <<'END'
[Service]
TimeoutStartSec=60
ExecStartPre=/bin/sleep 20
END
    reboot 1
    root rm /etc/systemd/system/networkdb.service.d/late.conf
    root systemctl daemon-reload
    patiently prints far fetch deploy web far
    prints 0 deploy systemctl --user show --value --property NRestarts web
    deploy sh -c 'systemctl --user stop web; rm .config/containers/systemd/web.container'
}

@test "a host that leaves ends its grants" {
    root networkdb leave --force --disconnect
    run -1 deploy podman network exists app
    prints '' root sh -c 'find /run/systemd/networkdb-users /etc/systemd/user -name "*.sock" -o -name "networkdb-podman*"'
}
