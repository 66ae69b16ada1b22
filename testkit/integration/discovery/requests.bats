# Each request of testkit/released/discovery.txt gets the same answer from the socket of discovery as from Docker.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/engine

setup_file() {
    export HOSTS
    routed_hosts 1
    start_engine 1
    init_cluster at 1
}

teardown_file() {
    stop_engines 1
    testkit hosts down "$HOSTS"
}

# Prints the status of an answer, and the names in it: answer SOCKET PATH
answer() {
    local printed status=0
    # A stream of events does not end.
    printed=$(at 1 curl -sSgi --max-time 3 --unix-socket "$1" "http://docker${2//\"/%22}" 2>/dev/null) || status=$?
    ((status == 0 || status == 28)) || return
    head -n 1 <<<"$printed"
    case $2 in
    /containers/* | /networks*) grep -oE '"Names?":\[?"/?(app|web|db)"|"IPv[46]Address":"[^"]*"' <<<"$printed" | sort -u ;;
    /events*) sed '1,/^\r$/d' <<<"$printed" ;;
    esac
}

@test "discovery answers the requests of earlier releases as Docker does" {
    socket=/run/networkdb/discovery/app/docker.sock
    at 1 networkdb network create app --subnet 10.9.0.0/24 --subnet fd00:9::/64 --discovery --label tier=front
    eventually at 1 docker network inspect app
    for name in web db; do at 1 docker run -d --name $name --network app box sleep 600; done
    now=$(($(date +%s) + 1))
    eventually sh -c "[ \$(date +%s) -gt $((now + 2)) ]"
    eventually at 1 test -S $socket
    # The history of events begins with the first client.
    eventually at 1 docker -H unix://$socket inspect web db
    while read -r path; do
        path=${path/NOW/$now}
        diff <(answer /run/docker.sock "$path") <(answer $socket "$path") || wrong+=" $path"
    done < <(grep ^/ "$BATS_TEST_DIRNAME/../../released/discovery.txt")
    echo "other answers than Docker's:${wrong:-}"
    [ -z "${wrong:-}" ]
    answer $socket '/containers/json?filters={"status":["running","restarting"]}' | grep /web
    answer $socket /networks/app | grep '"IPv6Address":"fd00:9::.*/64"'
    answer $socket "/events?since=$((now - 3600))" | grep ' 400 '
    prints_no app answer $socket '/networks?filters={"label":["tier=back"]}'
}
