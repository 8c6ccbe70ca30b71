"""Runs the nodes of a test cluster, and talks to them as a client and as an operator."""

import json
import os
import signal
import socket
import subprocess
import time
import urllib.request
from itertools import count
from pathlib import Path

import s3
from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource

HOST = "127.0.0.1"
TIMEOUT_S = 60
# Root could otherwise read a file without permissions.
UNPRIVILEGED = ["setpriv", "--bounding-set=-dac_override,-dac_read_search"] if os.geteuid() == 0 else []
# Below the range from which the kernel chooses, so that no client takes the port of a node that is stopped.
PORTS = count(20_000 + os.getpid() % 25 * 400)


class Broken(Exception):
    """A rule is broken."""


def require(condition, message: str) -> None:
    if not condition:
        raise Broken(message)


def wait_for(what: str, condition, timeout_s: float = TIMEOUT_S):
    deadline = time.monotonic() + timeout_s
    while not (result := condition()):
        require(time.monotonic() < deadline, f"timed out until {what}")
        time.sleep(0.1)
    return result


def free_port() -> int:
    while True:
        with socket.socket() as probe:
            try:
                probe.bind((HOST, port := next(PORTS)))
                return port
            except OSError:
                continue


def variables_of(port: int) -> dict[str, str]:
    """Returns the environment for an S3 server on this machine. Garage accepts only keys of this form."""
    return {"AWS_ENDPOINT_URL": f"http://{HOST}:{port}", "AWS_ALLOW_HTTP": "true", "AWS_REGION": "us-east-1",
            "AWS_ACCESS_KEY_ID": "GK" + "0" * 24, "AWS_SECRET_ACCESS_KEY": "0" * 64}


class Node:
    def __init__(self, number: int, root: Path):
        self.number, self.dir, self.log = number, root / f"node{number}", root / f"node{number}.log"
        self.client_port, self.peer_port, self.admin_port = free_port(), free_port(), free_port()
        self.process: subprocess.Popen | None = None

    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def get(self, path: str) -> str | None:
        try:
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            with opener.open(f"http://{HOST}:{self.admin_port}{path}", timeout=TIMEOUT_S) as response:
                return response.read().decode()
        except OSError:
            return None


class Cluster:
    """Nodes whose directories are in `root`. Their bucket is a directory there too, which several nodes reach over S3.

    With the variables `endpoint`, they use that server instead.
    """

    def __init__(self, walrus: Path, root: Path, size: int, endpoint: dict | None = None):
        self.walrus, self.root, self.bucket = walrus, root, root / "bucket"
        self.url, self.variables = f"file://{self.bucket}", dict(os.environ)
        if size > 1 and not endpoint:
            s3.serve(root, (HOST, port := free_port()))
            endpoint = variables_of(port)
        if endpoint:
            self.url, self.variables = "s3://bucket", self.variables | endpoint
        self.nodes = [Node(number, root) for number in range(1, size + 1)]
        self.addresses = ",".join(f"{HOST}:{node.client_port}" for node in self.nodes)
        self.bucket.mkdir(parents=True)

    def launch(self, node: Node) -> None:
        seeds = ["--seeds", ",".join(f"{HOST}:{each.peer_port}" for each in self.nodes)] * (len(self.nodes) > 1)
        command = [*UNPRIVILEGED, self.walrus, "--node-id", node.number, "--data-dir", node.dir, *seeds,
                   "--client-port", node.client_port, "--raft-port", node.peer_port, "--raft-advertise-host", HOST,
                   "--admin-port", node.admin_port, "--remote-storage", self.url, "--remote-delete-delay-ms", "1s",
                   "--monitor-check-ms", "200ms", "--balance-delay-ms", "1h"]
        with node.log.open("ab") as log:
            node.process = subprocess.Popen([*map(str, command)], stdout=log, stderr=log, env=self.variables)

    def start(self) -> None:
        for node in self.nodes:
            self.launch(node)
        wait_for("the nodes are ready", lambda: all(node.get("/readyz") for node in self.nodes))

    def stop(self, how: int = signal.SIGKILL) -> None:
        running = [node.process for node in self.nodes if node.is_running()]
        for process in running:
            process.send_signal(how)
        for process in running:
            process.wait(TIMEOUT_S)

    def run(self, program: Path, *arguments) -> subprocess.CompletedProcess:
        return subprocess.run([*UNPRIVILEGED, program, *map(str, arguments)], stdin=subprocess.DEVNULL, text=True,
                              capture_output=True, timeout=3 * TIMEOUT_S, env=self.variables)

    def cli(self, *arguments) -> subprocess.CompletedProcess:
        return self.run(self.walrus.with_name("walrus-cli"), "--addr", self.addresses, *arguments)

    def verify(self, node: Node) -> subprocess.CompletedProcess:
        return self.run(self.walrus, "verify", node.dir)

    def check_bucket(self) -> subprocess.CompletedProcess:
        return self.cli("topic", "restore", "--remote", self.url, "--check")

    def state(self, topic: str) -> dict:
        return json.loads(wait_for(f"{topic} has a leader", lambda: self.cli("--json", "state", topic).stdout))

    def remote(self, topic: str, field: str) -> int:
        return (self.state(topic).get("remote") or {}).get(field, 0)

    def config(self, extra: dict | None = None) -> dict:
        quick = {"retry.backoff.ms": 50, "retry.backoff.max.ms": 200, "reconnect.backoff.max.ms": 200}
        return {"bootstrap.servers": self.addresses, "log_level": 0, **quick, **(extra or {})}

    def alter(self, settings_by_topic: dict[str, dict]) -> None:
        def resource(topic: str, settings: dict) -> ConfigResource:
            entries = [ConfigEntry(name, str(value), incremental_operation=AlterConfigOpType.SET)
                       for name, value in settings.items()]
            return ConfigResource("topic", topic, incremental_configs=entries)

        admin = AdminClient(self.config())
        for topic, settings in settings_by_topic.items():
            def is_applied() -> bool:
                [answer] = admin.incremental_alter_configs([resource(topic, settings)]).values()
                return answer.exception() is None

            wait_for(f"{topic} has its settings", is_applied)


class Writer:
    """A producer that sends each record in a batch of its own, and collects the acknowledged offsets."""

    def __init__(self, cluster: Cluster, extra: dict | None = None):
        settings = {"enable.idempotence": True, "batch.num.messages": 1, "linger.ms": 0, **(extra or {})}
        self.producer = Producer(cluster.config(settings))
        self.offsets: dict[bytes, int] = {}
        self.errors: list = []

    def send(self, topic: str, key: str, value: bytes) -> None:
        def note(error, message) -> None:
            if error:
                self.errors.append(error)
            else:
                self.offsets[value] = message.offset()

        self.producer.produce(topic, value, key, partition=0, on_delivery=note)

    def is_done(self, timeout_s: float = 0.1) -> bool:
        waiting = self.producer.flush(timeout_s)
        require(not self.errors, f"a write has failed: {self.errors[:1]}")
        return not waiting


class Reader:
    """A `read_committed` consumer of whole topics. `records` has each topic's values by offset."""

    def __init__(self, cluster: Cluster, topics):
        settings = {"group.id": "reader", "enable.auto.commit": False, "auto.offset.reset": "error",
                    "fetch.wait.max.ms": 100, "fetch.error.backoff.ms": 100}
        self.consumer = Consumer(cluster.config(settings))
        self.consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING) for topic in topics])
        self.records: dict[str, dict[int, bytes]] = {topic: {} for topic in topics}

    def has_seen(self, values: set[bytes]) -> bool:
        for message in self.consumer.consume(10_000, 0.1):
            if not message.error():
                self.records[message.topic()][message.offset()] = message.value()
        return values <= {value for records in self.records.values() for value in records.values()}

    def __enter__(self):
        return self

    def __exit__(self, *_) -> None:
        self.consumer.close()
