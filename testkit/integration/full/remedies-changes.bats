# Commands for one service on both sides of a partition.

load ../helpers
load ../profiles
load ../cluster
load ../remedies

service() {
    on "$1" networkdb service "$2" --network app "${@:3}"
}

# Succeeds if both hosts list a service with exactly some ports: has_ports SERVICE PORTS
has_ports() {
    local host
    for host in 1 2; do
        [ "$(service "$host" inspect "$1" | awk '/port:/ { print $2 }' | sort | xargs)" = "$2" ] || return
    done
}

@test "changes of both sides merge, and the others are findings" {
    pair
    service 1 create -p 8080:80 -p 8081:80 web
    service 1 create old
    split
    service 1 update --publish-add 8201:80 --publish-rm 8080 --publish-rm 8081 web
    service 2 update --publish-add 8202:80 --publish-add 8081:81 WEB
    service 1 rm old
    service 2 update --publish-add 8300:80 old
    restart 1
    testkit hosts fault clear "$HOSTS"
    eventually has_ports web '8201:80/tcp 8202:80/tcp'
    follow 'two commands have set the port 8081/tcp' on 1
    follow 'was removed on host' on 2
    works 1 2
    has_ports web '8201:80/tcp 8202:80/tcp'
    fails_with 'not defined' service 2 inspect old
}
