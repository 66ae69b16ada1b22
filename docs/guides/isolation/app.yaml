# An application whose web server returns what its database answers. A second web server plays the database.
services:
  web:
    image: busybox
    restart: always
    stop_signal: SIGKILL
    command: [nc, -ll, -p, "80", -e, sh, -c, 'while read -r line && [ $${#line} -gt 1 ]; do :; done; printf "HTTP/1.0 200 OK\r\n\r\n"; wget -qO- http://db']
    expose: ["80"]
    labels:
      - traefik.enable=true
      - traefik.http.routers.${COMPOSE_PROJECT_NAME}.rule=Host(`${COMPOSE_PROJECT_NAME}.example.com`)

  db:
    image: busybox
    restart: always
    stop_signal: SIGKILL
    command: [sh, -c, 'mkdir -p /www; echo "data of ${COMPOSE_PROJECT_NAME}" >/www/index.html; exec httpd -f -h /www']

networks:
  default: {name: edge, external: true}
