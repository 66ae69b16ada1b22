# A Compose application on some hosts, whose `web` keeps sending rows to `db`. RUNNER is `at` or `in_system`.
# shellcheck disable=SC2016 # The shells of the containers and hosts expand the commands.

# Writes the Compose file of a host: write_shop HOST [SETTING-OF-WEB...]
write_shop() {
    "$RUNNER" "$1" sh -c 'mkdir -p /var/lib/shop; cat >/var/lib/shop/compose.yaml' <<END
services:
  web:
    image: box
    restart: always
    stop_signal: SIGKILL
    depends_on: [db]
    command: [sh, -c, 'nc -ll -p 80 -e true & while :; do echo host$1 | nc -w 1 db 80 || echo failed; sleep 0.1; done']
    ${2:-}
    ${3:-}
  db:
    image: box
    restart: always
    stop_signal: SIGKILL
    volumes: ["data:/data"]
    command: [nc, -ll, -p, "80", -e, sh, -c, 'read -r row && echo \$\$row >>/data/rows; echo stored']
volumes:
  data:
networks:
  default:
    driver: networkdb
    ipam: {driver: networkdb}
END
}

# Runs Compose with that file: shop HOST ARGUMENT...
shop() {
    "$RUNNER" "$1" docker-compose -p shop -f /var/lib/shop/compose.yaml "${@:2}"
}

# Prints the number of rows in the volume of a host, or only of those from one host: rows HOST [FROM]
rows() {
    "$RUNNER" "$1" sh -c 'cat /var/lib/docker/volumes/shop_data/_data/rows 2>/dev/null | grep -c "^host$0" || true' "${2:-}"
}

# Prints the number of rows that the `web` of a host has tried to send: attempts HOST
attempts() {
    "$RUNNER" "$1" sh -c 'docker logs "$(docker ps -q --filter label=com.docker.compose.service=web)" 2>/dev/null | wc -l'
}

# Succeeds if a command prints at least a number: is_at_least NUMBER COMMAND...
is_at_least() {
    (($("${@:2}") >= $1))
}

# Waits until the number that a command prints has risen by 15: rises COMMAND...
rises() {
    eventually --within 90 is_at_least $(($("$@") + 15)) "$@"
}

# Waits until the database of a host has got further rows from some hosts: gets_rows HOST FROM...
gets_rows() {
    local from
    for from in "${@:2}"; do
        rises rows "$1" "$from" || return
    done
}

# Succeeds if the cluster is good, and has no note about names.
has_no_note() {
    ALL=1 is_good_without 'volume-on-several-hosts|volume-not-shared|name-withheld|name-lost' "$RUNNER" 1
}
