#!/usr/bin/env python3
"""Moves a topic and two groups from a real Kafka to Walrus, as docs/kafka.md describes. Use `make test-migration`.

MirrorMaker runs with the published settings. The topic holds committed and aborted transactions. One group has read
all of it and one lags. After the move, Walrus must hold exactly the committed records, each key's in order, and
neither group may skip a record.
"""

import argparse
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path.append(str(ROOT / "scripts"))

from confluent_kafka import Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from local_cluster import Cluster, down, start_all, wait_healthy

JAVA = ["java", "-Xmx512m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
TOPIC = "orders"
PARTITIONS = 2
TIMEOUT_S = 300
CLIENT = {"log_level": 2}

Record = tuple[int, int]  # The partition and the value.


def wait(what: str, condition: Callable[[], bool]) -> None:
    print(f"{time.strftime('%H:%M:%S')} waiting until {what}", flush=True)
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"FAILED: waited {TIMEOUT_S} s until {what}")
        time.sleep(1)


def start_java(cleanup: ExitStack, jars: Path, main_class: str, settings: Path) -> subprocess.Popen:
    log = cleanup.enter_context(settings.with_suffix(".log").open("w"))
    process = subprocess.Popen([*JAVA, "-cp", f"{jars}/*", main_class, settings], stdout=log, stderr=log)
    cleanup.callback(process.wait)
    cleanup.callback(process.kill)
    return process


def start_kafka(cleanup: ExitStack, jars: Path, directory: Path, port: int) -> str:
    """Starts a single Kafka broker on `port` and the next one, and returns its address."""
    settings = directory / "kafka.properties"
    settings.write_text(f"""
        process.roles=broker,controller
        node.id=1
        listeners=PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{port + 1}
        controller.listener.names=CONTROLLER
        controller.quorum.voters=1@127.0.0.1:{port + 1}
        log.dirs={directory / "kafka"}
        offsets.topic.replication.factor=1
        offsets.topic.num.partitions=1
        transaction.state.log.replication.factor=1
        transaction.state.log.min.isr=1
        transaction.state.log.num.partitions=1
    """)
    subprocess.run([*JAVA, "-cp", f"{jars}/*", "kafka.tools.StorageTool", "format", "--config", settings,
                    "--cluster-id", "bWlncmF0aW9uLXNvdXJjZQ"], check=True, capture_output=True)
    start_java(cleanup, jars, "kafka.Kafka", settings)
    return f"127.0.0.1:{port}"


def fill(address: str) -> list[Record]:
    """Writes seven transactions, of which every other one is aborted. Returns the committed records."""
    admin = AdminClient({**CLIENT, "bootstrap.servers": address})
    admin.create_topics([NewTopic(TOPIC, PARTITIONS, 1)], request_timeout=TIMEOUT_S)[TOPIC].result()
    producer = Producer({**CLIENT, "bootstrap.servers": address, "transactional.id": "writer"})
    producer.init_transactions(TIMEOUT_S)
    committed = []
    for number in range(7):
        records = [(value % PARTITIONS, value) for value in range(20 * number, 20 * (number + 1))]
        producer.begin_transaction()
        for partition, value in records:
            producer.produce(TOPIC, str(value), f"key-{partition}", partition)
        producer.flush()
        if number % 2:
            producer.abort_transaction()
        else:
            producer.commit_transaction()
            committed += records
    return sorted(committed)


def consumer(address: str, group: str) -> Consumer:
    return Consumer({**CLIENT, "bootstrap.servers": address, "group.id": group, "enable.auto.commit": False,
                     "enable.partition.eof": True, "auto.offset.reset": "earliest"})


def read(address: str, group: str, commit_after: int | None = None) -> list[Record]:
    """Reads from the group's offsets to the end, or reads and commits only the values below `commit_after`."""
    with closing(consumer(address, group)) as reader:
        reader.assign([TopicPartition(TOPIC, partition) for partition in range(PARTITIONS)])
        records, ended = [], 0
        while ended < PARTITIONS:
            record = reader.poll(TIMEOUT_S)
            if record.error():
                if record.error().code() != KafkaError._PARTITION_EOF:
                    return []
                ended += 1
            elif commit_after is None or int(record.value()) < commit_after:
                records.append((record.partition(), int(record.value())))
                if commit_after is not None:
                    reader.commit(record, asynchronous=False)
        # The sort is stable, so it keeps the order within each partition.
        return sorted(records, key=lambda record: record[0])


def has_topic(address: str) -> bool:
    return TOPIC in AdminClient({**CLIENT, "bootstrap.servers": address}).list_topics(timeout=TIMEOUT_S).topics


def migrate(options: argparse.Namespace, cleanup: ExitStack) -> None:
    directory = options.work.resolve() / "run"
    shutil.rmtree(directory, ignore_errors=True)
    nodes = Cluster(directory, options.port_offset, options.walrus.resolve())
    processes = start_all(nodes, 3)
    cleanup.callback(down, nodes)
    kafka = start_kafka(cleanup, options.kafka_jars, directory, nodes.node(4).client_port)
    wait_healthy(nodes, processes)
    walrus = nodes.addresses()
    committed = fill(kafka)
    read(kafka, "current", commit_after=140)
    done = read(kafka, "lagging", commit_after=50)

    settings = directory / "mirror-maker.properties"
    published = (ROOT / "deploy" / settings.name).read_text()
    settings.write_text(published.replace("kafka-1:9092", kafka).replace("walrus-1:9091", walrus))
    start_java(cleanup, options.mirror_jars, "org.apache.kafka.connect.mirror.MirrorMaker", settings)
    wait("Walrus has the topic", lambda: has_topic(walrus))
    wait("the last record is copied", lambda: {(0, 138), (1, 139)} <= set(read(walrus, "check")))
    if (copied := read(walrus, "check")) != committed:
        sys.exit(f"FAILED: Walrus holds {copied} instead of {committed}")
    wait("the current group is at the end", lambda: not read(walrus, "current"))
    wait("the lagging group has offsets", lambda: read(walrus, "lagging") != committed)
    remaining = read(walrus, "lagging")
    if skipped := set(committed) - set(done) - set(remaining):
        sys.exit(f"FAILED: the lagging group skips {sorted(skipped)}")
    print(f"ok: {len(copied)} committed records and no aborted one were copied; "
          f"the lagging group skips none and reads {len(set(done) & set(remaining))} again")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--walrus", type=Path, required=True, help="the server to run")
    parser.add_argument("--kafka-jars", type=Path, required=True, help="the jars of Kafka's broker")
    parser.add_argument("--mirror-jars", type=Path, required=True, help="the jars of MirrorMaker")
    parser.add_argument("--work", type=Path, required=True, help="where the latest logs are kept")
    parser.add_argument("--port-offset", type=int, default=600, help="added to every port, to avoid other clusters")
    # The nodes run in sessions of their own, so they would outlive a process that is terminated without cleanup.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    with ExitStack() as cleanup:
        migrate(parser.parse_args(), cleanup)


if __name__ == "__main__":
    main()
