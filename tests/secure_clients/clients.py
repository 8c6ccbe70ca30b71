"""The clients of the suite. Each one writes VALUES to a topic, reads them back in a group, commits, and returns what it
has read. It raises the error that it would report to an application."""

import asyncio
import ssl
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path

import aiokafka
import confluent_kafka
import kafka

from tests import support

VALUES = [str(number).encode() for number in range(30)]
TIMEOUT_S = 30
JAVA = [*support.JAVA, "-Dorg.slf4j.simpleLogger.defaultLogLevel=off"]


@dataclass(frozen=True)
class Login:
    """How a client connects: with a password, or with a `certificate` file that also holds the key."""

    address: str
    ca: Path
    mechanism: str = "SCRAM-SHA-256"
    user: str | None = None
    password: str | None = None
    certificate: Path | None = None

    def librdkafka(self) -> dict:
        common = {"bootstrap.servers": self.address, "ssl.ca.location": str(self.ca), "log_level": 0}
        if self.certificate:
            return {**common, "security.protocol": "SSL", "ssl.certificate.location": str(self.certificate),
                    "ssl.key.location": str(self.certificate)}
        return {**common, "security.protocol": "SASL_SSL", "sasl.mechanism": self.mechanism,
                "sasl.username": self.user, "sasl.password": self.password}

    def python(self) -> dict:
        """Returns the arguments of kafka-python and aiokafka."""
        context = ssl.create_default_context(cafile=self.ca)
        common = {"bootstrap_servers": self.address, "ssl_context": context}
        if self.certificate:
            context.load_cert_chain(self.certificate)
            return {**common, "security_protocol": "SSL"}
        return {**common, "security_protocol": "SASL_SSL", "sasl_mechanism": self.mechanism,
                "sasl_plain_username": self.user, "sasl_plain_password": self.password}

    def write_java_properties(self, path: Path) -> Path:
        lines = [f"bootstrap.servers={self.address}", "ssl.truststore.type=PEM", f"ssl.truststore.location={self.ca}"]
        if self.certificate:
            lines += ["security.protocol=SSL", "ssl.keystore.type=PEM", f"ssl.keystore.location={self.certificate}"]
        else:
            module = "plain.PlainLoginModule" if self.mechanism == "PLAIN" else "scram.ScramLoginModule"
            lines += ["security.protocol=SASL_SSL", f"sasl.mechanism={self.mechanism}",
                      f"sasl.jaas.config=org.apache.kafka.common.security.{module} required "
                      f'username="{self.user}" password="{self.password}";']
        path.write_text("\n".join(lines))
        return path


def collect(poll) -> list[bytes]:
    """Calls `poll` until it has returned as many values as were written, or until the timeout."""
    values, deadline = [], time.monotonic() + TIMEOUT_S
    while len(values) < len(VALUES) and time.monotonic() < deadline:
        values += poll()
    return values


def librdkafka(login: Login, topic: str, group: str) -> list[bytes]:
    errors = []
    settings = {**login.librdkafka(), "error_cb": errors.append}

    def raise_first(*found):
        if error := next(filter(None, [*errors, *found]), None):
            raise confluent_kafka.KafkaException(error)

    producer = confluent_kafka.Producer({**settings, "message.timeout.ms": TIMEOUT_S * 1000})
    try:
        for value in VALUES:
            producer.produce(topic, value, value, on_delivery=lambda error, _: error and errors.append(error))
        while producer.flush(0.1):
            raise_first()
        raise_first()
    finally:
        producer.purge()
        producer.close()

    def poll():
        messages = consumer.consume(len(VALUES), 0.1)
        raise_first(*(message.error() for message in messages))
        return [message.value() for message in messages]

    consumer = confluent_kafka.Consumer(
        {**settings, "group.id": group, "auto.offset.reset": "earliest", "enable.auto.commit": False})
    try:
        consumer.subscribe([topic])
        values = collect(poll)
        consumer.commit(asynchronous=False)
        return values
    finally:
        consumer.close()


def kafka_python(login: Login, topic: str, group: str) -> list[bytes]:
    # This client retries a failed login or TLS handshake until the timeout, also against Kafka.
    producer = kafka.KafkaProducer(bootstrap_timeout_ms=5000, **login.python())
    try:
        for sent in [producer.send(topic, value, value) for value in VALUES]:
            sent.get(TIMEOUT_S)
    finally:
        producer.close(timeout=1)
    consumer = kafka.KafkaConsumer(
        topic, group_id=group, auto_offset_reset="earliest", enable_auto_commit=False, **login.python())
    try:
        values = collect(lambda: [record.value for batch in consumer.poll(100).values() for record in batch])
        consumer.commit()
        return values
    finally:
        consumer.close()


def aio_kafka(login: Login, topic: str, group: str) -> list[bytes]:
    async def run():
        producer = aiokafka.AIOKafkaProducer(**login.python())
        try:
            await producer.start()
            for value in VALUES:
                await producer.send_and_wait(topic, value, value)
        finally:
            await producer.stop()
        consumer = aiokafka.AIOKafkaConsumer(
            topic, group_id=group, auto_offset_reset="earliest", enable_auto_commit=False, **login.python())
        try:
            await consumer.start()
            values = [(await consumer.getone()).value for _ in VALUES]
            await consumer.commit()
            return values
        finally:
            await consumer.stop()

    return asyncio.run(asyncio.wait_for(run(), TIMEOUT_S))


class Java:
    """Runs all cases in one JVM, because starting one takes longer than a case."""

    def __init__(self, jars: Path, work: Path):
        self.properties = work / "client.properties"
        command = [*JAVA, "-cp", f"{jars}/*", Path(__file__).with_name("JavaClient.java")]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        if self.process.stdout.readline() != "ready\n":
            raise RuntimeError("failed to start the Java client, which needs a JDK")

    def __call__(self, login: Login, topic: str, group: str) -> list[bytes]:
        print(login.write_java_properties(self.properties), topic, group, sep="\t", file=self.process.stdin, flush=True)
        answer = self.process.stdout.readline()
        if not answer.startswith("OK "):
            raise RuntimeError(answer.strip())
        return answer.encode().split()[1:]
