"""The scenarios `restarts` and `kills`: under the same load as in `moves`, nodes stop and start one after the other."""

import argparse
import signal

from scripts.local_cluster import wait_healthy, wait_until
from tests.moves.harm import Harm
from tests.moves.load import CONSUMED, Load, running_load
from tests.moves.trial import TIMEOUT_S, StillCluster, Trial, running
from tests.support import state_of

SIGNALS = {"restarts": signal.SIGTERM, "kills": signal.SIGKILL}
# Three seconds of load.
SENDS_BETWEEN_STOPS = 120
# What any client has to expect when a leader or its group's coordinator stops, in Kafka too.
TOLERATED = {
    "plain": {Harm.REPEATED, Harm.REORDERED},
    "consumer": {Harm.REBALANCE, Harm.REDELIVERED, Harm.CONSUMER_ERROR},
}


def wait_for_sends(load: Load, count: int) -> None:
    goal = len(load.reference.started) + count
    wait_until("the reference producer goes on", lambda: len(load.reference.acknowledged) >= goal, TIMEOUT_S)


def restart_leader(load: Load, signal_number: int) -> None:
    """Stops the leader of the consumer's partition, and starts it again once another node has taken over."""
    cluster = load.cluster
    leader = cluster.node(state_of(cluster.nodes(), CONSUMED)["leader_node"])
    leader.signal(signal_number)
    wait_for_sends(load, 1)

    wait_healthy(cluster, {leader: cluster.start(leader)})
    wait_for_sends(load, SENDS_BETWEEN_STOPS)


def stops(trial: Trial, options: argparse.Namespace) -> None:
    with running(StillCluster, options, trial.logs) as cluster, running_load(trial, cluster, options.work) as load:
        for _ in range(options.stops):
            restart_leader(load, SIGNALS[trial.scenario])
        load.finish()
        harm = load.harm(TOLERATED)

    trial.report_harm(f"Harm by {trial.scenario}", harm, trial.client.harm_by_stops)
