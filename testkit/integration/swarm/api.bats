# Services of swarm with labels for a proxy that reads swarm's API.

# bats file_tags=nightly, also:newer-dockers

load ../lib/helpers
load ../lib/engine
load ../lib/remedies
load swarm

setup() {
    strip_programs networkdb
    testkit hosts up "$HOSTS" --hosts 1 >/dev/null
    start_engine 1
    at 1 docker swarm init --advertise-addr 10.77.0.2
    init_cluster at 1
}

teardown() {
    at 1 docker swarm leave --force
    stop_engines 1
    testkit hosts down "$HOSTS"
}

# Succeeds if discovery lists a container with the label for Traefik, and with an address.
is_discovered() {
    at 1 curl -fsS --unix-socket "$socket" docker/containers/json |
        jq -e '.[] | select(.Labels["traefik.enable"]) | .NetworkSettings.Networks[].IPAddress | startswith("10.")'
}

@test "a note names the service whose address a proxy would miss, and leads to discovery" {
    at 1 networkdb network create --swarm web
    await_swarm_network web 1
    at 1 docker network create -d overlay old
    idle=(--detach --replicas 0 box sleep 1000)
    service create --name quiet1 --network web -l other=true "${idle[@]}"
    service create --name quiet2 --network web -l traefik.enable=false "${idle[@]}"
    service create --name quiet3 --network old -l traefik.enable=true "${idle[@]}"
    service create --name quiet4 --network web --network old -l traefik.swarm.network=old "${idle[@]}"
    service create --name later --network old -l prometheus-job=app "${idle[@]}"
    service update --detach --network-add web later
    service create --name shop --network web --stop-signal KILL -l traefik.enable=true box sleep 1000
    [ "$(at 1 docker inspect -f '{{range .NetworksAttachments}}{{.Addresses}}{{end}}' "$(at 1 docker service ps -q shop)")" = '[]' ]
    eventually has_note 'swarm-api-without-address: later; prometheus-job' at 1
    ALL=1 follow 'swarm-api-without-address' at 1 'service shop'
    socket=$(grep -o '/run/[^ ]*\.sock' <<<"$FINDING")
    eventually prints_no quiet at 1 networkdb status
    service update --label-rm traefik.enable --container-label-add traefik.enable=true shop
    eventually is_discovered
    eventually is_good_without 'any: shop' at 1
}
