"""Starts Walrus or Kafka for a suite that connects to running brokers."""

import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from scripts.local_cluster import HOST, Cluster, Node, check_ports, start_all, wait_healthy, wait_until
from tests.support import KafkaBroker

# Added to a node's client port for its second listener, which only the other brokers use.
INTERNAL = 100


@dataclass(frozen=True)
class Brokers:
    """What a suite needs. `flags` are for Walrus, and `settings` say the same to Kafka.

    With `proxy_port`, node n advertises that port plus n, and is in rack n.
    """

    flags: list[str]
    settings: dict[str, object] = field(default_factory=dict)
    count: int = 1
    port_offset: int = 10_300
    advertised_host: str = HOST
    proxy_port: int | None = None

    def port(self, number: int) -> int:
        return Node(number, Path(), self.port_offset).client_port

    def advertised(self, number: int) -> str:
        return f"{self.advertised_host}:{self.proxy_port + number if self.proxy_port else self.port(number)}"


class SuiteCluster(Cluster):
    def __init__(self, directory: Path, walrus: Path, brokers: Brokers):
        super().__init__(directory, brokers.port_offset, walrus)
        self.brokers = brokers

    def flags(self, node: Node) -> list[str]:
        listeners = ["--client-port", str(node.client_port), "--client-advertise-host", self.brokers.advertised_host]
        if self.brokers.proxy_port:
            advertised = self.brokers.advertised(node.number)
            listeners = ["--listener", f"nodes={HOST}:{node.client_port + INTERNAL}", "--rack", str(node.number),
                         "--listener", f"clients={HOST}:{node.client_port},advertise={advertised}"]
        # With --dev, a node chooses its data directory itself.
        data = [] if "--dev" in self.brokers.flags else ["--data-dir", str(node.data)]
        return [*data, *listeners, "--log", "warn", *self.brokers.flags]


def stop(process: subprocess.Popen) -> None:
    process.kill()
    process.wait()


@contextmanager
def walrus_nodes(brokers: Brokers, walrus: Path) -> Iterator[list[subprocess.Popen]]:
    """Yields the processes of a new, healthy cluster. Afterwards stops them and deletes their data."""
    with tempfile.TemporaryDirectory() as directory, ExitStack() as cleanup:
        cluster = SuiteCluster(Path(directory), walrus, brokers)
        started = start_all(cluster, brokers.count)
        for process in started.values():
            cleanup.callback(process.wait)
            # With --dev, a node deletes its data when it is terminated.
            cleanup.callback(process.terminate if brokers.count == 1 else process.kill)
        wait_healthy(cluster, started)
        yield list(started.values())


@contextmanager
def kafka_brokers(brokers: Brokers, jars: Path) -> Iterator[list[subprocess.Popen]]:
    """The same for Kafka. Broker 1 is also the controller."""
    with tempfile.TemporaryDirectory() as directory, ExitStack() as cleanup:
        nodes = [Node(number, Path(directory, str(number)), brokers.port_offset)
                 for number in range(1, brokers.count + 1)]
        processes = []
        for node in nodes:
            check_ports(node)
            node.dir.mkdir()
            broker = kafka_broker(brokers, jars, node, controller=nodes[0])
            broker.format()
            processes.append(broker.start())
            cleanup.callback(stop, processes[-1])
        for node in nodes:
            wait_until(lambda: f"Kafka has started. The end of its log:\n{node.log_tail()}",
                       lambda: "Kafka Server started" in node.log.read_text())
        yield processes


def kafka_broker(brokers: Brokers, jars: Path, node: Node, controller: Node) -> KafkaBroker:
    listeners = {"CLIENT": f"{HOST}:{node.client_port}", "INTERNAL": f"{HOST}:{node.client_port + INTERNAL}"}
    controllers = {controller.number: f"{HOST}:{controller.peer_port}"}
    replicas = min(3, brokers.count)
    settings = {
        "advertised.listeners": f"CLIENT://{brokers.advertised(node.number)},INTERNAL://{listeners['INTERNAL']}",
        "inter.broker.listener.name": "INTERNAL",
        "offsets.topic.replication.factor": replicas,
        "transaction.state.log.replication.factor": replicas,
        "transaction.state.log.min.isr": 1,
        "share.coordinator.state.topic.replication.factor": replicas,
        "share.coordinator.state.topic.min.isr": 1,
        **({"broker.rack": node.number} if brokers.proxy_port else {}),
        **brokers.settings,
    }
    return KafkaBroker(node.number, jars, node.data, node.log, listeners, controllers, settings)
