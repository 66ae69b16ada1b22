# Prometheus, in the network whose containers it scrapes.
services:
  prometheus:
    image: prom/prometheus
    restart: always
    ports: ["127.0.0.1:9090:9090"]
    extra_hosts: ["host.docker.internal:host-gateway"]
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro,z
      - ./alerts.yml:/etc/prometheus/alerts.yml:ro,z
      - ./read.token:/etc/prometheus/read.token:ro,z
      - /run/networkdb/discovery/app:/discovery:ro
    # SELinux would keep the container from the socket.
    security_opt: ["label=disable"]

networks:
  default:
    name: app
    external: true
