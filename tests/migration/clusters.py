"""Two Kafka brokers, three Walrus nodes, and the mirror between them."""

import argparse
import json
import shutil
import subprocess
from contextlib import ExitStack
from pathlib import Path

from confluent_kafka.admin import AclBinding

from scripts.local_cluster import Cluster, down, start_all, wait_healthy, write_private
from tests import support
from tests.migration.clients import TIMEOUT_S, Client, log, results, wait
from tests.support import KafkaBroker, require

JAVA = [*support.JAVA, "-Xmx512m"]
MODULES = "org.apache.kafka.common.security"
# Exactly the permissions that the guide lists.
ACLS = [("topic", "*", "read"), ("topic", "*", "describe_configs"), ("group", "*", "describe"),
        ("group", "workers", "describe_configs"), ("broker", "kafka-cluster", "describe"),
        ("broker", "kafka-cluster", "describe_configs")]


class Clusters:
    """The tests reach Kafka in plaintext. The mirror uses SASL_SSL. Broker 1 is also the controller."""

    def __init__(self, options: argparse.Namespace, cleanup: ExitStack):
        self.options, self.cleanup = options, cleanup
        self.jars = options.work / "kafka"
        self.dir = options.work / "run"
        shutil.rmtree(self.dir, ignore_errors=True)
        self.nodes = Cluster(self.dir / "walrus", options.port_offset, options.walrus)
        cleanup.callback(down, self.nodes)
        wait_healthy(self.nodes, start_all(self.nodes, 3))
        self.walrus = Client(self.nodes.addresses())

        self.ca = self.dir / "tls/ca.pem"
        self.keystore = self.dir / "keystore.pem"
        for arguments in (["ca"], ["node", "kafka", "--host", "127.0.0.1"]):
            subprocess.run([self.nodes.cli, "cert", *arguments, "--dir", self.ca.parent], check=True,
                           capture_output=True)
        write_private(self.keystore,
                      [(self.dir / "tls/nodes/kafka" / name).read_text() for name in ("node.key", "node.pem")])
        self.brokers = {}
        for number in (1, 2):
            self.broker(number).format("--add-scram", "SCRAM-SHA-512=[name=mirror,password=secret]")
            self.start_broker(number)
        self.kafka = Client(self.address(1, "PLAINTEXT"))
        wait("Kafka has two brokers", lambda: len(self.kafka.admin.list_topics(timeout=5).brokers) == 2)
        results(self.kafka.admin.create_acls(
            [AclBinding(kind, name, "literal", "User:mirror", "*", operation, "allow")
             for kind, name, operation in ACLS]))
        self.properties = self.dir / "client.properties"
        write_private(self.properties, [
            f"bootstrap.servers={self.address(1, 'SASL_SSL')}", "security.protocol=SASL_SSL",
            "sasl.mechanism=SCRAM-SHA-512",
            f'sasl.jaas.config={MODULES}.scram.ScramLoginModule required username="mirror" password="secret";',
            "ssl.truststore.type=PEM", f"ssl.truststore.location={self.ca}"])

    def address(self, broker: int, listener: str) -> str:
        index = ["PLAINTEXT", "SASL_SSL", "SSL", "CONTROLLER"].index(listener)
        return f"127.0.0.1:{self.nodes.node(4 * broker + index).client_port}"

    def broker(self, number: int) -> KafkaBroker:
        settings = {
            "log.retention.hours": 100,
            "log.cleaner.backoff.ms": 500,
            "log.cleaner.dedupe.buffer.size": 4_000_000,
            "auto.create.topics.enable": "false",
            "group.initial.rebalance.delay.ms": 0,
            "offsets.topic.replication.factor": 2,
            "offsets.topic.num.partitions": 2,
            "transaction.state.log.replication.factor": 2,
            "transaction.state.log.min.isr": 1,
            "transaction.state.log.num.partitions": 1,
            "share.coordinator.state.topic.replication.factor": 2,
            "share.coordinator.state.topic.min.isr": 1,
            "share.coordinator.state.topic.num.partitions": 1,
            "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            "super.users": "User:ANONYMOUS",
            "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-512",
            "listener.name.sasl_ssl.plain.sasl.jaas.config":
                f'{MODULES}.plain.PlainLoginModule required user_mirror="secret";',
            "listener.name.sasl_ssl.scram-sha-512.sasl.jaas.config": f"{MODULES}.scram.ScramLoginModule required;",
            "connections.max.reauth.ms": 10_000,
            "listener.name.ssl.ssl.client.auth": "required",
            "ssl.principal.mapping.rules": "RULE:^.+$/mirror/",
            "ssl.keystore.type": "PEM",
            "ssl.keystore.location": self.keystore,
            "ssl.truststore.type": "PEM",
            "ssl.truststore.location": self.ca,
        }
        listeners = {name: self.address(number, name) for name in ("PLAINTEXT", "SASL_SSL", "SSL")}
        return KafkaBroker(number, self.jars, self.dir / f"kafka{number}", self.dir / f"kafka{number}.log", listeners,
                           controllers={1: self.address(1, "CONTROLLER")}, settings=settings)

    def start_broker(self, number: int) -> None:
        self.brokers[number] = self.kill_at_end(self.broker(number).start())

    def kill_broker(self, number: int) -> None:
        self.brokers[number].kill()
        self.brokers[number].wait()

    def spawn(self, name: str, command: list, **streams: int) -> subprocess.Popen:
        """Starts a process that writes to NAME.log, and is killed at the end."""
        with open(self.dir / f"{name}.log", "a") as file:
            process = subprocess.Popen(command, text=True,
                                       **{"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file} | streams)
        return self.kill_at_end(process)

    def kill_at_end(self, process: subprocess.Popen) -> subprocess.Popen:
        self.cleanup.callback(process.wait)
        self.cleanup.callback(process.kill)
        return process

    def start_mirror(self, arguments: str, properties: Path | None = None, **streams: int) -> subprocess.Popen:
        return self.spawn("mirror", [self.nodes.cli, "--addr", self.walrus.address, "mirror", *arguments.split(),
                                     "--from-config", properties or self.properties], **streams)

    def mirror(self, arguments: str, properties: Path | None = None) -> dict | list:
        """Runs a command that must succeed, and returns its result."""
        process = self.start_mirror(f"{arguments} --json", properties, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        output, errors = process.communicate(timeout=TIMEOUT_S)
        require(process.returncode == 0, f"mirror {arguments}: {errors}")
        return json.loads(output.splitlines()[-1])

    def verifies(self, arguments: str, code: int, text: str = "") -> None:
        """Runs `mirror verify`, which must exit with `code` and print `text`."""
        process = self.start_mirror(f"verify {arguments}", stdout=subprocess.PIPE)
        output = process.communicate(timeout=TIMEOUT_S)[0]
        require(process.returncode == code and text in output,
                f"expected exit code {code} and `{text}`, got {process.returncode}: {output}")

    def refuses(self, arguments: str, text: str, properties: Path | None = None) -> None:
        require_failure(self.start_mirror(arguments, properties, stderr=subprocess.PIPE), text)

    def wait_equal(self, topic: str) -> None:
        wait(f"the copy of {topic} is equal", lambda: self.walrus.records(topic) == self.kafka.records(topic))


def require_failure(process: subprocess.Popen, text: str) -> None:
    errors = process.communicate(timeout=TIMEOUT_S)[1]
    require(process.returncode == 1 and text in errors,
            f"expected `{text}`, got exit code {process.returncode}: {errors}")
    log(f"as expected, {errors.splitlines()[-1]}")
