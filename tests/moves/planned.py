"""The scenario `moves`: in each topic of the load, one leader moves per second, and no node fails."""

import argparse
import random
import time
from contextlib import closing

import kafka

from scripts.local_cluster import Cluster, wait_until
from tests.moves.harm import Harm
from tests.moves.load import Load, running_load
from tests.moves.trial import NODES, QUIET, TIMEOUT_S, SteadyCluster, Trial, running, total
from tests.support import require, state_of

INTERVAL_S = 1
DELAY_S_MAX = 1
# Kafka promises no order to a producer without idempotence that has several requests in flight.
TOLERATED = {"plain": {Harm.REORDERED}}


class Mover:
    """Moves leaders by reassignment, which unlike pressure can choose the time and the node."""

    def __init__(self, cluster: Cluster):
        self.nodes = cluster.nodes()
        self.admin = kafka.KafkaAdminClient(bootstrap_servers=cluster.addresses().split(","))
        self.random = random.Random(0)

        # The cluster accepts only the followers that it would choose itself. The quiet topic shows which those are.
        states = [state_of(self.nodes, f"{QUIET}/{index}") for index in range(NODES)]
        self.replicas_by_leader = {state["leader_node"]: state["replicas"] for state in states}
        require(len(self.replicas_by_leader) == NODES, "the quiet topic does not have a leader on each node")

    def close(self) -> None:
        self.admin.close()

    def leader_of(self, partition: kafka.TopicPartition) -> int:
        return state_of(self.nodes, f"{partition.topic}/{partition.partition}")["leader_node"]

    def next_replicas(self, former: int, keeps_replica: bool) -> list[int]:
        leaders = [leader for leader, replicas in sorted(self.replicas_by_leader.items())
                   if leader != former and (former in replicas) == keeps_replica]
        leader = self.random.choice(leaders)
        return [leader, *(node for node in self.replicas_by_leader[leader] if node != leader)]

    def move(self, partitions: list[kafka.TopicPartition], keeps_replica: bool) -> None:
        """Returns when each partition has another leader. `keeps_replica` says if the former one becomes a follower."""
        plan = {partition: self.next_replicas(self.leader_of(partition), keeps_replica) for partition in partitions}
        errors = {}

        def has_moved() -> bool:
            errors.update(self.admin.alter_partition_reassignments(plan))
            return all(self.leader_of(partition) == replicas[0] for partition, replicas in plan.items())

        wait_until(lambda: f"the leaders have moved ({errors})", has_moved, TIMEOUT_S,
                   ignoring=(kafka.errors.KafkaError,))


def move_leaders(load: Load, count: int) -> float:
    """Moves a leader of each topic `count` times, and returns the seconds per move."""
    with closing(Mover(load.cluster)) as mover:
        began = time.monotonic()
        for move in range(count):
            due = time.monotonic() + INTERVAL_S
            partitions = [kafka.TopicPartition(each.topic, move % each.partitions) for each in load.all_producers]
            mover.move(partitions, keeps_replica=move % 2 == 0)
            time.sleep(max(0, due - time.monotonic()))
        return (time.monotonic() - began) / count


def check_treatment(trial: Trial, cluster: Cluster) -> None:
    """Checks whether former leaders have served the client. They reject the reference producer, so it adds nothing."""
    served = [request for request in ("produce", "fetch")
              if total(cluster.nodes(), "walrus_forwarded_bytes_total", f'request="{request}"')]
    treatment = {0: "rejects", 2: "serves"}.get(len(served)) or f"serves only {served[0]}"
    expected = "rejects" if trial.client.gets_hints else "serves"

    trial.cells["A former leader"] = treatment
    trial.check(treatment == expected, f"a former leader {treatment}, but clients.py expects that it {expected}")


def moves(trial: Trial, options: argparse.Namespace) -> None:
    with running(SteadyCluster, options, trial.logs) as cluster, running_load(trial, cluster, options.work) as load:
        interval_s = move_leaders(load, options.moves)
        load.finish()
        check_treatment(trial, cluster)
        harm = load.harm(TOLERATED)
        delay_s = load.longest_delay_s()

    trial.report_harm("Harm by moves", harm, trial.client.harm_by_moves)
    trial.cells["Longest delay"] = f"{delay_s:.1f} s"
    if not options.quick:
        trial.check(delay_s <= DELAY_S_MAX, f"the consumer was delayed by {delay_s:.1f} s")
        trial.check(interval_s <= 1.5 * INTERVAL_S, f"there was only one move in {interval_s:.1f} s")
