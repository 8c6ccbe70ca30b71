"""What the scenarios share: the cluster, and the trial of one client in it."""

import argparse
import io
import itertools
import re
import shutil
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager, redirect_stdout, suppress
from dataclasses import dataclass, field
from pathlib import Path

from scripts.local_cluster import Cluster, Node, Problem, Timeout, wait_until
from tests.moves.clients import Client
from tests.moves.harm import Harm, describe, without
from tests.moves.processes import Consumer
from tests.support import create_topic, temporary_cluster

NODES = 5
# A topic without records that every consumer also reads. It has a leader on each node, so the consumer is always in a
# long poll at the node that it has to turn to.
QUIET = "quiet"
# For what must happen even on a busy machine.
TIMEOUT_S = 120
# A client that has not caught up after this long counts as stalled. The longest session timeout is a minute.
STALL_S = 75

group_numbers = itertools.count(1)


class StillCluster(Cluster):
    """Moves no leader for balance, so that each move is one that a scenario has caused."""

    def flags(self, node: Node) -> list[str]:
        return [*super().flags(node), "--balance-delay-ms=3600000"]


class SteadyCluster(StillCluster):
    """Also does not mistake a busy machine for a failed node."""

    def flags(self, node: Node) -> list[str]:
        return [*super().flags(node), "--lease-timeout-ms=10000"]


@contextmanager
def running(kind: type[Cluster], options: argparse.Namespace, logs: Path) -> Iterator[Cluster]:
    """Yields a new cluster with the quiet topic. Afterwards copies the nodes' logs to `logs`."""
    with ExitStack() as stack:
        # The messages of so many starts and stops would hide the results.
        with redirect_stdout(io.StringIO()):
            cluster = stack.enter_context(temporary_cluster(options, kind, NODES))
        try:
            create_topic(cluster, QUIET, f"partitions={NODES} replicas=3 rotate=load")
            yield cluster
        finally:
            logs.mkdir(parents=True, exist_ok=True)
            for node in cluster.nodes():
                shutil.copy(node.log, logs / f"node{node.number}.log")
            with redirect_stdout(io.StringIO()):
                stack.close()


def total(nodes: list[Node], metric: str, label: str = "") -> int:
    """Sums a counter over the nodes, and over all its series that have the label. A missing one counts as 0."""
    pattern = re.compile(rf"^{metric}\b\S*{label}\S* (\d+)", re.MULTILINE)
    return sum(int(count) for node in nodes for count in pattern.findall(node.get("/metrics", TIMEOUT_S)))


def wait_unless_stalled(condition: Callable[[], object]) -> None:
    """Waits for a client. If that has stalled, the scenario goes on, and counts it as harm."""
    with suppress(Timeout):
        wait_until("the client has caught up", condition, STALL_S)


@dataclass
class Trial:
    """One client in one scenario, and the result."""

    scenario: str
    client: Client
    command: list
    # A directory of its own, whose name is also the trial's.
    logs: Path
    # The client's cells in the table, by column.
    cells: dict[str, str] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)

    def consumer(self, cluster: Cluster, topic: str, variables: Collection[str] = ()) -> Consumer:
        """Returns a consumer of the topic and of the quiet one, in a new group. A variable is `NAME=value`."""
        group = f"{topic}-{next(group_numbers)}"
        return Consumer(["env", *variables, *self.command], self.logs, cluster.addresses(), group, [topic, QUIET])

    @contextmanager
    def attempt(self) -> Iterator[None]:
        """Runs the trial, and prints its result. A Problem fails this trial, but does not end the suite."""
        print(f"{self.logs.name}:")
        try:
            yield
        except Problem as problem:
            self.problems.append(str(problem))

        for column, cell in self.cells.items():
            print(f"  {column}: {cell}")
        for problem in self.problems:
            print(f"  FAILED: {problem}")

    def report_harm(self, column: str, harm: Counter[Harm], known: Collection[Harm] = ()) -> None:
        """Puts the harm into the table. It is a problem unless it is of the `known` kinds."""
        self.cells[column] = describe(harm)
        self.check(not without(harm, known), describe(harm))

    def check(self, condition: object, problem: str) -> None:
        if not condition:
            self.problems.append(problem)
