"""Runs the clients' programs, and collects what they print. `programs/README.md` describes that."""

import itertools
import subprocess
import threading
import time
from contextlib import suppress
from pathlib import Path

SEND_INTERVAL_S = 0.025
# A producer gets no more keys while this many are unanswered, so that a slow one builds up no queue.
UNANSWERED_MAX = 8


class Program:
    """A client's process, as a context manager. Its errors go to the file `log`."""

    def __init__(self, command: list, log: Path):
        self.log = log
        self.command = command
        self.collector = threading.Thread(target=self.collect)

    def __enter__(self):
        with self.log.open("a") as log:
            self.process = subprocess.Popen(self.command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log,
                                            bufsize=0)
        self.collector.start()
        return self

    def __exit__(self, *_) -> None:
        self.process.kill()
        self.process.wait()
        self.collector.join()

    @property
    def has_ended(self) -> bool:
        return not self.collector.is_alive()

    def collect(self) -> None:
        with open(self.process.stdout.fileno(), closefd=False) as output, self.log.open("a", buffering=1) as log:
            for line in output:
                kind, _, rest = line.strip().partition(" ")
                self.handle(kind, rest)
                if kind not in ("sent", "record"):
                    log.write(line)

    def handle(self, kind: str, rest: str) -> None:
        raise NotImplementedError


class Producer(Program):
    """Sends the keys 0, 1, 2 and so on, from its start until `stop_sending`."""

    def __init__(self, command: list, logs: Path, brokers: str, mode: str, topic: str, partitions: int):
        super().__init__([*command, brokers, "produce", mode, topic, str(partitions)], logs / f"{topic}-producer.log")
        self.mode = mode
        self.topic = topic
        self.partitions = partitions
        # When each key was given to the program.
        self.started: list[float] = []
        # The offset in each partition, by key.
        self.acknowledged: dict[int, list[int]] = {}
        self.failures = 0
        self.stopping = threading.Event()
        self.feeder = threading.Thread(target=self.feed)

    def __enter__(self):
        super().__enter__()
        self.feeder.start()
        return self

    def __exit__(self, *_) -> None:
        self.stop_sending()
        super().__exit__()

    @property
    def unanswered(self) -> int:
        return len(self.started) - len(self.acknowledged) - self.failures

    def stop_sending(self) -> None:
        self.stopping.set()
        self.feeder.join()

    def feed(self) -> None:
        keys = itertools.count()
        with suppress(BrokenPipeError):
            while not self.stopping.wait(SEND_INTERVAL_S):
                if self.unanswered < UNANSWERED_MAX:
                    self.started.append(time.monotonic())
                    self.process.stdin.write(b"%d\n" % next(keys))

    def handle(self, kind: str, rest: str) -> None:
        if kind == "sent":
            key, *offsets = map(int, rest.split())
            self.acknowledged[key] = offsets
        elif kind == "failed":
            self.failures += 1


class Consumer(Program):
    """Reads some topics, of which only one partition has records."""

    def __init__(self, command: list, logs: Path, brokers: str, group: str, topics: list[str]):
        super().__init__([*command, brokers, "consume", group, *topics], logs / f"{group}-consumer.log")
        self.keys: list[int] = []
        # When each key first arrived.
        self.arrivals: dict[int, float] = {}
        self.joins = 0
        self.errors = 0

    def handle(self, kind: str, rest: str) -> None:
        if kind == "record":
            self.keys.append(int(rest))
            self.arrivals.setdefault(int(rest), time.monotonic())
        elif kind == "joined":
            self.joins += 1
        elif kind == "error":
            self.errors += 1
