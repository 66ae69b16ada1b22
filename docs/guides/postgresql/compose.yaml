# One member of etcd and one of PostgreSQL. The file .env has the number of the host, and the password.
name: pg

services:
  etcd:
    image: quay.io/coreos/etcd:v3.5.16
    container_name: etcd${NUMBER:?set it in .env}
    restart: always
    labels: {networkdb.service: etcd, networkdb.check: "http:2379/health"}
    volumes: ["etcd:/data"]
    environment:
      ETCD_NAME: etcd${NUMBER}
      ETCD_DATA_DIR: /data
      ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
      ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd${NUMBER}:2380
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd${NUMBER}:2379
      ETCD_INITIAL_CLUSTER: etcd1=http://etcd1:2380,etcd2=http://etcd2:2380,etcd3=http://etcd3:2380

  db:
    build: .
    container_name: db${NUMBER}
    restart: always
    stop_grace_period: 1m
    labels: {networkdb.service: "primary,replica"}
    volumes: ["db:/var/lib/postgresql/data", "./patroni.yml:/etc/patroni.yml:ro,z"]
    environment:
      PATRONI_NAME: db${NUMBER}
      PATRONI_RESTAPI_CONNECT_ADDRESS: db${NUMBER}:8008
      PATRONI_RESTAPI_USERNAME: patroni
      PATRONI_RESTAPI_PASSWORD: ${DB_PASSWORD:?set it in .env}
      PATRONI_POSTGRESQL_CONNECT_ADDRESS: db${NUMBER}:5432
      PATRONI_SUPERUSER_USERNAME: postgres
      PATRONI_SUPERUSER_PASSWORD: ${DB_PASSWORD}
      PATRONI_REPLICATION_USERNAME: replicator
      PATRONI_REPLICATION_PASSWORD: ${DB_PASSWORD}
      PGPASSWORD: ${DB_PASSWORD}

networks:
  default: {name: data, external: true}

volumes:
  etcd:
  db:
