"""What the suites share: options, an entry point, Walrus and Kafka brokers, questions to nodes, and client programs."""

import argparse
import itertools
import json
import os
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from scripts.local_cluster import (HOST, POLL_S, Cluster, Node, Problem, down, start_all, wait_healthy, wait_ready,
                                   wait_until)

CLIENTS = ["java", "librdkafka", "franz-go"]
# These flags favour a quick start, and leave the cores to the nodes.
JAVA = ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
QUIET_JAVA = [*JAVA, "-Dorg.slf4j.simpleLogger.defaultLogLevel=error"]
# Log critical errors only. Otherwise the clients would report every killed node.
LOG_LEVEL = 2
# Any UUID in base64 will do.
KAFKA_CLUSTER_ID = "d2FscnVzLXRlc3RzdWl0ZQ"
SECURITY_PROTOCOLS = ["PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL"]


def option_parser(description: str, port_offset: int | None = None) -> argparse.ArgumentParser:
    """Returns a parser with the options that the runner passes, to which the suite adds its own."""
    parser = argparse.ArgumentParser("make check", description=description,
                                     formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--walrus", type=Path, help="the broker, with walrus-cli beside it; set by the runner")
    parser.add_argument("--work", type=Path, required=True, help="for downloads and logs; set by the runner")
    if port_offset is not None:
        parser.add_argument("--port-offset", type=int, default=port_offset,
                            help="added to every port, to avoid other clusters")
    return parser


def add_selection(parser: argparse.ArgumentParser, flag: str, known: Iterable[str]) -> None:
    """Adds an option that selects some of the `known` names, separated by commas or spaces. The default is all."""
    known = list(known)

    def names(text: str) -> list[str]:
        chosen = text.replace(",", " ").split()
        if not chosen or set(chosen) - set(known):
            raise argparse.ArgumentTypeError(f"got {text!r}; choose from {', '.join(known)}")
        return chosen

    parser.add_argument(flag, type=names, default=known, help=f"some of {', '.join(known)}; default: all")


def run_main(main: Callable[[], int | None], keeps_settings: bool = False) -> None:
    """Runs a suite, and exits with its result. With `keeps_settings`, the user's WALRUS_* variables reach the nodes."""
    if not keeps_settings:
        for name in [name for name in os.environ if name.startswith("WALRUS_")]:
            del os.environ[name]
    # By default SIGTERM would skip the `finally` blocks, and the nodes would keep running.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    try:
        sys.exit(main())
    except Problem as problem:
        sys.exit(f"FAILED: {problem}")
    except KeyboardInterrupt:
        sys.exit(130)


def require(condition: object, problem: str) -> None:
    if not condition:
        raise Problem(problem)


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind((HOST, 0))
        return probe.getsockname()[1]


def is_listening(port: int, host: str = HOST) -> bool:
    with socket.socket() as probe:
        probe.settimeout(1)
        return probe.connect_ex((host, port)) == 0


@contextmanager
def temporary_cluster(options: argparse.Namespace, kind: type[Cluster] = Cluster, size: int = 3) -> Iterator[Cluster]:
    """Yields `size` healthy nodes. Afterwards stops them and deletes their directory."""
    with tempfile.TemporaryDirectory() as directory:
        cluster = kind(Path(directory), options.port_offset, options.walrus)
        try:
            wait_healthy(cluster, start_all(cluster, size))
            yield cluster
        finally:
            down(cluster)


@dataclass(frozen=True)
class KafkaBroker:
    """One broker of a Kafka cluster. Call `format` once, and `start` for each start. The caller ends the process."""

    number: int
    jars: Path
    data: Path
    log: Path
    # The HOST:PORT of each listener. One that is named after a security protocol uses it; all others are plaintext.
    listeners: dict[str, str]
    # The HOST:PORT of each controller's listener, by the number of the broker that is also that controller.
    controllers: dict[int, str]
    # Further settings. They take precedence over those that follow from the fields above.
    settings: dict[str, object] = field(default_factory=dict)
    java: list[str] = field(default_factory=lambda: [*JAVA, "-Xmx512m"])

    def format(self, *flags: str) -> None:
        """Writes the settings beside the log, and formats the data directory. `flags` go to `kafka-storage format`."""
        self._settings_file().write_text("".join(f"{name}={value}\n" for name, value in self._all_settings().items()))
        command = [*JAVA, "-cp", f"{self.jars}/*", "kafka.tools.StorageTool", "format",
                   "--config", self._settings_file(), "--cluster-id", KAFKA_CLUSTER_ID, *flags]
        done = subprocess.run(command, stdin=subprocess.DEVNULL, text=True, capture_output=True)
        require(done.returncode == 0, f"failed to format Kafka broker {self.number}: {done.stdout}{done.stderr}")

    def start(self, launcher: Iterable[str] = ()) -> subprocess.Popen:
        """Starts the broker, without waiting for it. `launcher` is a prefix of the command, such as `nsenter`."""
        command = [*launcher, *self.java, "-cp", f"{self.jars}/*", "kafka.Kafka", self._settings_file()]
        with open(self.log, "ab") as log:
            return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def _settings_file(self) -> Path:
        return self.log.with_name(f"kafka{self.number}.properties")

    def _all_settings(self) -> dict[str, object]:
        is_controller = self.number in self.controllers
        listeners = self.listeners | ({"CONTROLLER": self.controllers[self.number]} if is_controller else {})
        protocols = {name: name if name in SECURITY_PROTOCOLS else "PLAINTEXT"
                     for name in [*self.listeners, "CONTROLLER"]}
        return {
            "node.id": self.number,
            "process.roles": "broker,controller" if is_controller else "broker",
            "listeners": ",".join(f"{name}://{address}" for name, address in listeners.items()),
            "listener.security.protocol.map": ",".join(f"{name}:{protocol}" for name, protocol in protocols.items()),
            "controller.listener.names": "CONTROLLER",
            "controller.quorum.voters": ",".join(f"{number}@{address}" for number, address in self.controllers.items()),
            "log.dirs": self.data,
            **self.settings,
        }


def conclude(problems: list[str]) -> int:
    """Prints the result of a test, and returns its exit code."""
    print("\n".join(f"FAILED: {problem}" for problem in problems) or "all checks passed")
    return 1 if problems else 0


def call(node: Node, request: str, timeout_s: float = 10) -> str:
    """Sends one request in the Walrus text protocol and returns the response."""
    with socket.create_connection((HOST, node.client_port), timeout=timeout_s) as stream:
        stream.sendall(len(request).to_bytes(4, "little") + request.encode())
        with stream.makefile("rb") as replies:
            return replies.read(int.from_bytes(replies.read(4), "little")).decode()


def create_topic(cluster: Cluster, topic: str, settings: str) -> None:
    reply = call(cluster.node(1), f"REGISTER {topic} {settings}")
    if reply != "OK":
        raise Problem(f"failed to create {topic}: {reply}")


def ask_any(nodes: list[Node], what: str, ask: Callable[[Node], object]):
    """Asks the nodes in turn, because some may be down, and returns the first true answer."""
    turns = itertools.cycle(nodes)
    return wait_until(what, lambda: ask(next(turns)), 120, POLL_S / len(nodes), (OSError, ValueError, struct.error))


def state_of(nodes: list[Node], topic: str) -> dict:
    """Returns the topic's `STATE` from any running node."""
    return ask_any(nodes, f"a node knows {topic}", lambda node: json.loads(call(node, f"STATE {topic}")))


def coordinator_of(nodes: list[Node], group: str) -> int:
    """Returns the node number of the group's coordinator, using FindCoordinator v0."""
    name = group.encode()
    request = struct.pack(">hhihh", 10, 0, 1, -1, len(name)) + name

    def ask(node: Node) -> int | None:
        with socket.create_connection((HOST, node.client_port), timeout=10) as stream:
            stream.sendall(struct.pack(">i", len(request)) + request)
            with stream.makefile("rb") as replies:
                _, _, error, number = struct.unpack(">iihi", replies.read(14))
        return None if error else number

    return ask_any(nodes, f"{group} has a coordinator", ask)


def kill_and_restart(nodes: Cluster, number: int, down_s: float) -> None:
    node = nodes.existing(number)
    node.signal(signal.SIGKILL)
    time.sleep(down_s)
    wait_ready(node, nodes.start(node))


def command_of(client: str, sources: Path, work: Path) -> list:
    """Returns the command that runs a client's program from `sources`. The runner has installed the rest in `work`."""
    if client == "java":
        return [*QUIET_JAVA, "-Xmx256m", "-cp", f"{work}/jars/*", sources / "JavaClient.java"]
    if client == "librdkafka":
        return [sys.executable, sources / "librdkafka_client.py"]
    return [work / "go-client"]
