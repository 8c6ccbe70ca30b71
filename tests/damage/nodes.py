"""Runs the nodes of a test cluster, and talks to them as a client and as an operator."""

import json
import os
import signal
import subprocess
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from pathlib import Path

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource

from scripts import local_cluster
from scripts.local_cluster import HOST, Node, Problem, check_ports, wait_until
from tests.damage import s3
from tests.support import require

TIMEOUT_S = 60
# Root could otherwise read a file without permissions.
UNPRIVILEGED = ["setpriv", "--bounding-set=-dac_override,-dac_read_search"] if os.geteuid() == 0 else []
# Below the range from which the kernel chooses, so that no client takes the port of a node that is stopped.
PORT_OFFSETS = count(14_000 + os.getpid() % 25 * 300, 4)


def free_port_offset() -> int:
    """Returns an offset with free ports for the nodes 1 to 3, and for the S3 server, which counts as node 0."""
    while True:
        offset = next(PORT_OFFSETS)
        with suppress(Problem):
            for number in range(4):
                check_ports(Node(number, Path(), offset))
            return offset


def variables_of(port: int) -> dict[str, str]:
    """Returns the environment for an S3 server on this machine. Garage accepts only keys of this form."""
    return {"AWS_ENDPOINT_URL": f"http://{HOST}:{port}", "AWS_ALLOW_HTTP": "true", "AWS_REGION": "us-east-1",
            "AWS_ACCESS_KEY_ID": "GK" + "0" * 24, "AWS_SECRET_ACCESS_KEY": "0" * 64}


class Cluster(local_cluster.Cluster):
    """Nodes whose directories are in `root`. Their bucket is a directory there too, which several nodes reach over S3.

    With the variables `endpoint`, they use that server instead.
    """

    detaches = False

    def __init__(self, walrus: Path, root: Path, size: int, endpoint: dict | None = None):
        super().__init__(root, free_port_offset(), walrus)
        self.bucket = self.dir / "bucket"
        self.bucket.mkdir(parents=True)
        self.create(size)
        if size > 1 and not endpoint:
            port = self.node(0).client_port
            s3.serve(self.dir, (HOST, port))
            endpoint = variables_of(port)
        self.url = "s3://bucket" if endpoint else f"file://{self.bucket}"
        self.variables = endpoint or {}

    def flags(self, node: Node) -> list[str]:
        return [*super().flags(node), "--remote-storage", self.url, "--remote-delete-delay-ms", "1s",
                "--monitor-check-ms", "200ms", "--balance-delay-ms", "1h", "--default-durability", "page-cache"]

    def launcher(self, node: Node) -> list[str]:
        return UNPRIVILEGED

    def is_running(self, node: Node) -> bool:
        return self.processes[node].poll() is None

    def start_ready(self) -> None:
        for node in self.nodes():
            self.start(node)
        wait_until("the nodes are ready", lambda: all(node.is_ready() for node in self.nodes()))

    def stop(self, how: int = signal.SIGKILL) -> None:
        running = [process for process in self.processes.values() if process.poll() is None]
        for process in running:
            process.send_signal(how)
        for process in running:
            process.wait(TIMEOUT_S)

    def run(self, program: Path, *arguments) -> subprocess.CompletedProcess:
        return subprocess.run([*UNPRIVILEGED, program, *map(str, arguments)], stdin=subprocess.DEVNULL, text=True,
                              capture_output=True, timeout=3 * TIMEOUT_S, env=os.environ | self.variables)

    def run_cli(self, *arguments) -> subprocess.CompletedProcess:
        return self.run(self.cli, "--addr", self.addresses(), *arguments)

    def accept_loss(self) -> None:
        self.run_cli("cluster", "accept-loss", "--yes")

    def verify(self, node: Node) -> subprocess.CompletedProcess:
        return self.run(self.walrus, "verify", node.data)

    def check_bucket(self) -> subprocess.CompletedProcess:
        return self.run_cli("topic", "restore", "--remote", self.url, "--check")

    def state(self, topic: str) -> dict:
        return json.loads(wait_until(f"{topic} has a leader", lambda: self.run_cli("--json", "state", topic).stdout))

    def remote(self, topic: str, field: str) -> int:
        return (self.state(topic).get("remote") or {}).get(field, 0)

    def config(self, extra: dict | None = None) -> dict:
        quick = {"retry.backoff.ms": 50, "retry.backoff.max.ms": 200, "reconnect.backoff.max.ms": 200}
        return {"bootstrap.servers": self.addresses(), "log_level": 0, **quick, **(extra or {})}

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

            wait_until(f"{topic} has its settings", is_applied)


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
    """A `read_committed` consumer of whole topics. `records` has each topic's values by offset.

    It calls `when_stopped` when it gets the error of lost records. The default accepts the loss.
    """

    def __init__(self, cluster: Cluster, topics, when_stopped: Callable[[], None] | None = None):
        self.when_stopped = when_stopped or cluster.accept_loss
        settings = {"group.id": "reader", "enable.auto.commit": False, "auto.offset.reset": "error",
                    "fetch.wait.max.ms": 100, "fetch.error.backoff.ms": 100}
        self.consumer = Consumer(cluster.config(settings))
        self.consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING) for topic in topics])
        self.records: dict[str, dict[int, bytes]] = {topic: {} for topic in topics}

    def has_seen(self, values: set[bytes]) -> bool:
        messages = self.consumer.consume(10_000, 0.1)
        for message in messages:
            if not message.error():
                self.records[message.topic()][message.offset()] = message.value()
        if any((error := message.error()) and error.code() == KafkaError.INVALID_MSG for message in messages):
            self.when_stopped()
        return values <= {value for records in self.records.values() for value in records.values()}

    def __enter__(self):
        return self

    def __exit__(self, *_) -> None:
        self.consumer.close()
