"""The load of one client while leaders change: a producer in each of its modes, and a consumer.

Each has a topic of its own. The consumer's is written by the *reference producer*, an idempotent one of the current
librdkafka. The client's own would hide the consumer's delays whenever it failed or waited itself.
"""

from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from scripts.local_cluster import Cluster, wait_until
from tests.moves.clients import CLIENTS
from tests.moves.harm import Harm, describe, harm_to_consumer, harm_to_producer, without
from tests.moves.processes import Consumer, Producer, Program
from tests.moves.trial import NODES, TIMEOUT_S, Trial, wait_unless_stalled
from tests.support import create_topic, require

CONSUMED = "consumed"
WARM_UP_SENDS = 40


@dataclass
class Load:
    cluster: Cluster
    producers: list[Producer]
    reference: Producer
    consumer: Consumer
    # The first key that was sent after the warm-up.
    first_key: int = 0

    @property
    def all_producers(self) -> list[Producer]:
        return [self.reference, *self.producers]

    def warm_up(self) -> None:
        """Waits until all programs work. Otherwise their first metadata might already be from after the changes."""
        def works(program: Program, progress: int) -> bool:
            require(not program.has_ended, f"a program has ended before any change; see {program.log}")
            return progress >= WARM_UP_SENDS

        for producer in self.all_producers:
            wait_until(f"{producer.log} has sent", lambda: works(producer, len(producer.acknowledged)), TIMEOUT_S)

        written = len(self.reference.started)
        wait_until("the consumer has caught up", lambda: works(self.consumer, len(self.consumer.arrivals) - written),
                   TIMEOUT_S)
        self.first_key = len(self.reference.started)

    def finish(self) -> None:
        """Stops the sends, and waits for their answers and for the consumer."""
        for producer in self.all_producers:
            producer.stop_sending()

        last_key = len(self.reference.started) - 1
        wait_unless_stalled(lambda: all(each.has_ended or not each.unanswered for each in self.all_producers)
                            and (self.consumer.has_ended or last_key in self.consumer.arrivals))

    def harm(self, tolerated: dict[str, set[Harm]]) -> Counter[Harm]:
        """Prints the harm to each producer and to the consumer, and returns the sum.

        The sum leaves out the kinds that are `tolerated` for a producer's mode, or for the `consumer`.
        """
        to_reference = harm_to_producer(self.reference, self.cluster)
        require(not to_reference, f"the broker has harmed the reference producer: {describe(to_reference)}")

        harm = {producer.mode: harm_to_producer(producer, self.cluster) for producer in self.producers}
        harm["consumer"] = harm_to_consumer(self.consumer, len(self.reference.started))

        for producer in self.producers:
            print(f"  {producer.mode}, {len(producer.started)} sends; harm: {describe(harm[producer.mode])}")
        print(f"  consumer, {len(self.reference.started)} records; harm: {describe(harm['consumer'])}")
        return sum((without(own, tolerated.get(role, ())) for role, own in harm.items()), Counter())

    def longest_delay_s(self) -> float:
        """Returns the longest time from a send of the reference producer until the consumer had the record."""
        arrivals = dict(self.consumer.arrivals)
        return max((at - self.reference.started[key] for key, at in arrivals.items() if key >= self.first_key),
                   default=0)


@contextmanager
def running_load(trial: Trial, cluster: Cluster, work: Path) -> Iterator[Load]:
    """Creates the topics, starts the programs, and yields once they work."""
    with ExitStack() as programs:
        def start_producer(command: list, mode: str, topic: str, partitions: int) -> Producer:
            create_topic(cluster, topic, f"partitions={partitions} replicas=3 rotate=load")
            return programs.enter_context(Producer(command, trial.logs, cluster.addresses(), mode, topic, partitions))

        # With more partitions, records for the others would end the long polls that delay a consumer.
        reference = start_producer(CLIENTS["librdkafka"].command(work), "idempotent", CONSUMED, 1)
        producers = [start_producer(trial.command, mode, mode, NODES) for mode in trial.client.modes]
        consumer = programs.enter_context(trial.consumer(cluster, CONSUMED))

        load = Load(cluster, producers, reference, consumer)
        load.warm_up()
        yield load
