"""The clients, how to run each, and what the suite expects of it and of the broker."""

import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from tests import install
from tests.moves.harm import FAILURES, Harm
from tests.support import JAVA

PROGRAMS = Path(__file__).resolve().parent / "programs"
MODES = ("plain", "idempotent", "transactional")


@dataclass(frozen=True)
class Client:
    title: str
    # Installs the client in the given directory, and returns the command that starts its program.
    program: Callable[[Path], list]
    # The program's first argument.
    library: str
    modes: tuple[str, ...] = MODES
    # A former leader rejects its requests, and names the new leader. It goes on serving every other client.
    gets_hints: bool = False
    # The leader refers it to the holder of a sealed segment, if that pays off. It relays for every other client.
    gets_referrals: bool = False
    # The harm that it is known to suffer from a planned move, although the broker does what it can.
    harm_by_moves: frozenset[Harm] = frozenset()
    # The harm that it is known to suffer when a node stops, because that node can no longer protect it.
    harm_by_stops: frozenset[Harm] = frozenset()

    def command(self, work: Path) -> list:
        return [*self.program(work), self.library]


@cache
def java(work: Path) -> list:
    jars = install.jars(work / "jars", "tests/pom.xml")
    class_path = f"{jars}/*:{work}"
    install.build("javac", "-proc:none", "-cp", class_path, "-d", work, PROGRAMS / "JavaClient.java")
    return [*JAVA, "-Xmx256m", "-cp", class_path, "JavaClient"]


@cache
def go(work: Path) -> list:
    install.go(work / "go-client", "moves/programs/go")
    return [work / "go-client"]


@cache
def rust(work: Path) -> list:
    install.build("cargo", "build", "--locked", "--target-dir", work / "rust", where=PROGRAMS / "rust")
    return [work / "rust/debug/rust-client"]


def node(work: Path) -> list:
    modules = install.npm(work / "npm", PROGRAMS / "node")
    return ["env", f"NODE_PATH={modules}", "node", PROGRAMS / "node/main.js"]


def python(_work: Path) -> list:
    return [sys.executable, PROGRAMS / "python"]


def python_with_librdkafka_2_0(work: Path) -> list:
    # This release has no wheel for a later Python.
    old_python = install.conda(work / "python-3.11", ["python=3.11", "pip"]) / "python"
    packages = install.wheel(work / "librdkafka-2.0", "confluent-kafka==2.0.2", old_python)
    return ["env", f"PYTHONPATH={packages}", old_python, PROGRAMS / "python"]


def python_with_librdkafka_1_9(work: Path) -> list:
    # PyPI has no wheel of this release for Python 3.11.
    packages = ["python=3.11", "python-confluent-kafka=1.9.2"]
    return [install.conda(work / "librdkafka-1.9", packages) / "python", PROGRAMS / "python"]


CLIENTS = {
    "java": Client("Java 4.4", java, "java", gets_hints=True),
    "librdkafka": Client("librdkafka 2.16", python, "librdkafka", gets_hints=True, gets_referrals=True),
    "librdkafka-2.0": Client("librdkafka 2.0", python_with_librdkafka_2_0, "librdkafka"),
    "librdkafka-1.9": Client("librdkafka 1.9", python_with_librdkafka_1_9, "librdkafka"),
    "franz-go": Client("franz-go 1.22", go, "franz-go", gets_hints=True),
    "sarama": Client("Sarama 1.63", go, "sarama", harm_by_stops=FAILURES),
    # If its metadata shows no leader, it fails each send until it has refreshed that, which takes up to 6 s.
    "kafka-go": Client("kafka-go 0.4", go, "kafka-go", modes=("plain",), harm_by_stops=frozenset({Harm.FAILED_SEND})),
    # It drops a transaction's request if the coordinator refuses the connection.
    "kafka-python": Client("kafka-python 3.0", python, "kafka-python", harm_by_stops=FAILURES),
    "aiokafka": Client("aiokafka 0.15", python, "aiokafka"),
    # Its retry goes by broker, not by partition. It skips some records, and then has no offset for them even if they
    # were stored. It sends others again with new sequence numbers.
    "kafkajs": Client("KafkaJS 2.2.4", node, "kafkajs",
                      harm_by_stops=FAILURES | {Harm.LOST, Harm.REPEATED, Harm.WRONG_OFFSET}),
    # When its metadata changes, it fetches from the new leader without waiting for its fetch from the former one.
    "platformatic": Client("@platformatic/kafka 2.20", node, "platformatic",
                           harm_by_moves=frozenset({Harm.REDELIVERED}), harm_by_stops=FAILURES),
    "samsa": Client("samsa 0.1.8", rust, "samsa", modes=("plain",), harm_by_stops=FAILURES),
    "kafkang": Client("kafkang 0.3.0", rust, "kafkang", modes=("plain",), harm_by_stops=FAILURES),
}
