# Commands for one service on both sides of a partition.

# bats file_tags=nightly

load ../lib/helpers
load ../lib/profiles
load ../lib/cluster
load ../lib/remedies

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
    follow 'service-changes-conflict' on 1 'port 8081/tcp'
    follow 'service-removed-and-changed' on 2
    works 1 2
    has_ports web '8201:80/tcp 8202:80/tcp'
    fails_with 'not defined' service 2 inspect old
}

@test "changes of a network merge in the same way" {
    pair
    for name in kept gone; do on 1 networkdb network create $name; done
    split
    on 1 networkdb network update --label one=1 --mtu 1300 app
    on 2 networkdb network update --label two=2 --mtu 1200 app
    on 1 networkdb network create --subnet 10.70.0.0/24 --internal both
    on 2 networkdb network create --subnet 10.70.0.0/24 --label two=2 both
    on 2 networkdb network update --label two=2 gone
    on 1 networkdb network rm kept gone
    # The later write of a record wins.
    for round in 1 2 3; do on 2 networkdb network update --label two=$round kept; done
    testkit hosts fault clear "$HOSTS"
    follow 'network-changes-conflict' on 1 'MTU; app'
    follow 'network-removed-and-kept' on 2
    follow 'network-removed-and-changed' on 2
    works 1 2
    for host in 1 2; do
        [ "$(on $host networkdb network inspect -o json app both | grep -c -e '"one": "1"' -e '"two": "2"' -e '"internal": true')" = 4 ]
    done
}

@test "commands that run at the same time on one host all count" {
    pair
    service 1 create web
    for number in 1 2 3 4 5 6; do
        service 1 update --publish-add 800$number:80 web &
        started+=($!)
        on 1 networkdb network update --label l$number=x app &
        started+=($!)
    done
    wait "${started[@]}"
    eventually has_ports web "$(echo 800{1..6}:80/tcp)"
    [ "$(on 1 networkdb network inspect -o json app | grep -c '"l[1-6]": "x"')" = 6 ]
    eventually has_note 'service-without-containers: web; app' on 2
    on 2 networkdb status --all | grep '^note: service web'
}
