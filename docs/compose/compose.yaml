# Three services that find each other by name, on one host or on many:
#
#   host1$ docker compose up -d --scale web=2    # all three, and two replicas of `web`
#   host2$ docker compose up -d web              # a third replica
#
#   $ curl http://ANY-HOST:8080
#   web api db
#
# Each host must be in the cluster, and have this file in a directory of the same name.

x-service: &service
  image: ${IMAGE:-busybox}
  restart: always
  # Serves its name, and the page of the next service.
  command:
    - sh
    - -c
    - |
      mkdir -p /www/cgi-bin
      echo '#!/bin/sh
      echo; echo $$NAME $$([ -z "$$NEXT" ] || wget -qO- "http://$$NEXT")' >/www/cgi-bin/index.cgi
      chmod +x /www/cgi-bin/index.cgi
      exec httpd -f -h /www

services:
  web:
    <<: *service
    environment: {NAME: web, NEXT: api}
    labels:
      networkdb.service: web
      networkdb.publish: "8080:80"
  api:
    <<: *service
    environment: {NAME: api, NEXT: db}
  db:
    <<: *service
    environment: {NAME: db}

networks:
  default:
    driver: networkdb
    ipam:
      driver: networkdb
