"""Runs Walrus or Kafka as a cluster of processes on this machine. Nodes are numbered from 1, in three racks."""

import json
import os
import re
import resource
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from pathlib import Path

from scripts.local_cluster import HOST, Cluster, Node, wait_until
from tests.support import KafkaBroker, call, is_listening, require

RACKS = 3
TIMEOUT_S = 300
# The nodes' ports then lie below the range from which Linux picks the ports of outgoing connections.
PORT_OFFSET = 17_000


def rack_of(node: int) -> str:
    return f"rack-{node % RACKS}"


class Nodes(Cluster):
    """Names the directories and ports of either system's nodes, and starts those of Walrus."""

    founders = RACKS
    detaches = False

    def flags(self, node: Node) -> list[str]:
        return [*super().flags(node), "--rack", rack_of(node.number), "--max-partitions", "1000000"]


class System(ABC):
    """A cluster whose processes are killed when the `with` block ends."""

    WARM_UP_S = 10

    def __init__(self, program: Path, directory: Path):
        self._program = program
        self._cluster = Nodes(directory, PORT_OFFSET, program)
        self._node = self._cluster.node
        self._processes: dict[int, subprocess.Popen] = {}

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill(self.nodes())

    @staticmethod
    def why_too_large(nodes: int, partitions: int) -> str | None:
        """Returns the limit of this machine that such a cluster would exceed, if any."""
        return None

    @abstractmethod
    def start(self, nodes: int) -> None:
        """Starts nodes until there are that many, and waits until all of them serve clients."""

    def nodes(self) -> list[int]:
        return sorted(self._processes)

    def pids(self) -> list[int]:
        return [process.pid for process in self._processes.values()]

    def bootstrap(self) -> str:
        return ",".join(f"{HOST}:{self._node(node).client_port}" for node in self.nodes()[:RACKS])

    def ports(self) -> list[int]:
        """Returns the ports on which nodes may talk to each other. Kafka replicates through its client port."""
        return [port for node in map(self._node, self.nodes()) for port in (node.client_port, node.peer_port)]

    def kill(self, nodes: Iterable[int]) -> None:
        processes = [self._processes.pop(node) for node in nodes]
        for process in processes:
            process.kill()
        for process in processes:
            process.wait()

    def wait_until(self, what: str, condition: Callable[[], object], pause_s: float = 0.2) -> None:
        """Polls until the condition is true. An OSError counts as false. Fails at once if a node has failed."""
        def holds() -> object:
            for node, process in self._processes.items():
                require(process.poll() is None, f"node {node} exited with status {process.returncode}")
            return condition()

        wait_until(what, holds, TIMEOUT_S, pause_s, ignoring=(OSError,))

    def data_dirs(self) -> list[Path]:
        return [self._node(node).data for node in self.nodes()]


class Walrus(System):
    """Default settings, except for the limit on partitions. `WALRUS_*` variables reach the nodes."""

    def start(self, nodes: int) -> None:
        for node in self._cluster.create(nodes)[len(self._processes):]:
            self._processes[node.number] = self._cluster.start(node)
        for node in self.nodes():
            self.wait_until(f"node {node} is ready", lambda: self.get(node, "/readyz"))

    def decommission(self, nodes: list[int]) -> None:
        """Removes these nodes from the cluster, and then stops them."""
        for node in nodes:
            self.wait_until(f"node {node} may leave", lambda: self._call(f"LEAVE {node}") == "OK")
        self.wait_until("the nodes have left", lambda: self._members() == set(self.nodes()) - set(nodes))
        self.kill(nodes)

    def get(self, node: int, path: str) -> str:
        return self._node(node).get(path, TIMEOUT_S)

    def fsyncs(self) -> int:
        metrics = "".join(self.get(node, "/metrics") for node in self.nodes())
        return sum(map(int, re.findall(r"^walrus_fsync_duration_seconds_count\S* (\d+)", metrics, re.MULTILINE)))

    def _members(self) -> set[int] | None:
        reply = self._call("CLUSTER status")
        return None if reply.startswith("ERR") else {node["node_id"] for node in json.loads(reply)["nodes"]}

    def _call(self, request: str) -> str:
        return call(self._node(self.nodes()[0]), request, TIMEOUT_S)


class Kafka(System):
    """Default settings and the default maximum heap. Up to five brokers are also controllers, as Walrus has voters."""

    # Every JVM compiles its code while it takes the load.
    WARM_UP_S = 90
    HEAP_BYTES = 1 << 30
    # Each replica keeps its log open, and maps its two indexes.
    MAPS_PER_PARTITION = 2

    @staticmethod
    def why_too_large(nodes: int, partitions: int) -> str | None:
        if nodes * Kafka.HEAP_BYTES > os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") * 3 // 4:
            return "its heaps could take more than three quarters of the memory"
        if partitions * Kafka.MAPS_PER_PARTITION > int(Path("/proc/sys/vm/max_map_count").read_text()):
            return "its indexes exceed vm.max_map_count"
        if partitions > resource.getrlimit(resource.RLIMIT_NOFILE)[1]:
            return "its logs exceed the limit on open files"
        return None

    def start(self, nodes: int) -> None:
        assert not self._processes, "the controllers of this cluster are fixed"
        controllers = range(1, 6 if nodes >= 5 else 4)
        brokers = [self._broker(node, controllers) for node in self._cluster.create(nodes)]
        for broker in brokers:
            broker.format()
        for broker in brokers:
            self._processes[broker.number] = broker.start()
        # A broker opens its client port once the controller has unfenced it.
        for node in self.nodes():
            self.wait_until(f"node {node} is ready", lambda: is_listening(self._node(node).client_port))

    def _broker(self, node: Node, controllers: range) -> KafkaBroker:
        return KafkaBroker(
            node.number, self._program, node.data, node.log,
            listeners={"PLAINTEXT": f"{HOST}:{node.client_port}"},
            controllers={voter: f"{HOST}:{self._node(voter).peer_port}" for voter in controllers},
            settings={
                "broker.rack": rack_of(node.number),
                "min.insync.replicas": 2,
                "initial.broker.registration.timeout.ms": 1000 * TIMEOUT_S,
            },
            java=["java", f"-Xmx{self.HEAP_BYTES}", "-XX:+UseG1GC", "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"])
