"""Follows docs/migration.md from a real Kafka to Walrus, with faults."""

import itertools
import os
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from subprocess import PIPE

from confluent_kafka import Producer, ShareConsumer, TopicPartition
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource, NewPartitions, ResourceType

from scripts.local_cluster import wait_ready
from tests.install import ROOT
from tests.migration.clients import TIMEOUT_S, Client, log, results, wait
from tests.migration.clusters import ACLS, JAVA, Clusters, require_failure
from tests.support import add_selection, option_parser, require, run_main

SPREAD = [[1, 2], [2, 1]]  # The replicas of two partitions, with different leaders.
EQUAL, DIFFERENT, CANNOT_TELL = 0, 7, 8  # The exit codes of `mirror verify`.
GROUPS = ["java-classic", "java-consumer", "librdkafka-classic", "librdkafka-consumer"]


def numbered(count: int) -> list[tuple[str, str]]:
    return [(f"key-{number}", str(number)) for number in range(count)]


def transact(producer: Producer, topic: str, number: int) -> None:
    """Writes 20 records to two partitions, and aborts them if `number` is odd."""
    producer.begin_transaction()
    for value in range(20 * number, 20 * (number + 1)):
        producer.produce(topic, f"{value:0100}", f"key-{value % 2}", value % 2, headers={"transaction": str(number)})
    producer.flush(TIMEOUT_S)
    (producer.abort_transaction if number % 2 else producer.commit_transaction)(TIMEOUT_S)


def fill(kafka: Client, topic: str) -> None:
    kafka.create(topic, SPREAD)
    producer = kafka.transactional(topic)
    for number in range(7):
        transact(producer, topic, number)
    wait("the last transaction is visible", lambda: len(kafka.records(topic)) == 80)


@contextmanager
def repeating(step: Callable[[int], None]) -> Iterator[None]:
    """Calls `step` with 0, 1, 2 and so on in the background."""
    stopped = threading.Event()

    def repeat() -> None:
        for number in itertools.takewhile(lambda _: not stopped.wait(0.02), itertools.count()):
            step(number)

    with ThreadPoolExecutor() as pool:
        future = pool.submit(repeat)
        try:
            yield
        finally:
            stopped.set()
        future.result()


@contextmanager
def member(clusters: Clusters, client: Client, topic: str, group: str, count: int) -> Iterator[list[tuple]]:
    """Reads and commits `count` records, and yields their partitions and offsets while it is still in the group."""
    library, protocol = group.split("-")
    if library == "java":
        command = [*JAVA, "-cp", f"{clusters.jars}/*", Path(__file__).with_name("GroupReader.java")]
        with clusters.spawn(group, [*command, client.address, topic, group, protocol, str(count)], stdin=PIPE,
                            stdout=PIPE) as java:
            yield [tuple(map(int, line.split()))
                   for line in itertools.takewhile(lambda line: line != "done\n", java.stdout)]
    else:
        with closing(client.consumer(group, {"group.protocol": protocol})) as consumer:
            consumer.subscribe([topic])
            records = [consumer.poll(TIMEOUT_S) for _ in range(count)]
            consumer.commit(asynchronous=False)
            yield [(record.partition(), record.offset()) for record in records]


def logins(clusters: Clusters) -> None:
    """PLAIN and client certificates work too, and wrong settings give errors about the source."""
    clusters.kafka.create("logins", SPREAD)
    file = clusters.dir / "other.properties"
    address = f"bootstrap.servers={clusters.address(1, 'SASL_SSL')}"
    trust = f"ssl.ca.location={clusters.ca}"
    plain = f"{address} security.protocol=sasl_ssl sasl.mechanisms=PLAIN sasl.username=mirror sasl.password=secret"
    for settings, error in [
        (f"{plain} {trust}", None),
        (f"bootstrap.servers={clusters.address(1, 'SSL')} security.protocol=SSL {trust} ssl.keystore.type=PEM "
         f"ssl.keystore.location={clusters.keystore}", None),
        (f"{plain}-not {trust}", "SASL_AUTHENTICATION_FAILED"),
        (f"{plain.replace('PLAIN', 'SCRAM-SHA-256')} {trust}", "but not SCRAM-SHA-256"),
        (plain, "source cluster: TLS with"),
        (f"{address} security.protocol=SSL {trust}", "--from-config"),
        (address, "--from-config"),
    ]:
        file.write_text(settings.replace(" ", "\n"))
        if error:
            clusters.refuses("run logins --once", error, file)
        else:
            clusters.mirror("run logins --once", file)


def faults(clusters: Clusters) -> None:
    """A copy equals its source after kills of the mirror and of a leader in each cluster, and follows its changes."""
    kafka, walrus = clusters.kafka, clusters.walrus
    fill(kafka, "orders")

    def wait_for_progress() -> None:
        def ends(field: str) -> list[int]:
            require(run.poll() is None, f"the mirror has exited; see {clusters.dir}/mirror.log")
            return [partition[field] for partition in clusters.mirror("status orders")[0]["partitions"]]
        goals = ends("source_next_offset")
        wait(f"the copy is beyond {goals}", lambda: all(end > goal for end, goal in zip(ends("next_offset"), goals)))

    producer = kafka.transactional("orders")
    run = clusters.start_mirror("run orders.* --interval 1s")
    with repeating(lambda number: transact(producer, "orders", number)):
        for _ in range(3):
            wait_for_progress()
            run.kill()
            run = clusters.start_mirror("run orders.* --interval 1s")
        clusters.verifies("orders --wait 60s", EQUAL)
        wait_for_progress()
        wait("the copy has a leader", lambda: walrus.partitions("orders")[0].leader > 0)
        leader = clusters.nodes.node(walrus.partitions("orders")[0].leader)
        leader.signal(signal.SIGKILL)
        wait_for_progress()
        wait_ready(leader, clusters.nodes.start(leader))
        clusters.kill_broker(2)
        wait_for_progress()
        clusters.start_broker(2)
    wait("Kafka's broker is back", lambda: len(kafka.partitions("orders")[1].isrs) == 2)
    clusters.wait_equal("orders")
    results(kafka.admin.delete_records([TopicPartition("orders", 0, 5)]))
    results(kafka.admin.create_partitions([NewPartitions("orders", 3)]))
    fill(kafka, "orders-new")
    kafka.write("orders", numbered(10), partition=2)
    clusters.wait_equal("orders")
    clusters.wait_equal("orders-new")
    require(walrus.setting("orders", "retention.ms") == "360000000", "log.retention.hours was not copied")
    clusters.mirror("promote orders.* --idle-for 0s")
    require(run.wait(TIMEOUT_S) == 0, "the mirror failed after the promotion")
    clusters.verifies("orders.*", EQUAL)
    log(f"{len(walrus.records('orders'))} records are equal")


def groups(clusters: Clusters) -> None:
    """Promotion waits for an idle source. Java and librdkafka groups of both protocols then read each record once."""
    kafka, walrus = clusters.kafka, clusters.walrus
    fill(kafka, "payments")
    clusters.mirror("run payments --once")
    read = {}
    for group, count in zip(GROUPS, (25, 80, 80, 53)):
        with member(clusters, kafka, "payments", group, count) as read[group]:
            clusters.refuses("promote payments", f"active: {group};")
    producer = kafka.transactional("payments")
    producer.begin_transaction()
    producer.produce("payments", "aborted", partition=1)
    producer.flush(TIMEOUT_S)
    clusters.refuses("promote payments", "open transactions")
    producer.abort_transaction(TIMEOUT_S)
    with closing(kafka.consumer("memberless")) as consumer:
        with repeating(lambda number: consumer.commit(offsets=[TopicPartition("payments", 0, number)],
                                                      asynchronous=False)):
            clusters.refuses("promote payments", "active: memberless")
        producer.begin_transaction()
        producer.send_offsets_to_transaction([TopicPartition("payments", 0, 1)], consumer.consumer_group_metadata())
        clusters.refuses("promote payments", "UNSTABLE_OFFSET_COMMIT")
        producer.commit_transaction(TIMEOUT_S)
    with repeating(lambda _: kafka.write("payments", numbered(1))):
        clusters.refuses("promote payments", "stop the producers")

    promoted = clusters.mirror("promote payments --idle-for 0s")
    not_copied = promoted["not_copied"]
    require(not_copied["users"] == ["mirror"] and len(not_copied["acls"]) == len(ACLS),
            f"users or ACLs are missing: {promoted}")
    require(walrus.records("payments") == kafka.records("payments"), "the promoted topic differs")
    transact(walrus.transactional("payments"), "payments", 100)
    wait("the new records are visible", lambda: len(walrus.records("payments")) == len(kafka.records("payments")) + 20)
    expected = [record[:2] for record in walrus.records("payments")]
    for group, before in read.items():
        with member(clusters, walrus, "payments", group, len(expected) - len(before)) as after:
            require(sorted(before + after) == expected, f"{group} read {before}, then {after}")
            log(f"{group} read {len(before)} records from Kafka, and the other {len(after)} from Walrus")


def share_groups(clusters: Clusters) -> None:
    """Promotion waits for a share group's workers, which then get the waiting jobs from Walrus."""
    def work(worker: ShareConsumer, last: int) -> list[int]:
        offsets = []
        wait(f"a worker has job {last}",
             lambda: offsets.extend(it.offset() for it in worker.poll(1)) or last in offsets)
        worker.commit_sync()
        return offsets

    kafka, walrus = clusters.kafka, clusters.walrus
    kafka.create("jobs", [[1, 2]])
    kafka.create("dlq.jobs", [[1, 2]], {"errors.deadletterqueue.group.enable": "true"})
    settings = {"share.auto.offset.reset": "earliest", "share.delivery.count.limit": "3",
                "errors.deadletterqueue.topic.name": "dlq.jobs"}
    changes = [ConfigEntry(*it, incremental_operation=AlterConfigOpType.SET) for it in settings.items()]
    results(kafka.admin.incremental_alter_configs(
        [ConfigResource(ResourceType.GROUP, "workers", incremental_configs=changes)]))
    kafka.write("jobs", numbered(10))
    clusters.mirror("run .*jobs --once")
    with ShareConsumer(kafka.config | {"group.id": "workers"}) as worker:
        worker.subscribe(["jobs"])
        work(worker, 9)
        kafka.write("jobs", numbered(1))
        work(worker, 10)
        clusters.refuses("promote .*jobs", "active: workers;")
    kafka.write("jobs", numbered(20))
    wait("the worker has left", lambda: clusters.start_mirror("promote .*jobs --idle-for 0s --dry-run").wait() == 0)
    require(clusters.mirror("promote .*jobs --idle-for 0s")["groups"] == ["workers"], "the group was not copied")
    copied = results(walrus.admin.describe_configs([ConfigResource(ResourceType.GROUP, "workers")]))[0]
    require({name: copied[name].value for name in settings} == settings, f"the group's settings differ: {copied}")
    with ShareConsumer(walrus.config | {"group.id": "workers"}) as worker:
        worker.subscribe(["jobs"])
        jobs = work(worker, 30)
    # The start offset that Kafka reports does not yet reflect the last acknowledgement.
    require(jobs in (list(range(10, 31)), list(range(11, 31))), f"the worker got the jobs {jobs}")
    clusters.verifies(".*jobs", EQUAL)


def verify(clusters: Clusters) -> None:
    """Compaction and aborted transactions are no difference. An open one is undecided, and a late one is found."""
    kafka, walrus = clusters.kafka, clusters.walrus
    kafka.create("table", SPREAD, {"cleanup.policy": "compact", "min.compaction.lag.ms": "3600000", "segment.ms": "1",
                                   "message.timestamp.type": "LogAppendTime", "min.cleanable.dirty.ratio": "0"})
    kafka.write("table", [*numbered(10), ("key-5", None)])
    producer = kafka.transactional("table")
    for number in range(6):
        transact(producer, "table", number)
    producer.begin_transaction()
    producer.produce("table", "open", "key-0", 0)
    producer.flush(TIMEOUT_S)
    clusters.mirror("run table --once")
    clusters.verifies("table", CANNOT_TELL, "open transaction")
    producer.commit_transaction(TIMEOUT_S)
    wait("the transaction is visible", lambda: b"open" in [record[3] for record in kafka.records("table")])
    clusters.verifies("table", DIFFERENT, "table/0 is behind")
    clusters.mirror("promote table --idle-for 0s")

    # From here on, only Kafka compacts.
    changes = [ConfigEntry("min.compaction.lag.ms", "0", incremental_operation=AlterConfigOpType.SET)]
    results(kafka.admin.incremental_alter_configs([ConfigResource("topic", "table", incremental_configs=changes)]))
    wait("Kafka has compacted the topic", lambda: len(kafka.records("table")) < len(walrus.records("table")))
    transact(walrus.transactional("table"), "table", 100)
    clusters.verifies("table --records-only", EQUAL)
    clusters.verifies("table", DIFFERENT, "min.compaction.lag.ms")
    clusters.mirror("status table")
    transact(producer, "table", 1)
    clusters.verifies("table --records-only", DIFFERENT, "after the promotion")
    clusters.refuses("status table", "after the promotion")


@contextmanager
def paused_mirror(clusters: Clusters, topic: str, error: str) -> Iterator[None]:
    """Pauses a mirror that has caught up. When it continues, it must fail with `error` and leave the copy unchanged."""
    run = clusters.start_mirror(f"run {topic}", stderr=PIPE)
    clusters.wait_equal(topic)
    run.send_signal(signal.SIGSTOP)
    before = clusters.walrus.records(topic)
    yield
    run.send_signal(signal.SIGCONT)
    require_failure(run, error)
    require(clusters.walrus.records(topic) == before, f"the copy of {topic} has changed")


def recreated(clusters: Clusters) -> None:
    """The mirror stops if the source's topic is replaced."""
    kafka = clusters.kafka
    kafka.create("recreated", [[1]])
    kafka.write("recreated", numbered(10))
    with paused_mirror(clusters, "recreated", "deleted and created again"):
        results(kafka.admin.delete_topics(["recreated"]))
        kafka.create("recreated", [[1]])
        kafka.write("recreated", numbered(20))
    clusters.refuses("promote recreated", "deleted and created again")


def truncated(clusters: Clusters) -> None:
    """The mirror stops if the source loses records, even if its log has grown back."""
    kafka = clusters.kafka
    kafka.create("truncated", [[2]])
    kafka.write("truncated", numbered(10))
    segment = clusters.dir / f"kafka2/truncated-0/{0:020}.log"
    size = segment.stat().st_size
    kafka.write("truncated", numbered(10))
    with paused_mirror(clusters, "truncated", "truncated to offset 10"):
        clusters.kill_broker(2)
        os.truncate(segment, size)
        clusters.start_broker(2)
        kafka.write("truncated", numbered(1))
        for command in ("run", "status", "promote"):
            clusters.refuses(f"{command} truncated", "has lost records")
        kafka.write("truncated", numbered(20))
    for command in ("run", "status", "promote --idle-for 0s"):
        clusters.refuses(f"{command} truncated", "has given their offsets to others")
    clusters.verifies("truncated", DIFFERENT, "different records at offset 10")


def tombstones(clusters: Clusters) -> None:
    """The mirror stops if it has missed a tombstone, but not in a topic that keeps tombstones for long enough."""
    kafka = clusters.kafka
    for topic, retention_ms, remaining in (("tombstones-kept", 86_400_000, [None]), ("tombstones-gone", 1000, [])):
        kafka.create(topic, [[1]], {"cleanup.policy": "compact", "delete.retention.ms": str(retention_ms),
                                    "segment.ms": "100", "min.cleanable.dirty.ratio": "0"})
        kafka.write(topic, [("deleted", "value")])
        clusters.mirror(f"run {topic} --once")
        kafka.write(topic, [("deleted", "newer"), ("deleted", None)])
        with repeating(lambda _: kafka.write(topic, numbered(1))):
            wait(f"{topic} is compacted",
                 lambda: [it[3] for it in kafka.records(topic) if it[2] == b"deleted"] == remaining)
    clusters.mirror("run tombstones-kept --once")
    for command in ("run", "promote --idle-for 0s"):
        clusters.refuses(f"{command} tombstones-gone", "delete.retention.ms")
    clusters.mirror("run tombstones-gone --once --allow-missed-deletes")
    clusters.verifies("tombstones-kept", EQUAL)
    clusters.verifies("tombstones-gone", DIFFERENT, "only Walrus has the record at offset 0")
    clusters.mirror("promote tombstones-.* --idle-for 0s")
    left = [group.group_id for group in clusters.walrus.admin.list_consumer_groups().result().valid]
    require(not any(name.startswith("walrus-mirror.") for name in left), f"the mirror's groups remain: {left}")


def mirror_maker(clusters: Clusters) -> None:
    """With the published settings, MirrorMaker copies only committed records, and no group skips one."""
    def values(client: Client, group: str | None = None) -> list[bytes]:
        return [record[3] for record in client.records("renumbered", group)]

    kafka, walrus = clusters.kafka, clusters.walrus
    fill(kafka, "renumbered")
    for group, count in (("current-classic", 80), ("lagging-classic", 55)):
        with member(clusters, kafka, "renumbered", group, count):
            pass
    settings = clusters.dir / "mirror-maker.properties"
    published = (ROOT / "deploy" / settings.name).read_text().replace("topics = .*", "topics = renumbered")
    settings.write_text(published.replace("kafka-1:9092", kafka.address).replace("walrus-1:9091", walrus.address))
    jars = clusters.options.work / "mirror"
    clusters.spawn("mirror-maker", [*JAVA, "-cp", f"{jars}/*", "org.apache.kafka.connect.mirror.MirrorMaker", settings])
    committed = values(kafka)
    wait("exactly the committed records are copied", lambda: values(walrus) == committed)
    wait("the current group is at the end", lambda: not values(walrus, "current-classic"))
    wait("the lagging group has offsets", lambda: values(walrus, "lagging-classic") != committed)
    require(set(values(kafka, "lagging-classic")) <= set(values(walrus, "lagging-classic")),
            "the lagging group skips records")


SCENARIOS = {it.__name__: it
             for it in (logins, faults, groups, share_groups, verify, recreated, truncated, tombstones, mirror_maker)}


def main() -> None:
    parser = option_parser(__doc__, port_offset=600)
    add_selection(parser, "--only", SCENARIOS)
    options = parser.parse_args()
    with ExitStack() as cleanup:
        clusters = Clusters(options, cleanup)
        for name in options.only:
            SCENARIOS[name](clusters)
            log(f"ok: {name}. {SCENARIOS[name].__doc__}")


if __name__ == "__main__":
    run_main(main)
