"""Turns security on as docs/security.md describes, while Java and librdkafka clients produce and consume.

Fails if a client reports an error to its application or misses a record.
"""

import argparse
import contextlib
import json
import os
import shutil
import signal
import ssl
import subprocess
import tempfile
import threading
import time
import urllib.request
from functools import partial
from pathlib import Path

import confluent_kafka

from scripts import local_cluster
from scripts.local_cluster import HOST, Node, down, start_all, wait_healthy
from tests.support import JAVA

TIMEOUT_S = 90
# The records that each client must have written and read between two restarts.
PROGRESS = 100

wait_until = partial(local_cluster.wait_until, timeout_s=TIMEOUT_S)


class Cluster(local_cluster.Cluster):
    """Three nodes, each in a mode of its own."""

    def __init__(self, work: Path, port_offset: int, walrus: Path):
        super().__init__(work, port_offset, walrus)
        self.certs = work / "certs"
        self.secure_flags = {}

    def flags(self, node: Node) -> list[str]:
        return self.secure_flags.get(node) or super().flags(node)

    def run(self, *arguments) -> None:
        subprocess.run([self.cli, *map(str, arguments)], check=True, stdout=subprocess.DEVNULL, timeout=TIMEOUT_S)

    def as_admin(self, *arguments) -> None:
        variables = {"WALRUS_ADDR": f"{HOST}:{self.node(1).client_port + 10}", "WALRUS_CLI_USER": "admin",
                     "WALRUS_CLI_TLS_CA": self.certs / "ca.pem",
                     "WALRUS_CLI_PASSWORD_FILE": self.certs / "admin.password"}
        subprocess.run([self.cli, *arguments], check=True, env=os.environ | variables, timeout=TIMEOUT_S)

    def restart(self, node: Node, *flags: str) -> None:
        node.signal(signal.SIGTERM)
        self.secure_flags[node] = [
            f"--data-dir={node.dir / 'data'}", f"--security-dir={self.certs / 'nodes' / node.dir.name}",
            f"--listener=default={HOST}:{node.client_port},plaintext,auth=none",
            f"--listener=secure={HOST}:{node.client_port + 10}", *flags]
        self.start(node)
        https = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=self.certs / "ca.pem"))
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), https)

        def is_ready():
            with contextlib.suppress(OSError), opener.open(f"https://{HOST}:{node.admin_port}/readyz", timeout=5):
                return True

        wait_until(f"node {node.number} is ready", is_ready)


class Clients:
    """A producer and a consumer group, whose topic has the name of the class."""

    def __init__(self):
        self.name = type(self).__name__
        self.acknowledged, self.consumed, self.errors = set(), set(), []

    def wait_for_progress(self) -> None:
        goal = len(self.acknowledged) + PROGRESS
        wait_until(f"{self.name} makes progress", lambda: self.errors or len(self.consumed) >= goal)
        assert not self.errors, f"{self.name} reported {self.errors[:3]}"

    def verify(self) -> None:
        self.stop_producing()
        wait_until(f"{self.name} has read every acknowledged record", lambda: self.acknowledged <= self.consumed)
        assert not self.errors, f"{self.name} reported {self.errors[:3]}"
        print(f"ok      {self.name} wrote and read {len(self.acknowledged)} records while security was turned on")


class Java(Clients):
    def __init__(self, cluster: Cluster, jars: Path, cleanup: contextlib.ExitStack):
        super().__init__()
        log = cleanup.enter_context(open(cluster.dir / "java.log", "w"))

        def start(tool, on_line, *arguments):
            command = [*JAVA, "-cp", f"{jars}/*", f"org.apache.kafka.tools.{tool}", "--topic", self.name,
                       "--bootstrap-server", cluster.addresses(), *arguments]
            process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, text=True)
            cleanup.callback(process.kill)
            reader = threading.Thread(target=lambda: [on_line(line.strip()) for line in process.stdout], daemon=True)
            reader.start()
            return process, reader

        # The tool turns off the retries that are the client's default.
        settings = cluster.dir / "producer.properties"
        settings.write_text("retries=2147483647\n")
        self.producer, self.reader = start("VerifiableProducer", self.on_event, "--throughput", "100",
                                           "--command-config", settings)
        # This one exits at its first error, and then makes no progress.
        start("consumer.ConsoleConsumer", self.consumed.add, "--group", self.name, "--from-beginning")

    def on_event(self, line: str) -> None:
        if "producer_send_success" in line:
            self.acknowledged.add(json.loads(line)["value"])
        elif "producer_send_error" in line and "after producer has been closed" not in line:
            self.errors.append(line)

    def stop_producing(self) -> None:
        self.producer.terminate()
        self.reader.join(TIMEOUT_S)


class Librdkafka(Clients):
    def __init__(self, cluster: Cluster, cleanup: contextlib.ExitStack):
        super().__init__()
        settings = {"bootstrap.servers": cluster.addresses(), "log_level": 0}
        self.producer = confluent_kafka.Producer({**settings, "enable.idempotence": True})
        self.consumer = confluent_kafka.Consumer({**settings, "group.id": self.name, "auto.offset.reset": "earliest"})
        self.consumer.subscribe([self.name])
        self.is_producing, self.ended = True, threading.Event()
        thread = threading.Thread(target=self.run)
        thread.start()
        cleanup.callback(thread.join)
        cleanup.callback(self.ended.set)

    def run(self) -> None:
        while not self.ended.wait(0.01):
            if self.is_producing:
                self.producer.produce(self.name, str(time.monotonic_ns()),
                                      on_delivery=lambda error, message: self.record(error, message, self.acknowledged))
            self.producer.poll(0)
            for message in self.consumer.consume(1000, 0):
                self.record(message.error(), message, self.consumed)
        self.consumer.close()

    def record(self, error, message, values: set) -> None:
        if error:
            self.errors.append(error)
        else:
            values.add(message.value())

    def stop_producing(self) -> None:
        self.is_producing = False
        assert self.producer.flush(TIMEOUT_S) == 0


def turn_on(cluster: Cluster, everyone: list[Clients]) -> None:
    def roll(*flags):
        for node in cluster.nodes():
            cluster.restart(node, *flags)
            for clients in everyone:
                clients.wait_for_progress()

    cluster.run("cert", "ca", "--dir", cluster.certs)
    for node in cluster.nodes():
        cluster.run("cert", "node", node.dir.name, "--host", HOST, "--dir", cluster.certs)
    roll("--migrate-security")
    cluster.as_admin(*"acl add --user ANONYMOUS --operation all --topic * --group * --transactional-id *".split())
    roll()


def run(arguments: argparse.Namespace) -> None:
    work = Path(tempfile.mkdtemp(prefix="walrus-turn-on-"))
    print(f"after a failure, the logs stay in {work}")
    cluster = Cluster(work, arguments.port_offset, arguments.walrus)
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(down, cluster)
        wait_healthy(cluster, start_all(cluster, 3))
        for kind in Java, Librdkafka:
            cluster.run("--addr", cluster.addresses(), "topic", "create", kind.__name__, "--partitions", 3)
        everyone = [Java(cluster, arguments.work / "jars", cleanup), Librdkafka(cluster, cleanup)]
        for clients in everyone:
            clients.wait_for_progress()
        turn_on(cluster, everyone)
        for clients in everyone:
            clients.verify()
    shutil.rmtree(work)
