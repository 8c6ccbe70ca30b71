"""Runs Walrus or Kafka as four nodes in a sandbox: three voters and a learner, each in a rack of its own."""

import json
import socket
import struct
import subprocess
import urllib.error
from abc import ABC, abstractmethod
from dataclasses import dataclass
from pathlib import Path

from confluent_kafka import ElectionType, KafkaException
from confluent_kafka.admin import AdminClient, NewTopic

from scripts.local_cluster import Cluster, Node
from tests.partial_failures.sandbox import (ADMIN_PORT, CLIENT_PORT, NODES, RAFT_PORT, REPLICATION_PORT, Sandbox, host,
                                            wait_for)
from tests.support import JAVA, KafkaBroker, is_listening

FOUNDERS = NODES[:3]
# The key types of FindCoordinator.
GROUP, TRANSACTION = 0, 1


def addresses(nodes, port: int = CLIENT_PORT) -> str:
    return ",".join(f"{host(node)}:{port}" for node in nodes)


def rack_of(node: int) -> str:
    return f"rack{node}"


class System(ABC):
    """A cluster. Its processes end with the sandbox."""

    def __init__(self, program: Path, sandbox: Sandbox, logs: Path):
        self.program = program
        self.sandbox = sandbox
        self.logs = logs
        self.processes: dict[int, subprocess.Popen] = {}

    @abstractmethod
    def launch(self, node: int) -> None:
        """Starts the process of `node`, and puts it in `processes`."""

    @abstractmethod
    def is_ready(self, node: int) -> bool:
        """Returns true if `node` has started and serves clients."""

    @abstractmethod
    def quorum(self) -> tuple[int, list[int]] | None:
        """Returns the Raft leader and the voters, or None while they are not settled."""

    def start(self) -> None:
        for node in NODES:
            self.launch(node)

    def kill(self, node: int) -> None:
        self.processes[node].kill()
        self.processes[node].wait()

    def exited(self) -> list[int]:
        return [node for node, process in self.processes.items() if process.poll() is not None]

    def settle(self) -> None:
        """Waits until the cluster is healthy."""
        wait_for("all nodes are ready", lambda: all(map(self.is_ready, NODES)), 120)

    def data_dir(self, node: int) -> Path:
        return self.sandbox.disk(node) / "data"

    def admin(self) -> AdminClient:
        return AdminClient({"bootstrap.servers": addresses(NODES), "log_level": 0})

    def create(self, topics: list[str]) -> None:
        """Creates topics in which every node leads one partition and follows two. Walrus does so by itself."""
        ring = [[NODES[(first + step) % len(NODES)] for step in range(3)] for first in range(len(NODES))]
        admin = self.admin()
        for answer in admin.create_topics([NewTopic(name, len(ring), replica_assignment=ring) for name in topics]).values():
            answer.result(60)
        wait_for("the replicas are in sync", lambda: self.in_sync().keys() >= set(topics))

    def in_sync(self) -> dict[str, list]:
        """Returns the partitions of each topic. The result is empty while any replica is out of sync."""
        try:
            topics = self.admin().list_topics(timeout=5).topics
        except KafkaException:
            return {}
        found = {name: list(topic.partitions.values()) for name, topic in topics.items() if topic.partitions}
        partitions = [partition for each in found.values() for partition in each]
        return found if all(it.leader > 0 and len(it.isrs) == len(it.replicas) for it in partitions) else {}

    def coordinator(self, key_type: int, key: str) -> int | None:
        """Sends FindCoordinator version 1, because librdkafka does not expose the coordinator of a transactional id."""
        request = struct.pack(f">hhihh{len(key)}sb", 10, 1, 0, 0, len(key), key.encode(), key_type)
        with socket.create_connection((host(NODES[0]), CLIENT_PORT), 10) as stream:
            stream.sendall(struct.pack(">i", len(request)) + request)
            with stream.makefile("rb") as replies:
                reply = replies.read(int.from_bytes(replies.read(4), "big"))
        error, message_bytes = struct.unpack_from(">hh", reply, 8)
        return None if error else struct.unpack_from(">i", reply, 12 + max(message_bytes, 0))[0]


@dataclass(frozen=True)
class SandboxedNode(Node):
    """Its log is outside its disk, which a fault may freeze. All nodes use the same ports."""

    data: Path = Path()
    host = property(lambda self: host(self.number))
    client_port, peer_port, admin_port = CLIENT_PORT, RAFT_PORT, ADMIN_PORT


class SandboxedCluster(Cluster):
    founders = len(FOUNDERS)
    # The sandbox ends the nodes by killing the worker's process group.
    detaches = False

    def __init__(self, system: System):
        self.system = system
        super().__init__(system.logs, None, system.program)

    def node(self, number: int) -> Node:
        return SandboxedNode(number, self.dir / f"node{number}", 0, self.system.data_dir(number))

    def flags(self, node: Node) -> list[str]:
        return [*super().flags(node), "--rack", rack_of(node.number), "--insecure"]

    def launcher(self, node: Node) -> list[str]:
        return self.system.sandbox.launcher(node.number)


class Walrus(System):
    """Default settings, except for the addresses and the rack."""

    def start(self) -> None:
        self.cluster = SandboxedCluster(self)
        self.cluster.create(len(NODES))
        super().start()

    def launch(self, node: int) -> None:
        self.processes[node] = self.cluster.start(self.cluster.node(node))

    def is_ready(self, node: int) -> bool:
        return self.get(node, "/readyz")[0] == 200

    def quorum(self) -> tuple[int, list[int]] | None:
        status = self.status(NODES[0]) or {}
        return (status["raft_leader"], status["voters"]) if status.get("raft_leader") and len(status["voters"]) == 3 else None

    def get(self, node: int, path: str) -> tuple[int | None, str]:
        """Returns the status code and the body. The code is None if the node does not answer."""
        try:
            return 200, self.cluster.node(node).get(path, timeout_s=4)
        except urllib.error.HTTPError as error:
            return error.code, error.read().decode()
        except OSError:
            return None, ""

    def status(self, node: int) -> dict | None:
        """Returns `cluster status` as asked through `node`, or None if that fails."""
        command = [self.cluster.cli, "--addr", addresses([node]), "--timeout-ms", "5000",
                   "--json", "cluster", "status"]
        output = subprocess.run(command, stdin=subprocess.DEVNULL, text=True, capture_output=True).stdout
        return json.loads(output) if output else None


class Kafka(System):
    """Three brokers that are also controllers, and one that is not. `program` is the directory of the jars."""

    def launch(self, node: int) -> None:
        self.processes[node] = self._broker(node).start(self.sandbox.launcher(node))

    def start(self) -> None:
        for node in NODES:
            self._broker(node).format()
        super().start()

    def is_ready(self, node: int) -> bool:
        # A broker opens its client port once the controller has unfenced it.
        return is_listening(CLIENT_PORT, host(node))

    def quorum(self) -> tuple[int, list[int]] | None:
        files = [self.data_dir(node) / "__cluster_metadata-0" / "quorum-state" for node in FOUNDERS]
        leaders = {json.loads(file.read_text())["leaderId"] for file in files}
        return (min(leaders), list(FOUNDERS)) if len(leaders) == 1 and min(leaders) > 0 else None

    def settle(self) -> None:
        """Also undoes the last case: without an election, its faulty node would coordinate nothing for five minutes."""
        super().settle()
        admin = self.admin()
        wait_for("all brokers are registered", lambda: len(admin.list_topics(timeout=30).brokers) == len(NODES))
        if admin.list_topics(timeout=30).topics:
            wait_for("the replicas are in sync", self.in_sync, 90)
            admin.elect_leaders(ElectionType.PREFERRED).result(60)
            if old := [name for name in self.in_sync() if not name.startswith("__")]:
                for answer in admin.delete_topics(old).values():
                    answer.result(60)

    def _broker(self, node: int) -> KafkaBroker:
        return KafkaBroker(
            node, self.program, self.data_dir(node), self.logs / f"node{node}.log",
            listeners={"CLIENT": f"{host(node)}:{CLIENT_PORT}", "PEER": f"{host(node)}:{REPLICATION_PORT}"},
            controllers={voter: f"{host(voter)}:{RAFT_PORT}" for voter in FOUNDERS},
            settings={
                "broker.rack": rack_of(node),
                "inter.broker.listener.name": "PEER",
                "min.insync.replicas": 2,
                "replica.selector.class": "org.apache.kafka.common.replica.RackAwareReplicaSelector",
                "offsets.topic.num.partitions": 16,
                "transaction.state.log.num.partitions": 16,
                "log.cleaner.dedupe.buffer.size": 16 << 20,
            },
            java=[*JAVA, "-Xmx400m", "-XX:-UsePerfData", "-Dorg.slf4j.simpleLogger.showDateTime=true",
                  "-Dorg.slf4j.simpleLogger.log.state.change.logger=warn"])


SYSTEMS = {"walrus": Walrus, "kafka": Kafka}
