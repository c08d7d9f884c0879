# A primary with one standby, and pgpool in front of them: docker compose -f samples/compose.yaml up
# (or podman-compose). The password is for testing only.
x-password: &password
  POSTGRES_PASSWORD: try-it-out

services:
  primary:
    image: postgres:18
    environment:
      <<: *password
      POSTGRES_INITDB_ARGS: --auth-host=scram-sha-256
    command: [postgres, -c, wal_level=replica, -c, max_wal_senders=10]
    # The image does not allow replication by default.
    configs:
      - source: replication
        target: /docker-entrypoint-initdb.d/replication.sh
        mode: 0755
    # Use TCP: during initialization a temporary server listens on the Unix socket.
    healthcheck:
      test: [CMD, pg_isready, -h, localhost, -U, postgres]
      interval: 2s
      retries: 60

  standby:
    image: postgres:18
    environment:
      PGPASSWORD: try-it-out
    user: postgres
    depends_on:
      primary:
        condition: service_healthy
    command:
      - sh
      - -c
      - |
        data=/tmp/data
        source="host=primary user=postgres application_name=standby"
        rm -rf $$data && pg_basebackup -d "$$source" -D $$data -R -X stream -c fast &&
        exec postgres -D $$data
    healthcheck:
      test: [CMD, pg_isready, -h, localhost, -U, postgres]
      interval: 2s
      retries: 60

  pgpool:
    image: pgpool
    build:
      context: ..
      dockerfile: samples/Containerfile
    depends_on:
      primary:
        condition: service_healthy
      standby:
        condition: service_healthy
    environment:
      PGPOOL_PARAMS_BACKEND_HOSTNAME0: primary
      PGPOOL_PARAMS_BACKEND_PORT0: "5432"
      PGPOOL_PARAMS_BACKEND_WEIGHT0: "1"
      PGPOOL_PARAMS_BACKEND_HOSTNAME1: standby
      PGPOOL_PARAMS_BACKEND_PORT1: "5432"
      PGPOOL_PARAMS_BACKEND_WEIGHT1: "1"
      PGPOOL_PARAMS_READ_CONSISTENCY: global
      PGPOOL_PARAMS_SR_CHECK_USER: postgres
      PGPOOL_PARAMS_SR_CHECK_PASSWORD: try-it-out
      PGPOOL_PARAMS_HEALTH_CHECK_PERIOD: "5"
      PGPOOL_PARAMS_HEALTH_CHECK_USER: postgres
      PGPOOL_PARAMS_HEALTH_CHECK_PASSWORD: try-it-out
      # auto_failback identifies the standby by this name.
      PGPOOL_PARAMS_AUTO_FAILBACK: "on"
      PGPOOL_PARAMS_BACKEND_APPLICATION_NAME1: standby
      PGPOOL_PARAMS_ALLOW_CLEAR_TEXT_FRONTEND_AUTH: "on"
      PCP_PASSWORD: try-it-out
    # The superuser's password is public, so other hosts must not connect.
    ports:
      - "127.0.0.1:9999:9999"
      - "127.0.0.1:9898:9898"

configs:
  replication:
    content: |
      #!/bin/sh
      echo "host replication all all scram-sha-256" >> "$$PGDATA/pg_hba.conf"
