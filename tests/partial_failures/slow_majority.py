"""The cases in which the disks of two voters, or of all nodes, are slow. The cluster may be slow, but must not stop."""

import time
from dataclasses import replace
from itertools import count

from confluent_kafka.admin import NewTopic

from tests.partial_failures.blame import wrong_blame_of_disks
from tests.partial_failures.clients import CLOSED, GROUP, PRODUCER, RACK
from tests.partial_failures.faults import repeating
from tests.partial_failures.load import Load
from tests.partial_failures.results import Result
from tests.partial_failures.roles import PARTITION_LEADER, make_plan
from tests.partial_failures.sandbox import NODES, CannotTell, wait_for
from tests.partial_failures.systems import System, Walrus

# It takes the place of the role in the name of a case.
SLOW_MAJORITY = "slow majority"
# For each case: the seconds per fsync, and whether all nodes are slow.
SLOW_CASES = {f"fsyncs of {seconds} s on {nodes}": (seconds, nodes == "all nodes")
              for seconds in (1.5, 3) for nodes in ("two voters", "all nodes")}
OBSERVE_S = 35
# An offset commit or a new topic may take this many fsyncs.
FSYNCS_MAX = 8


def run_case(system: System, name: str, prefix: str) -> Result:
    """The result has the pauses of the producers, which need no fsync. The other clients only have to go on."""
    fsync_s, is_everywhere = SLOW_CASES[name]
    system.settle()
    # A client that gives each request up after 3 s could not see any fsync of 3 s complete.
    plan = replace(make_plan(system, PARTITION_LEADER, prefix), request_timeout_ms=50_000)
    slow = list(NODES) if is_everywhere else [plan.raft_leader, plan.bystander]
    admin, numbers, created = system.admin(), count(), []

    def create_topic(ended) -> None:
        [answer] = admin.create_topics([NewTopic(f"{prefix}-new{next(numbers)}", 1, 3)]).values()
        if not answer.exception(120):
            created.append(time.monotonic())
        ended.wait(2)

    log = system.logs / "clients.log"
    with Load(plan, log) as load:
        wait_for("all clients make progress", load.is_steady)
        closed_before = log.read_text().count(CLOSED)
        began = time.monotonic()
        system.sandbox.delay_fsyncs(slow, fsync_s)
        with repeating(create_topic):
            time.sleep(OBSERVE_S)
            pauses = load.pauses(began)
            creations = [began, *created, time.monotonic()]
            closed = log.read_text().count(CLOSED) - closed_before
            violations = wrong_blame_of_disks(system, slow) if isinstance(system, Walrus) else []
            system.sandbox.delay_fsyncs(slow, 0)
    if not all(map(system.sandbox.delayed_fsyncs, slow)):
        raise CannotTell("a slow node has had no fsync delayed")

    def longest(client: str):
        return max(pause for pause in pauses if pause.client == client)

    rules = {"a producer paused for over 3 fsyncs and a second": longest(PRODUCER).seconds > 3 * fsync_s + 1,
             f"a commit took over {FSYNCS_MAX} fsyncs": longest(GROUP).seconds > FSYNCS_MAX * fsync_s,
             f"a new topic took over {FSYNCS_MAX} fsyncs":
                 max(later - earlier for earlier, later in zip(creations, creations[1:])) > FSYNCS_MAX * fsync_s + 2,
             f"{closed} connections of producers were closed": closed,
             "a node has exited": system.exited()}
    violations += [rule for rule, is_broken in rules.items() if is_broken] + load.read_back()
    return Result(longest(PRODUCER), longest(RACK), violations)
