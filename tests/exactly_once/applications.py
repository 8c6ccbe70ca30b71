"""The applications of __main__.py. Each one reads the topic INPUT and writes one record to OUTPUT for each record.

None of them is restarted after an error: an application that cannot ride out a killed node fails the test.
"""

import json
import re
import shutil
import subprocess
import urllib.request
from pathlib import Path

from scripts.local_cluster import Problem
from tests import install
from tests.support import JAVA

HERE = Path(__file__).resolve().parent
# MirrorMaker's connector names its copy of a topic after the source cluster.
INPUT, OUTPUT = "numbers", "from.numbers"
JAVA_OPTIONS = ["-Xmx512m", "-Dorg.slf4j.simpleLogger.showDateTime=true",
                "-Dorg.slf4j.simpleLogger.dateTimeFormat=HH:mm:ss.SSS"]
# Short enough that kills often interrupt a commit.
COMMIT_INTERVAL_MS = 200
# How long a restarted application waits for its group to drop the killed member.
SESSION_TIMEOUT_MS = 15_000
# Segments roll over this often, so that transactions span segments and compaction has work to do.
SEGMENT_MS = 3000


class Application:
    """One JVM with its files in `directory`. `port` is free for it to listen on."""

    # The name is also the profile in pom.xml.
    name: str
    main_class: str

    def __init__(self, jars: Path, directory: Path, address: str, port: int):
        self.jars, self.dir, self.address, self.port = jars, directory, address, port
        self.log, self.process = directory / f"{self.name}.log", None

    def expected(self, number: int) -> int:
        """Returns the output for a key's `number`th input, whose value is `number`: by default, the running sum."""
        return number * (number + 1) // 2

    def settings(self) -> dict:
        """Returns the properties file for the next start."""
        raise NotImplementedError

    def arguments(self) -> list[str]:
        """Returns the arguments that follow the properties file."""
        return []

    def install(self) -> None:
        """Downloads the jars unless they are up to date, and compiles the main class if it is ours."""
        install.jars(self.jars, "tests/exactly_once/pom.xml", "-P", self.name)
        if (source := HERE / f"{self.main_class}.java").exists():
            install.build("javac", "-J-XX:TieredStopAtLevel=1", "-proc:none", "-cp", f"{self.jars}/*", "-d", self.dir,
                          source)

    def start(self) -> None:
        properties = self.dir / f"{self.name}.properties"
        properties.write_text("".join(f"{name}={value}\n" for name, value in self.settings().items()))
        # A killed JVM does not delete its temporary files.
        command = [*JAVA, *JAVA_OPTIONS, f"-Djava.io.tmpdir={self.dir}", "-cp", f"{self.dir}:{self.jars}/*",
                   self.main_class, properties, *self.arguments()]
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(command, cwd=self.dir, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()
            self.process = None

    def supervise(self) -> None:
        """Raises Problem if the application has failed. The caller repeats this while it waits."""
        if self.process and self.process.poll() is not None:
            raise Problem(f"{self.name} exited with status {self.process.returncode}")

    def recovery(self, results: int) -> str:
        """Describes how the application recovered from a crash after `results` results, or raises Problem."""
        raise NotImplementedError


class Streams(Application):
    """Kafka Streams with `exactly_once_v2`. It loses its local state at each start."""

    name, main_class = "streams", "StreamsSums"

    def settings(self) -> dict:
        return {
            "bootstrap.servers": self.address,
            "application.id": "sums",
            "processing.guarantee": "exactly_once_v2",
            "num.stream.threads": 2,
            "state.dir": self.dir / "state",
            # A cache would skip intermediate sums.
            "statestore.cache.max.bytes": 0,
            "commit.interval.ms": COMMIT_INTERVAL_MS,
            "repartition.purge.interval.ms": SEGMENT_MS,
            "consumer.session.timeout.ms": SESSION_TIMEOUT_MS,
            "topic.segment.ms": SEGMENT_MS,
            "topic.min.cleanable.dirty.ratio": 0.01,
        }

    def arguments(self) -> list[str]:
        return [INPUT, OUTPUT]

    def start(self) -> None:
        shutil.rmtree(self.dir / "state", ignore_errors=True)
        self.log_start = self.log.stat().st_size if self.log.exists() else 0
        super().start()

    def recovery(self, results: int) -> str:
        restored = sum(map(int, re.findall(rb"^restored (\d+) records", self.log.read_bytes()[self.log_start:], re.M)))
        if not restored:
            raise Problem("streams restored nothing from its changelog")
        if restored >= results:
            raise Problem(f"the changelog was not compacted: streams restored {restored} records for {results} results")
        return f"restored {restored} records from the compacted changelog"


class Connect(Application):
    """A distributed Connect worker with an exactly-once source: MirrorMaker's, which copies within the cluster."""

    name, main_class = "connect", "org.apache.kafka.connect.cli.ConnectDistributed"
    # The connector is created only once. A restarted worker must find it in the config topic.
    created = False

    def expected(self, number: int) -> int:
        return number

    def settings(self) -> dict:
        return {
            "bootstrap.servers": self.address,
            "group.id": "workers",
            "listeners": f"http://127.0.0.1:{self.port}",
            "exactly.once.source.support": "enabled",
            "key.converter": "org.apache.kafka.connect.converters.ByteArrayConverter",
            "value.converter": "org.apache.kafka.connect.converters.ByteArrayConverter",
            **{f"{store}.storage.topic": f"connect-{store}" for store in ("config", "offset", "status")},
            "offset.storage.partitions": 3,
            "offset.storage.segment.ms": SEGMENT_MS,
            "offset.storage.min.cleanable.dirty.ratio": 0.01,
            "session.timeout.ms": SESSION_TIMEOUT_MS,
            "scheduled.rebalance.max.delay.ms": 0,
            "plugin.discovery": "service_load",
        }

    def connector(self) -> dict:
        return {
            "connector.class": "org.apache.kafka.connect.mirror.MirrorSourceConnector",
            "tasks.max": 2,
            "exactly.once.support": "required",
            "transaction.boundary": "interval",
            "transaction.boundary.interval.ms": COMMIT_INTERVAL_MS,
            "topics": INPUT,
            "source.cluster.alias": "from",
            "target.cluster.alias": "to",
            "source.cluster.bootstrap.servers": self.address,
            "target.cluster.bootstrap.servers": self.address,
            "source.consumer.isolation.level": "read_committed",
            "sync.topic.acls.enabled": False,
            "sync.topic.configs.enabled": False,
        }

    def rest(self, path: str, body: dict | None = None) -> dict:
        """Sends a GET, or a PUT of `body`, to the connector's resource. Raises OSError on any failure."""
        request = urllib.request.Request(
            f"http://127.0.0.1:{self.port}/connectors/copy/{path}", body and json.dumps(body).encode(),
            {"Content-Type": "application/json"}, method="PUT" if body else "GET")
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=30) as response:
            return json.load(response)

    def supervise(self) -> None:
        super().supervise()
        try:
            if not self.created:
                self.created = bool(self.rest("config", self.connector()))
            status = self.rest("status")
        except OSError:
            return  # The worker is starting or rebalancing.
        for part in status["connector"], *status["tasks"]:
            if part["state"] == "FAILED":
                raise Problem(f"the connector or one of its tasks failed: {part['trace'].splitlines()[0]}")

    def recovery(self, results: int) -> str:
        return "resumed from its config and offset topics"


class Flink(Application):
    """A Flink job with an exactly-once sink. It resumes from its latest checkpoint."""

    name, main_class = "flink", "FlinkSums"

    def settings(self) -> dict:
        complete = [metadata.parent for metadata in self.dir.glob("checkpoints/*/chk-*/_metadata")]
        self.checkpoint = max(complete, key=lambda path: int(path.name.removeprefix("chk-")), default=None)
        return {
            "execution.checkpointing.interval": f"{COMMIT_INTERVAL_MS}ms",
            "execution.checkpointing.dir": (self.dir / "checkpoints").as_uri(),
            "execution.checkpointing.externalized-checkpoint-retention": "RETAIN_ON_CANCELLATION",
            **({"execution.state-recovery.path": self.checkpoint.as_uri()} if self.checkpoint else {}),
            "restart-strategy.type": "none",
            **dict.fromkeys(["rest.bind-address", "jobmanager.bind-host", "taskmanager.bind-host"], "127.0.0.1"),
        }

    def arguments(self) -> list[str]:
        return [INPUT, OUTPUT, self.address]

    def recovery(self, results: int) -> str:
        if not self.checkpoint:
            raise Problem("flink left no checkpoint to resume from")
        return f"resumed from checkpoint {self.checkpoint.name}"


APPLICATIONS = {application.name: application for application in (Streams, Connect, Flink)}
