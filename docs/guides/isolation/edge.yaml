# Traefik, for all applications in the network `edge`.
name: edge

services:
  proxy:
    image: traefik:3
    restart: always
    command:
      - --providers.docker.endpoint=unix:///discovery/docker.sock
      - --providers.docker.exposedByDefault=false
      - --entryPoints.web.address=:80
    ports: ["8080:80"]
    volumes: ["/run/networkdb/discovery/edge:/discovery:ro"]
    security_opt: ["label=disable"]

networks:
  default: {name: edge, external: true}
