# The names and passwords come from compose.yaml.
scope: pg
restapi: {listen: "0.0.0.0:8008"}
etcd3: {hosts: ["etcd1:2379", "etcd2:2379", "etcd3:2379"]}

bootstrap:
  initdb: [data-checksums]
  dcs:
    ttl: 20
    loop_wait: 2
    retry_timeout: 8
    # A commit waits for the replica, unless that is down.
    synchronous_mode: true
    postgresql: {use_pg_rewind: true}

postgresql:
  listen: 0.0.0.0:5432
  data_dir: /var/lib/postgresql/data/pgdata
  pgpass: /var/run/postgresql/pgpass
  pg_hba:
    - host all all all scram-sha-256
    - host replication replicator all scram-sha-256
