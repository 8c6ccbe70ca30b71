# Three nodes, with the same ports on this machine as `make cluster-bootstrap`:
#
#   docker compose -p walrus -f scripts/docker/docker-compose.yml up --build
#   walrus-cli --addr 127.0.0.1:9091 register logs
#
# Clients 9091 to 9093, status pages http://127.0.0.1:8091/ to 8093. All ports are published on
# loopback only: there is no authentication. The default profile of newer Docker forbids io_uring; the
# brokers notice and use the blocking backend.

x-node: &node
  image: walrus
  build:
    context: ../..
    dockerfile: scripts/docker/Dockerfile
  restart: unless-stopped
  # A stopping node first hands its partitions to the others.
  stop_grace_period: 30s

services:
  # Its first start has no --join. Once the cluster runs, add `--join node2:6002,node3:6003` here:
  # docs/operating.md says why.
  node1:
    <<: *node
    command: >-
      --node-id 1 --data-dir /data
      --client-host 0.0.0.0 --client-port 9091 --client-advertise-host node1
      --raft-host 0.0.0.0 --raft-port 6001 --raft-advertise-host node1
      --admin-host 0.0.0.0 --admin-port 8091
    ports: ["127.0.0.1:9091:9091", "127.0.0.1:8091:8091"]
    volumes: ["node1:/data"]
    healthcheck: &healthy
      test: ["CMD", "walrus-cli", "--addr", "127.0.0.1:9091", "ping"]
      interval: 2s
      timeout: 3s
      retries: 30

  node2:
    <<: *node
    command: >-
      --node-id 2 --data-dir /data --join node1:6001,node3:6003
      --client-host 0.0.0.0 --client-port 9092 --client-advertise-host node2
      --raft-host 0.0.0.0 --raft-port 6002 --raft-advertise-host node2
      --admin-host 0.0.0.0 --admin-port 8092
    ports: ["127.0.0.1:9092:9092", "127.0.0.1:8092:8092"]
    volumes: ["node2:/data"]
    healthcheck:
      <<: *healthy
      test: ["CMD", "walrus-cli", "--addr", "127.0.0.1:9092", "ping"]

  node3:
    <<: *node
    command: >-
      --node-id 3 --data-dir /data --join node1:6001,node2:6002
      --client-host 0.0.0.0 --client-port 9093 --client-advertise-host node3
      --raft-host 0.0.0.0 --raft-port 6003 --raft-advertise-host node3
      --admin-host 0.0.0.0 --admin-port 8093
    ports: ["127.0.0.1:9093:9093", "127.0.0.1:8093:8093"]
    volumes: ["node3:/data"]
    healthcheck:
      <<: *healthy
      test: ["CMD", "walrus-cli", "--addr", "127.0.0.1:9093", "ping"]

volumes:
  node1:
  node2:
  node3:
