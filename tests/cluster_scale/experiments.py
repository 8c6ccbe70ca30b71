"""The experiments. Each runs on a new cluster, and yields what it measured with the value."""

import statistics
import time
from collections.abc import Iterator
from contextlib import closing

from confluent_kafka import Consumer, KafkaException, TopicPartition

from tests.cluster_scale.load import TOPIC, Load, create_topics, settings, wait_for_leaders
from tests.cluster_scale.systems import RACKS, System, Walrus, rack_of
from tests.cluster_scale.usage import TrafficMeter, cpu_seconds, disk_bytes, resident_bytes

Costs = Iterator[tuple[str, float]]

WINDOW_S = 10
SETTLE_S_MAX = 120
COMMITS = 50
SCRAPES = 3


def costs(system: System, nodes: int, idle_partitions: int) -> Costs:
    """Measures a cluster when it is idle, under load, and while its last node fails."""
    system.start(nodes)
    topics = create_topics(system, idle_partitions)
    settle(system)
    yield from idle_costs(system)
    if isinstance(system, Walrus):
        yield "Fsyncs per offset commit", fsyncs_per_commit(system)
    with Load(system) as load:
        load.wait_for_all_partitions(time.monotonic())
        time.sleep(system.WARM_UP_S)
        first = len(load.acks)
        cores = cores_used(system, WINDOW_S)
        latencies = [ack.acked - ack.due for ack in load.acks[first:]]
        yield "CPU under load, all nodes (% of a core)", 100 * cores
        yield "Produce latency, p99 (ms)", 1000 * statistics.quantiles(latencies, n=100)[-1]

        system.kill([nodes])
        killed = time.monotonic()
        cpu_before = cpu_seconds(system.pids())
        yield "Failover: until writes resume (s)", load.wait_for_all_partitions(killed)
        wait_for_leaders(system, topics)
        yield "Failover: until all have leaders (s)", time.monotonic() - killed
        yield "Failover: CPU until then (s)", cpu_seconds(system.pids()) - cpu_before


def rack_failure(system: System, nodes: int) -> Costs:
    """Kills the rack of the first node under load. That node is usually the Raft leader."""
    system.start(nodes)
    create_topics(system, 0)
    with Load(system) as load:
        load.wait_for_all_partitions(time.monotonic())
        time.sleep(system.WARM_UP_S)
        system.kill([node for node in system.nodes() if rack_of(node) == rack_of(1)])
        yield "Until all partitions take writes (s)", load.wait_for_all_partitions(time.monotonic())
        time.sleep(WINDOW_S)
    yield "Records verified", len(load.acks)


def resize(system: Walrus, nodes: int) -> Costs:
    """Grows three nodes to that many under load, waits until all of them lead, and removes the new ones again."""
    system.start(RACKS)
    create_topics(system, 0)
    with Load(system) as load:
        load.wait_for_all_partitions(time.monotonic())
        began = time.monotonic()
        system.start(nodes)
        yield "Until the new nodes are ready (s)", time.monotonic() - began
        system.wait_until("every node leads a partition", lambda: len(load.leaders()) == nodes, pause_s=1)
        yield "Until every node leads (s)", time.monotonic() - began
        began = time.monotonic()
        system.decommission(system.nodes()[RACKS:])
        yield "Until they have left again (s)", time.monotonic() - began
        load.wait_for_all_partitions(time.monotonic())
    yield "Slowest send (s)", max(ack.acked - ack.due for ack in load.acks)
    yield "Records verified", len(load.acks)


def cores_used(system: System, seconds: float) -> float:
    before = cpu_seconds(system.pids())
    time.sleep(seconds)
    return (cpu_seconds(system.pids()) - before) / seconds


def settle(system: System) -> None:
    """Waits until the work of creating the topics is over: the files have stopped growing, and the CPU time falling."""
    deadline = time.monotonic() + SETTLE_S_MAX
    cores_before, bytes_before = float("inf"), 0
    while time.monotonic() < deadline:
        cores, stored = cores_used(system, 4), disk_bytes(system.data_dirs())
        if cores > 0.85 * cores_before and stored < 1.01 * bytes_before:
            return
        cores_before, bytes_before = cores, stored
    print(f"  the cluster is still busy after {SETTLE_S_MAX} s, which its idle costs include")


def idle_costs(system: System) -> Costs:
    nodes = len(system.nodes())
    meter = TrafficMeter(system.ports())
    cores = cores_used(system, WINDOW_S)
    idle = meter.read()
    yield "Idle CPU per node (% of a core)", 100 * cores / nodes
    yield "Idle TCP segments per second, all nodes", idle.segments / WINDOW_S
    yield "Idle traffic, all nodes (kB/s)", idle.bytes / WINDOW_S / 1e3
    yield "Memory per node (MB)", resident_bytes(system.pids()) / nodes / 1e6
    yield "Disk space per node (MB)", disk_bytes(system.data_dirs()) / nodes / 1e6
    if isinstance(system, Walrus):
        yield "Peer traffic during a scrape (kB)", statistics.median(scrape_bytes(system) for _ in range(SCRAPES)) / 1e3


def scrape_bytes(system: Walrus) -> int:
    """Returns the traffic between the nodes while one of them serves /metrics, heartbeats included."""
    # A node would answer from what it collected for the previous scrape.
    time.sleep(1.5)
    meter = TrafficMeter(system.ports())
    system.get(1, "/metrics")
    return meter.read().bytes


def fsyncs_per_commit(system: Walrus) -> float:
    with closing(Consumer({**settings(system), "group.id": "commits"})) as consumer:

        def commit() -> bool:
            try:
                return bool(consumer.commit(offsets=[TopicPartition(TOPIC, 0, 0)], asynchronous=False))
            except KafkaException:
                return False

        system.wait_until("the group has a coordinator", commit)
        before = system.fsyncs()
        for _ in range(COMMITS):
            system.wait_until("an offset is committed", commit)
            # Otherwise the slower replicas would fsync several commits at once.
            time.sleep(0.05)
        return (system.fsyncs() - before) / COMMITS
