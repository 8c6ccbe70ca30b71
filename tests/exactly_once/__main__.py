"""Runs exactly-once applications on three nodes while the nodes are killed.

A producer keeps writing 1, 2, 3, ... for each key, and the application writes one result for each record. Meanwhile
each node is killed and stays down for a while, then the application is killed, then each node is killed and restarted
at once, and then all nodes together. Two read_committed consumers must see exactly the expected results, in order:
one that follows the output during the faults, and one that reads it afterwards. The nodes' request
counts must show that the application used transaction version 2.
"""

import argparse
import os
import random
import re
import shutil
import signal
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from subprocess import Popen

from confluent_kafka import (OFFSET_BEGINNING, Consumer, IsolationLevel, KafkaError, KafkaException, Producer,
                             TopicPartition)
from confluent_kafka.admin import AdminClient, NewTopic, OffsetSpec

from scripts.local_cluster import Cluster, Node, Problem, start_all, wait_healthy, wait_until, why_unhealthy
from tests.exactly_once.applications import APPLICATIONS, COMMIT_INTERVAL_MS, INPUT, OUTPUT, SEGMENT_MS, Application
from tests.support import LOG_LEVEL, add_selection, option_parser, run_main

HERE = Path(__file__).resolve().parent
PARTITIONS = 3
KEYS = [f"key-{number}" for number in range(12)]
# Each key gets one record per interval.
INTERVAL_S = 0.1
# Timeout of each step. It allows for a JVM's start, a session timeout and a transaction timeout on a busy machine.
TIMEOUT_S = 180
CLIENT = {"log_level": LOG_LEVEL, "reconnect.backoff.max.ms": 1000}


class Input:
    """Writes the next number to every key, at a steady rate."""

    def __init__(self, address: str):
        self.producer = Producer({**CLIENT, "bootstrap.servers": address, "enable.idempotence": True})
        self.last, self.due, self.stopped = 0, time.monotonic(), False

    def poll(self) -> None:
        if not self.stopped and time.monotonic() >= self.due:
            self.last, self.due = self.last + 1, time.monotonic() + INTERVAL_S
            for key in KEYS:
                self.producer.produce(INPUT, str(self.last), key, on_delivery=self.on_delivery)
        self.producer.poll(0)

    @staticmethod
    def on_delivery(error: KafkaError | None, _record) -> None:
        if error:
            raise Problem(f"failed to write the input: {error}")


class Output:
    """Reads the output from its beginning. With read_committed, it checks each record."""

    def __init__(self, address: str, expected: Callable[[int], int], isolation: str = "read_committed"):
        self.consumer = Consumer({**CLIENT, "bootstrap.servers": address, "group.id": "check", "check.crcs": True,
                                  "isolation.level": isolation, "enable.auto.commit": False,
                                  "enable.partition.eof": True, "auto.offset.reset": "error"})
        self.consumer.assign([TopicPartition(OUTPUT, number, OFFSET_BEGINNING) for number in range(PARTITIONS)])
        self.expected, self.checks = expected, isolation == "read_committed"
        self.counts, self.ended = Counter(), set()

    def poll(self) -> None:
        for record in self.consumer.consume(10_000, INTERVAL_S):
            if record.error() and record.error().code() == KafkaError._PARTITION_EOF:
                self.ended.add(record.partition())
                continue
            if record.error():
                raise Problem(f"failed to read the output: {record.error()}")
            key, value = record.key().decode(), int(record.value())
            self.counts[key] += 1
            if self.checks and value != (expected := self.expected(self.counts[key])):
                raise Problem(f"result {self.counts[key]} of {key} is {value} instead of {expected}, "
                              f"at offset {record.offset()} of {OUTPUT}-{record.partition()}")

    def has(self, number: int) -> bool:
        """Returns whether every key has its result for the input `number`."""
        return all(self.counts[key] >= number for key in KEYS)

    def close(self) -> None:
        self.consumer.close()


class Run:
    """One application on a healthy cluster of its own."""

    def __init__(self, nodes: Cluster, processes: dict[Node, Popen], application: Application):
        self.nodes, self.processes, self.application = nodes, processes, application
        self.admin = AdminClient({**CLIENT, "bootstrap.servers": application.address})
        topics = [NewTopic(name, PARTITIONS, 3, config={"segment.ms": str(SEGMENT_MS)}) for name in (INPUT, OUTPUT)]
        for created in self.admin.create_topics(topics).values():
            created.result(TIMEOUT_S)
        self.input = Input(application.address)
        self.output = Output(application.address, application.expected)

    def close(self) -> None:
        self.application.kill()
        self.output.close()

    def say(self, text: str) -> None:
        say(self.application.name, f"{text} ({self.output.counts.total()} of {self.input.last * len(KEYS)} results)")

    def wait(self, what: str, condition: Callable[[], bool]) -> None:
        """Keeps the input and the checks going until `condition` holds."""
        def check_or_continue() -> bool:
            if condition():
                return True
            self.input.poll()
            self.output.poll()
            self.application.supervise()
            for node, process in self.processes.items():
                if process.poll() is not None:
                    raise Problem(f"node {node.number} exited with status {process.returncode}:\n{node.log_tail()}")
            return False

        # Polling the output already waits.
        wait_until(lambda: f"it sees {what}; {self.output.counts.total()} of {self.input.last * len(KEYS)} results "
                           "are committed", check_or_continue, TIMEOUT_S, poll_s=0)

    def wait_for_progress(self) -> None:
        """Waits for the results of input that has not been written yet, so that no older transaction can satisfy it."""
        number = self.input.last + 1
        self.wait("new results", lambda: self.output.has(number))

    def wait_for_random_phase(self) -> None:
        """Waits for part of a commit interval. Otherwise each kill would come just after a commit."""
        end = time.monotonic() + random.uniform(0, 2 * COMMIT_INTERVAL_MS / 1000)
        self.wait("a moment", lambda: time.monotonic() >= end)

    def has_open_transaction(self) -> bool:
        """Returns whether a last stable offset of the output is below its high watermark."""
        latest = {TopicPartition(OUTPUT, number): OffsetSpec.latest() for number in range(PARTITIONS)}
        ends = [self.admin.list_offsets(latest, isolation_level=level)
                for level in (IsolationLevel.READ_COMMITTED, IsolationLevel.READ_UNCOMMITTED)]
        stable, written = (sum(found.result(TIMEOUT_S).offset for found in end.values()) for end in ends)
        return stable < written

    def freeze_in_transaction(self) -> bool:
        """Stops the application if it has an open transaction with output. Returns whether it did."""
        self.wait_for_random_phase()
        self.application.process.send_signal(signal.SIGSTOP)
        # A commit that was already sent would end the transaction.
        time.sleep(COMMIT_INTERVAL_MS / 1000)
        if not (frozen := self.has_open_transaction()):
            self.application.process.send_signal(signal.SIGCONT)
        return frozen

    def start_nodes(self, nodes: list[Node]) -> None:
        for node in nodes:
            self.processes[node] = self.nodes.start(node)
        numbers = [node.number for node in self.nodes.nodes()]
        self.wait("a healthy cluster", lambda: not any(why_unhealthy(node, numbers) for node in self.processes))

    def crash_nodes(self, nodes: list[Node], stay_down: bool) -> None:
        self.wait_for_random_phase()
        self.say(f"killing node {', '.join(str(node.number) for node in nodes)}")
        kill([self.processes.pop(node) for node in nodes])
        if stay_down:
            self.wait_for_progress()
            self.say("the output advances on two nodes; restarting the third")
        self.start_nodes(nodes)
        self.wait_for_progress()

    def crash_application(self) -> None:
        self.wait("an open transaction", self.freeze_in_transaction)
        self.say("killing the application in a transaction")
        results = self.output.counts.total()
        self.application.kill()
        self.application.start()
        self.wait_for_progress()
        self.say(self.application.recovery(results))

    def count_output(self, isolation: str) -> int:
        with closing(Output(self.application.address, self.application.expected, isolation)) as output:
            self.wait("the end of the output", lambda: output.poll() or len(output.ended) == PARTITIONS)
            return output.counts.total()

    def check_transaction_version(self) -> None:
        """Fails unless the nodes have ended transactions without being asked to add a participant."""
        counts = Counter()
        for node in self.processes:
            for api, count in re.findall(r'^walrus_requests_total{.*api="(\w+)".*} (\d+)', node.get("/metrics"), re.M):
                counts[api] += int(count)
        added = counts["AddPartitionsToTxn"] + counts["AddOffsetsToTxn"]
        if added or not counts["EndTxn"]:
            raise Problem(f"expected transaction version 2, but {counts['EndTxn']} EndTxn came with {added} adds")

    def run(self) -> None:
        nodes = self.nodes.nodes()
        self.application.start()
        self.wait_for_progress()
        for node in nodes:
            self.crash_nodes([node], stay_down=True)
        self.check_transaction_version()
        self.crash_application()
        for node in nodes:
            self.crash_nodes([node], stay_down=False)
        self.crash_nodes(nodes, stay_down=False)
        self.check_transaction_version()
        self.input.stopped = True
        self.wait("the last results", lambda: self.output.has(self.input.last))
        written, committed = self.input.last * len(KEYS), self.count_output("read_committed")
        if not written == committed == self.output.counts.total():
            raise Problem(f"{written} records have {committed} results; "
                          f"the consumer that followed them saw {self.output.counts.total()}")
        aborted = self.count_output("read_uncommitted") - committed
        say(self.application.name, f"ok: {committed} results are exact, and {aborted} aborted ones stayed hidden")


def say(name: str, text: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {name}: {text}", flush=True)


def kill(processes: list[Popen]) -> None:
    for process in processes:
        process.kill()
    for process in processes:
        process.wait()


def test(name: str, directory: Path, options: argparse.Namespace) -> None:
    nodes = Cluster(directory, options.port_offset, options.walrus)
    with ExitStack() as cleanup:
        processes = start_all(nodes, 3)
        cleanup.callback(lambda: kill(list(processes.values())))
        jars, spare_port = directory.with_name(f"{name}-jars"), nodes.node(4).admin_port
        application = APPLICATIONS[name](jars, directory, nodes.addresses(), spare_port)
        say(name, "installing")
        application.install()
        say(name, "starting the application")
        wait_healthy(nodes, processes)
        cleanup.enter_context(closing(Run(nodes, processes, application))).run()


def main() -> int:
    parser = option_parser(__doc__, port_offset=500)
    add_selection(parser, "--only", APPLICATIONS)
    options = parser.parse_args()
    # The nodes check `segment.ms` and start compaction at this interval.
    os.environ["WALRUS_MONITOR_CHECK_MS"] = "1000"
    failed = False
    for name in options.only:
        directory = options.work / name
        shutil.rmtree(directory, ignore_errors=True)
        try:
            test(name, directory, options)
        except (Problem, KafkaException) as failure:
            failed = True
            say(name, f"FAILED: {failure}\nThe logs are {directory / name}.log and {directory}/node*/log.")
    return 1 if failed else 0


if __name__ == "__main__":
    run_main(main)
