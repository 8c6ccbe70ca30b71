# A three-node cluster: docker compose -f deploy/compose.yaml up --build --wait
#
# Clients on the host use localhost:9091 to 9093, and other containers use node1:9091 to node3:9091. The consoles are at
# https://localhost:8091/ to 8093. All need TLS and a login. This copies the CA and the password of the user `admin`:
#   docker compose -f deploy/compose.yaml cp node1:/etc/walrus/security/ca.pem .
#   docker compose -f deploy/compose.yaml cp node1:/etc/walrus/security/admin.password .
name: walrus

x-container: &container
  image: walrus
  # The image is built locally. An image of the same name in a registry is not ours.
  pull_policy: never
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-node: &node
  <<: *container
  depends_on:
    certificates: {condition: service_completed_successfully}
  environment:
    WALRUS_SECURITY_DIR: /etc/walrus/security
    WALRUS_SEEDS: node1:6000,node2:6000,node3:6000
    WALRUS_RAFT_HOST: 0.0.0.0
    WALRUS_ADMIN_HOST: 0.0.0.0
    # With these, walrus-cli logs in as admin in the health check and under `docker compose exec`.
    WALRUS_CLI_TLS_CA: /etc/walrus/security/ca.pem
    WALRUS_CLI_USER: admin
    WALRUS_CLI_PASSWORD_FILE: /etc/walrus/security/admin.password
  restart: unless-stopped
  # A stopping node hands over its partitions and fsyncs its records.
  stop_grace_period: 60s
  # This checks the whole cluster, so that `--wait` and dependent services wait until it has formed.
  healthcheck:
    test: [CMD, walrus-cli, cluster, status]
    interval: 5s
    timeout: 10s
    start_period: 60s

services:
  # Creates the nodes' certificate and the password of admin, unless they exist. The key of the CA is not kept.
  certificates:
    <<: *container
    # Only one service builds the image, because concurrent builds of one tag can conflict.
    build:
      context: ..
      dockerfile: deploy/Dockerfile
    entrypoint: [sh, -ec]
    command:
      - |
        [ ! -e /etc/walrus/security/complete ] || exit 0
        walrus-cli cert ca --dir /tmp/certs
        walrus-cli cert node nodes --dir /tmp/certs --host node1,node2,node3,localhost,127.0.0.1
        cp /tmp/certs/nodes/nodes/* /etc/walrus/security
        sync /etc/walrus/security/*
        touch /etc/walrus/security/complete
    network_mode: none
    tmpfs: [/tmp]
    volumes: ["security:/etc/walrus/security"]

  node1:
    <<: *node
    command: >-
      --node-id 1 --raft-advertise-host node1
      --listener inside=0.0.0.0:9091 --listener outside=0.0.0.0:19091,advertise=127.0.0.1:9091
    ports: ["127.0.0.1:9091:19091", "127.0.0.1:8091:8091"]
    volumes: ["node1:/var/lib/walrus", "security:/etc/walrus/security:ro"]

  node2:
    <<: *node
    command: >-
      --node-id 2 --raft-advertise-host node2
      --listener inside=0.0.0.0:9091 --listener outside=0.0.0.0:19091,advertise=127.0.0.1:9092
    ports: ["127.0.0.1:9092:19091", "127.0.0.1:8092:8091"]
    volumes: ["node2:/var/lib/walrus", "security:/etc/walrus/security:ro"]

  node3:
    <<: *node
    command: >-
      --node-id 3 --raft-advertise-host node3
      --listener inside=0.0.0.0:9091 --listener outside=0.0.0.0:19091,advertise=127.0.0.1:9093
    ports: ["127.0.0.1:9093:19091", "127.0.0.1:8093:8091"]
    volumes: ["node3:/var/lib/walrus", "security:/etc/walrus/security:ro"]

volumes:
  security:
  node1:
  node2:
  node3:
