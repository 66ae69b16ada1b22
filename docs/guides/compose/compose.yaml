# A counter of visits, with its database. Start `db` on one host, and `web` with --no-deps on any hosts.
name: visits

services:
  web:
    image: python:3-alpine
    restart: always
    command: [python3, /app.py]
    environment: {VERSION: "${VERSION:-1}"}
    volumes: ["./app.py:/app.py:ro,z"]
    depends_on: [db]
    labels:
      networkdb.service: visits
      networkdb.publish: "8080:8000"
    healthcheck:
      test: [CMD, python3, -c, "import socket; socket.create_connection(('127.0.0.1', 8000))"]
      interval: 2s
      start_period: 30s

  db:
    image: redis:7
    restart: always
    command: [redis-server, --dir, /data, --save, "60", "1", --protected-mode, "no"]
    volumes: ["data:/data"]

volumes:
  data:

networks:
  default:
    name: app
    external: true
