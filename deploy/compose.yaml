# A three-node cluster: docker compose -f deploy/compose.yaml up --build --wait
#
# Clients on the host use localhost:9091 to 9093, and other containers use node1:9091 to node3:9091. The consoles are at
# http://localhost:8091/ to 8093. The nodes run with --insecure, without TLS or logins, so the ports are published on
# loopback only.
name: walrus

x-node: &node
  image: walrus
  # The image is built locally. An image of the same name in a registry is not ours.
  pull_policy: never
  environment:
    WALRUS_SEEDS: node1:6000,node2:6000,node3:6000
    WALRUS_RAFT_HOST: 0.0.0.0
    WALRUS_ADMIN_HOST: 0.0.0.0
  restart: unless-stopped
  # A stopping node hands over its partitions and fsyncs its records.
  stop_grace_period: 60s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # This checks the whole cluster, so that `--wait` and dependent services wait until it has formed.
  healthcheck:
    test: [CMD, walrus-cli, cluster, status]
    interval: 5s
    timeout: 10s
    start_period: 60s

services:
  node1:
    <<: *node
    # Only one service builds the image, because concurrent builds of one tag can conflict.
    build:
      context: ..
      dockerfile: deploy/Dockerfile
    command: >-
      --insecure --node-id 1 --raft-advertise-host node1
      --listener inside=0.0.0.0:9091 --listener outside=0.0.0.0:19091,advertise=127.0.0.1:9091
    ports: ["127.0.0.1:9091:19091", "127.0.0.1:8091:8091"]
    volumes: ["node1:/var/lib/walrus"]

  node2:
    <<: *node
    command: >-
      --insecure --node-id 2 --raft-advertise-host node2
      --listener inside=0.0.0.0:9091 --listener outside=0.0.0.0:19091,advertise=127.0.0.1:9092
    ports: ["127.0.0.1:9092:19091", "127.0.0.1:8092:8091"]
    volumes: ["node2:/var/lib/walrus"]

  node3:
    <<: *node
    command: >-
      --insecure --node-id 3 --raft-advertise-host node3
      --listener inside=0.0.0.0:9091 --listener outside=0.0.0.0:19091,advertise=127.0.0.1:9093
    ports: ["127.0.0.1:9093:19091", "127.0.0.1:8093:8091"]
    volumes: ["node3:/var/lib/walrus"]

volumes:
  node1:
  node2:
  node3:
