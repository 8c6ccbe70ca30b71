"""Runs Walrus or Kafka as a cluster of processes on this machine. Nodes are numbered from 1, in three racks."""

import json
import os
import re
import resource
import socket
import subprocess
import time
import urllib.request
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from pathlib import Path

HOST = "127.0.0.1"
RACKS = 3
TIMEOUT_S = 300
# Each node has three ports. They lie below the range from which Linux picks the ports of outgoing connections.
CLIENT_PORTS, PEER_PORTS, ADMIN_PORTS = 23000, 24000, 25000


class Failure(Exception):
    """Ends one experiment. The others still run."""


def rack_of(node: int) -> str:
    return f"rack-{node % RACKS}"


class System(ABC):
    """A cluster whose processes are killed when the `with` block ends."""

    WARM_UP_S = 10

    def __init__(self, program: Path, directory: Path):
        self.directory = directory
        self._program = program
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
        return ",".join(f"{HOST}:{CLIENT_PORTS + node}" for node in self.nodes()[:RACKS])

    def ports(self) -> list[int]:
        """Returns the ports on which nodes may talk to each other. Kafka replicates through its client port."""
        return [first + node for first in (CLIENT_PORTS, PEER_PORTS) for node in self.nodes()]

    def kill(self, nodes: Iterable[int]) -> None:
        processes = [self._processes.pop(node) for node in nodes]
        for process in processes:
            process.kill()
        for process in processes:
            process.wait()

    def wait_until(self, what: str, condition: Callable[[], object], pause_s: float = 0.2) -> None:
        """Polls until the condition is true. An OSError counts as false. Fails at once if a node has failed."""
        deadline = time.monotonic() + TIMEOUT_S
        while time.monotonic() < deadline:
            for node, process in self._processes.items():
                if process.poll() is not None:
                    raise Failure(f"node {node} exited with status {process.returncode}")
            try:
                if condition():
                    return
            except OSError:
                pass
            time.sleep(pause_s)
        raise Failure(f"waited {TIMEOUT_S} s until {what}")

    def _data_dir(self, node: int) -> Path:
        return self.directory / "data" / str(node)

    def _spawn(self, node: int, command: list) -> None:
        with open(self.directory / f"node{node}.log", "ab") as log:
            self._processes[node] = subprocess.Popen(list(map(str, command)), stdout=log, stderr=log)


class Walrus(System):
    """Default settings, except for the limit on partitions. `WALRUS_*` variables reach the nodes."""

    def start(self, nodes: int) -> None:
        seeds = ",".join(f"{HOST}:{PEER_PORTS + node}" for node in range(1, RACKS + 1))
        for node in range(len(self._processes) + 1, nodes + 1):
            self._spawn(node, [
                self._program, "--node-id", node, "--data-dir", self._data_dir(node), "--rack", rack_of(node),
                "--client-port", CLIENT_PORTS + node, "--raft-port", PEER_PORTS + node,
                "--admin-port", ADMIN_PORTS + node, "--seeds" if node <= RACKS else "--join", seeds,
                "--max-partitions", 1_000_000,
            ])
        for node in self.nodes():
            self.wait_until(f"node {node} is ready", lambda: self.get(node, "/readyz"))

    def decommission(self, nodes: list[int]) -> None:
        """Removes these nodes from the cluster, and then stops them."""
        for node in nodes:
            self.wait_until(f"node {node} may leave", lambda: self._call(f"LEAVE {node}") == "OK")
        self.wait_until("the nodes have left", lambda: self._members() == set(self.nodes()) - set(nodes))
        self.kill(nodes)

    def get(self, node: int, path: str) -> str:
        without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with without_proxy.open(f"http://{HOST}:{ADMIN_PORTS + node}{path}", timeout=TIMEOUT_S) as response:
            return response.read().decode()

    def fsyncs(self) -> int:
        metrics = "".join(self.get(node, "/metrics") for node in self.nodes())
        return sum(map(int, re.findall(r"^walrus_fsync_duration_seconds_count\S* (\d+)", metrics, re.MULTILINE)))

    def _members(self) -> set[int] | None:
        reply = self._call("CLUSTER status")
        return None if reply.startswith("ERR") else {node["node_id"] for node in json.loads(reply)["nodes"]}

    def _call(self, request: str) -> str:
        with socket.create_connection((HOST, CLIENT_PORTS + self.nodes()[0]), TIMEOUT_S) as stream:
            stream.sendall(len(request).to_bytes(4, "little") + request.encode())
            with stream.makefile("rb") as replies:
                return replies.read(int.from_bytes(replies.read(4), "little")).decode()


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
        java = ["java", f"-Xmx{self.HEAP_BYTES}", "-XX:+UseG1GC", "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
                "-cp", f"{self._program}/*"]
        settings = {node: self._write_settings(node, controllers) for node in range(1, nodes + 1)}
        for path in settings.values():
            subprocess.run([*java, "-XX:TieredStopAtLevel=1", "kafka.tools.StorageTool", "format", "--config", path,
                            "--cluster-id", "Y2x1c3Rlci1zY2FsZS0wMQ"], check=True, capture_output=True)
        for node, path in settings.items():
            self._spawn(node, [*java, "kafka.Kafka", path])
        # A broker opens its client port once the controller has unfenced it.
        for node in self.nodes():
            self.wait_until(f"node {node} is ready",
                            lambda: socket.create_connection((HOST, CLIENT_PORTS + node)).close() is None)

    def _write_settings(self, node: int, controllers: range) -> Path:
        is_controller = node in controllers
        controller_listener = f",CONTROLLER://{HOST}:{PEER_PORTS + node}" if is_controller else ""
        path = self.directory / f"node{node}.properties"
        path.write_text(f"""
            node.id={node}
            broker.rack={rack_of(node)}
            process.roles={"broker,controller" if is_controller else "broker"}
            listeners=PLAINTEXT://{HOST}:{CLIENT_PORTS + node}{controller_listener}
            controller.listener.names=CONTROLLER
            controller.quorum.voters={",".join(f"{voter}@{HOST}:{PEER_PORTS + voter}" for voter in controllers)}
            log.dirs={self._data_dir(node)}
            min.insync.replicas=2
            initial.broker.registration.timeout.ms={1000 * TIMEOUT_S}
        """)
        return path
