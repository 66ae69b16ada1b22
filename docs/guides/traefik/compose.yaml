# A web application behind Traefik, with a database. Start each service on the hosts that should run it.
name: shop

services:
  proxy:
    image: traefik:3
    restart: always
    command:
      - --providers.docker.endpoint=unix:///discovery/docker.sock
      - --providers.docker.exposedByDefault=false
      - --providers.providersThrottleDuration=500ms
      - --entryPoints.web.address=:80
    ports: ["80:80"]
    # Mount the directory, because a restart of the agent replaces the socket.
    volumes: ["/run/networkdb/discovery/app:/discovery:ro"]
    # SELinux would keep the container from the socket.
    security_opt: ["label=disable"]

  web:
    image: python:3-alpine
    restart: always
    command: [python3, /app.py]
    volumes: ["./app.py:/app.py:ro,z"]
    expose: ["8000"]
    labels:
      traefik.enable: "true"
      traefik.http.routers.shop.rule: Host(`shop.example.com`)
      prometheus.scrape: "true"

  db:
    image: postgres:17
    restart: always
    environment: {POSTGRES_PASSWORD: "${DB_PASSWORD:-}"}
    volumes: ["data:/var/lib/postgresql/data"]

volumes:
  data:

networks:
  default:
    name: app
    external: true
