# Three nodes, with the same ports on this machine as `make cluster-bootstrap`:
#
#   docker compose -p walrus -f scripts/docker/docker-compose.yml up --build
#   walrus-cli --addr 127.0.0.1:9091 register logs
#
# Clients on this machine use localhost:9091 to 9093, and other containers use node1:9092 to node3:9092.
# The status pages are http://127.0.0.1:8091/ to 8093. All ports are published on loopback only: there is no
# authentication. The default profile of newer Docker forbids io_uring; the brokers notice and use the blocking backend.

x-node: &node
  image: walrus
  build:
    context: ../..
    dockerfile: scripts/docker/Dockerfile
  restart: unless-stopped
  # A stopping node first hands its partitions to the others.
  stop_grace_period: 30s
  healthcheck:
    test: ["CMD", "walrus-cli", "--addr", "127.0.0.1:9092", "ping"]
    interval: 2s
    timeout: 3s
    retries: 30

services:
  node1:
    <<: *node
    command: >-
      --node-id 1 --data-dir /data --seeds node1:6000,node2:6000,node3:6000
      --listener inside=0.0.0.0:9092 --listener outside=0.0.0.0:19092,advertise=localhost:9091
      --raft-host 0.0.0.0 --raft-advertise-host node1 --admin-host 0.0.0.0 --admin-port 8091
    ports: ["127.0.0.1:9091:19092", "127.0.0.1:8091:8091"]
    volumes: ["node1:/data"]

  node2:
    <<: *node
    command: >-
      --node-id 2 --data-dir /data --seeds node1:6000,node2:6000,node3:6000
      --listener inside=0.0.0.0:9092 --listener outside=0.0.0.0:19092,advertise=localhost:9092
      --raft-host 0.0.0.0 --raft-advertise-host node2 --admin-host 0.0.0.0 --admin-port 8091
    ports: ["127.0.0.1:9092:19092", "127.0.0.1:8092:8091"]
    volumes: ["node2:/data"]

  node3:
    <<: *node
    command: >-
      --node-id 3 --data-dir /data --seeds node1:6000,node2:6000,node3:6000
      --listener inside=0.0.0.0:9092 --listener outside=0.0.0.0:19092,advertise=localhost:9093
      --raft-host 0.0.0.0 --raft-advertise-host node3 --admin-host 0.0.0.0 --admin-port 8091
    ports: ["127.0.0.1:9093:19092", "127.0.0.1:8093:8091"]
    volumes: ["node3:/data"]

volumes:
  node1:
  node2:
  node3:
