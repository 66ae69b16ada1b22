# Three servers of the test service and a client that tests them:
#
#   docker compose run --rm test && docker compose down
#
# The exit code is that of the client's last command. With Debian's docker-compose 1.29 the command is `docker-compose`.
# Set E2E_IMAGE to use an existing image.
#
# Until `down`, the diagnostic server of the first one answers on loopback, at port 2000 or DIAGNOSTIC_PORT:
#
#   curl 'localhost:2000/networkpeers?nid=test'
#
# The test service has no access control, so put no real data into it.

x-e2e: &e2e
  image: ${E2E_IMAGE:-networkdb-e2e}
  build:
    context: .
    target: e2e

x-server: &server
  <<: *e2e
  command: [server, "8000"]
  environment:
    # Name of the nodes in logs. Their ids are still unique.
    TASK_ID: testdb
  networks:
    default:
      # The name that swarm gives to the tasks of a service.
      aliases: [tasks.testdb]

services:
  # Replicas cannot share a published port, so this server is a service of its own.
  first:
    <<: *server
    ports: ["127.0.0.1:${DIAGNOSTIC_PORT:-2000}:8000"]

  testdb:
    <<: *server
    deploy:
      replicas: 2

  ready:
    <<: *e2e
    command: [client, ready, testdb, "8000"]
    depends_on: [first, testdb]

  join:
    <<: *e2e
    command: [client, join, testdb, "8000"]
    depends_on:
      ready: {condition: service_completed_successfully}

  join-network:
    <<: *e2e
    command: [client, join-network, testdb, "8000", test]
    depends_on:
      join: {condition: service_completed_successfully}

  test:
    <<: *e2e
    command: [client, write-delete-unique-keys, testdb, "8000", test, tableBla, "3", "10"]
    depends_on:
      join-network: {condition: service_completed_successfully}
