"""What the tests with real clients share: their options, a cluster, questions to its nodes, and client programs.

The importing script puts scripts/ on `sys.path`.
"""

import argparse
import json
import os
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from local_cluster import HOST, POLL_S, Cluster, Node, Problem, down, start_all, wait_healthy, wait_ready

CLIENTS = ["java", "librdkafka", "franz-go"]
# These flags favour a quick start, and leave the cores to the nodes.
JAVA = ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
QUIET_JAVA = [*JAVA, "-Dorg.slf4j.simpleLogger.defaultLogLevel=error"]
# Log critical errors only. Otherwise the clients would report every killed node.
LOG_LEVEL = 2


def option_parser(description: str, port_offset: int, needs_jars: bool = False) -> argparse.ArgumentParser:
    """Returns a parser with the common options, to which the caller adds its own."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--walrus", type=Path, default=Path("target/release/walrus"),
                        help="the broker to run; a test that needs walrus-cli finds it in the same directory")
    parser.add_argument("--port-offset", type=int, default=port_offset,
                        help="added to every port, to avoid other clusters")
    if needs_jars:
        parser.add_argument("--jars", type=Path, required=True, help="a directory with the jars of interop/pom.xml")
    return parser


def clear_walrus_variables() -> None:
    """Keeps the developer's settings from reaching the nodes and walrus-cli."""
    for name in [name for name in os.environ if name.startswith("WALRUS_")]:
        del os.environ[name]


@contextmanager
def temporary_cluster(options: argparse.Namespace, kind: type[Cluster] = Cluster) -> Iterator[Cluster]:
    """Yields three healthy nodes. Afterwards stops them and deletes their directory."""
    with tempfile.TemporaryDirectory() as directory:
        cluster = kind(Path(directory), options.port_offset, options.walrus)
        try:
            wait_healthy(cluster, start_all(cluster, 3))
            yield cluster
        finally:
            down(cluster)


def conclude(problems: list[str]) -> int:
    """Prints the result of a test, and returns its exit code."""
    print("\n".join(f"FAILED: {problem}" for problem in problems) or "all checks passed")
    return 1 if problems else 0


def call(node: Node, request: str) -> str:
    """Sends one request in the Walrus text protocol and returns the response."""
    with socket.create_connection((HOST, node.client_port), timeout=10) as stream:
        stream.sendall(len(request).to_bytes(4, "little") + request.encode())
        with stream.makefile("rb") as replies:
            return replies.read(int.from_bytes(replies.read(4), "little")).decode()


def create_topic(cluster: Cluster, topic: str, settings: str) -> None:
    reply = call(cluster.node(1), f"REGISTER {topic} {settings}")
    if reply != "OK":
        raise Problem(f"failed to create {topic}: {reply}")


def state_of(nodes: list[Node], topic: str) -> dict:
    """Returns the topic's `STATE` from any running node."""
    while True:
        for node in nodes:
            try:
                return json.loads(call(node, f"STATE {topic}"))
            except (OSError, ValueError):
                time.sleep(POLL_S)


def coordinator_of(nodes: list[Node], group: str) -> int:
    """Returns the node number of the group's coordinator, using FindCoordinator v0."""
    name = group.encode()
    request = struct.pack(">hhihh", 10, 0, 1, -1, len(name)) + name
    while True:
        for node in nodes:
            try:
                with socket.create_connection((HOST, node.client_port), timeout=10) as stream:
                    stream.sendall(struct.pack(">i", len(request)) + request)
                    with stream.makefile("rb") as replies:
                        _, _, error, number = struct.unpack(">iihi", replies.read(14))
                if error == 0:
                    return number
            except (OSError, struct.error):
                pass
        time.sleep(POLL_S)


def kill_and_restart(nodes: Cluster, number: int, down_s: float) -> None:
    node = nodes.existing(number)
    node.signal(signal.SIGKILL)
    time.sleep(down_s)
    wait_ready(node, nodes.start(node))


def command_of(client: str, sources: Path, jars: Path, work: Path) -> list:
    """Returns the command that runs a client's program from `sources`. The Go program is built in `work`."""
    if client == "java":
        return [*QUIET_JAVA, "-Xmx256m", "-cp", f"{jars.resolve()}/*", sources / "JavaClient.java"]
    if client == "librdkafka":
        return [sys.executable, sources / "librdkafka_client.py"]
    subprocess.run(["go", "build", "-buildvcs=false", "-o", work / "franz"], cwd=sources / "franz", check=True)
    return [work / "franz"]
