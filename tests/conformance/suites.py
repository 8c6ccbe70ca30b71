"""The suites: how each is installed, divided and run.

A suite is divided into units, each of which runs in a process of its own: a class of Kafka's, a top-level test in Go,
or one pass of librdkafka's test runner. So a crash or a timeout costs only the verdicts of that unit.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import tempfile
import threading
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from scripts.local_cluster import HOST, Problem, wait_until
from tests import install
from tests.conformance import expected
from tests.conformance.brokers import Brokers, kafka_brokers, stop, walrus_nodes
from tests.conformance.expected import Result
from tests.install import build, digest
from tests.support import JAVA

HERE = Path(__file__).resolve().parent
KAFKA = "4.4.0"
# Verifying Kafka's classes would take longer than many of its tests.
TEST_JAVA = [*JAVA, "-Xmx2g", "-XX:+UnlockDiagnosticVMOptions", "-XX:-BytecodeVerificationRemote",
             "-Dorg.slf4j.simpleLogger.defaultLogLevel=off"]
# A unit is killed if it runs for longer than this.
UNIT_TIMEOUT_S = 3600


class NoVerdict(Exception):
    """A unit ended before it had judged all of its tests."""


@contextmanager
def output_of(command: list, log: Path, **more) -> Iterator[Iterator[str]]:
    """Yields the lines that a command prints, and appends them to `log`. Afterwards kills it and all its children."""
    process = subprocess.Popen(command, text=True, errors="replace", stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
                               stderr=subprocess.STDOUT, start_new_session=True, **more)

    def kill() -> None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)

    def lines() -> Iterator[str]:
        for line in process.stdout:
            file.write(line)
            yield line.rstrip("\n")

    timeout = threading.Timer(UNIT_TIMEOUT_S, kill)
    timeout.start()
    try:
        with open(log, "a", buffering=1) as file:
            yield lines()
    finally:
        timeout.cancel()
        kill()
        process.wait()


class Suite:
    """`walrus` is the broker's binary, or None to test Kafka. Downloads and builds go below `work`."""

    name: str
    title: str
    version: str
    # Matches the tests of `--quick`.
    quick: str | None = None
    brokers: Brokers

    def __init__(self, work: Path, walrus: Path | None):
        self.work, self.walrus = work, walrus
        self.processes: list[subprocess.Popen] = []

    def units(self) -> list[str]:
        """Installs what it needs to name the units, and returns their names."""
        raise NotImplementedError

    def unit_of(self, test: str) -> str:
        return test.partition("/")[0]

    @contextmanager
    def running(self) -> Iterator[None]:
        """Keeps the brokers running that all units share."""
        with (walrus_nodes(self.brokers, self.walrus) if self.walrus
              else kafka_brokers(self.brokers, kafka_jars(self.work, KAFKA))) as self.processes:
            yield

    def check_brokers(self) -> None:
        if any(process.poll() is not None for process in self.processes):
            raise Problem(f"a broker has exited during the tests of {self.name}")

    def run(self, unit: str, tests: list[str] | None, log: Path) -> Iterator[Result]:
        """Runs at least these tests of a unit, or all if `tests` is None. Raises NoVerdict."""
        raise NotImplementedError


def kafka_jars(work: Path, version: str) -> Path:
    """Downloads the jars of a release of Kafka and of its tests. Returns their directory."""
    return install.jars(work / f"kafka-{version}", "tests/conformance/kafka/pom.xml", f"-Dkafka={version}",
                        f"-Dfixtures={'test-fixtures' if version == KAFKA else 'test'}")


class Kafka(Suite):
    """Kafka's tests start their own brokers. The Java classes in kafka/ make them start Walrus instead."""

    name, title, version = "kafka", "Apache Kafka", f"{KAFKA} and 4.0.2"
    quick = (r"^((Join|Sync|Leave)Group|Heartbeat|(Describe|Delete)Groups|(Txn)?OffsetCommit|Offset(Fetch|Delete))"
             r"RequestTest\.")

    def __init__(self, work: Path, walrus: Path | None):
        super().__init__(work, walrus)
        lines = (HERE / "kafka/classes.txt").read_text().splitlines()
        rows = [line.split() for line in lines if line and not line.startswith("#")]
        self.classes = {name.rpartition(".")[2]: (version, name) for version, name in rows}

    def units(self) -> list[str]:
        return list(self.classes)

    def unit_of(self, test: str) -> str:
        return test.partition(".")[0]

    @contextmanager
    def running(self) -> Iterator[None]:
        yield

    def class_path(self, version: str) -> str:
        """Compiles the fixture for a release of Kafka, unless that is done."""
        jars, sources = kafka_jars(self.work, version), sorted((HERE / "kafka").glob("*.java"))
        built = self.work / f"fixture-{version}-{digest(sources)}"
        unpatched = f"{built}/classes:{jars}/*"
        if not (built / "done").exists():
            shutil.rmtree(built, ignore_errors=True)
            # Mockito's default mocks need an agent, which adds seconds to each start.
            for path, text in {"classes/META-INF/services/org.junit.jupiter.api.extension.Extension": "Launcher",
                               "patches/mockito-extensions/org.mockito.plugins.MockMaker": "mock-maker-subclass",
                               "patches/mockito-extensions/org.mockito.plugins.MemberAccessor":
                                   "member-accessor-reflection"}.items():
                (built / path).parent.mkdir(parents=True, exist_ok=True)
                (built / path).write_text(text)
            build("javac", "-proc:none", "-cp", f"{jars}/*", "-d", "classes", *sources, where=built)
            build(*JAVA, "-cp", unpatched, "Patches", "patches", where=built)
            (built / "done").touch()
        return f"{built}/patches:{unpatched}" if self.walrus else unpatched

    def run(self, unit: str, tests: list[str] | None, log: Path) -> Iterator[Result]:
        version, name = self.classes[unit]
        binaries = [f"-Dwalrus={self.walrus}", f"-Dwalrus-cli={self.walrus}-cli"] if self.walrus else []
        if tests is None and not self.walrus:
            # Without the fixture, the invocations that differ only in the controller's process would run too.
            tests = [test for test in expected.load(self.name) if self.unit_of(test) == unit] or None
        wanted = "|".join(map(re.escape, tests)) if tests else ".*"
        with tempfile.TemporaryDirectory() as directory:
            command = [*TEST_JAVA, f"-Djava.io.tmpdir={directory}", *binaries, "-cp", self.class_path(version),
                       "Launcher", name, wanted]
            with output_of(command, log, cwd=directory) as lines:
                for line in lines:
                    if line.startswith("VERDICT\t"):
                        yield Result(*line.split("\t")[1:])
                    elif line == "FINISHED":
                        return
        raise NoVerdict


class GoSuite(Suite):
    module: str
    package = "."
    build_flags: tuple[str, ...] = ()
    # False if the names of the subtests vary between runs.
    counts_subtests = True
    timeout_s = 180
    # Subtests that are left out, because they would end the process and cost the verdicts of those beside them.
    skipped: tuple[str, ...] = ()

    @property
    def source(self) -> Path:
        return self.work / f"{self.name}-{self.version}"

    @property
    def binary(self) -> Path:
        return self.source / "suite.test"

    def environment(self) -> dict[str, str]:
        raise NotImplementedError

    def install(self) -> None:
        if self.binary.exists():
            return
        print(f"building the tests of {self.name}", flush=True)
        download = build("go", "mod", "download", "-json", f"{self.module}@v{self.version}", where=self.work)
        shutil.rmtree(self.source, ignore_errors=True)
        # Go's cache is read-only, and the build may have to add to go.sum.
        shutil.copytree(json.loads(download)["Dir"], self.source, copy_function=shutil.copyfile)
        for directory in [self.source, *self.source.rglob("*/")]:
            directory.chmod(0o755)
        build("go", "test", "-c", "-mod=mod", "-vet=off", "-buildvcs=false", *self.build_flags, "-o", self.binary,
              self.package, where=self.source)

    def test_files(self) -> list[Path]:
        return sorted((self.source / self.package).glob("*_test.go"))

    def units(self) -> list[str]:
        # The binary cannot list its tests without a broker, because some suites connect before any test.
        self.install()
        sources = "\n".join(path.read_text() for path in self.test_files())
        return re.findall(r"^func ((?:Test|Fuzz)\w*)\(\w+ \*testing\.[TF]\)", sources, re.MULTILINE)

    def run(self, unit: str, tests: list[str] | None, log: Path) -> Iterator[Result]:
        command = [self.binary, "-test.v", f"-test.timeout={self.timeout_s}s", f"-test.run=^{unit}$"]
        skipped = [test for test in self.skipped if self.unit_of(test) == unit]
        if skipped:
            command.append(f"-test.skip={'|'.join(skipped)}")
        # Some tests read their own sources.
        with output_of(command, log, cwd=self.source / self.package, env=os.environ | self.environment()) as lines:
            output = "\n".join(lines)
        self.check_brokers()
        verdicts = {test: verdict.lower() for verdict, test in re.findall(r"--- (PASS|FAIL|SKIP): (\S+)", output)}
        verdicts |= dict.fromkeys(skipped, "skip")
        # A timeout is a panic too.
        if re.search(r"^panic: ", output, re.MULTILINE):
            verdicts[unit] = "fail"
        if unit not in verdicts:
            raise NoVerdict
        if not self.counts_subtests:
            verdicts = {unit: verdicts[unit]}
        for test, verdict in verdicts.items():
            below = [its for other, its in verdicts.items() if other.startswith(f"{test}/")]
            # A test with subtests counts only if it fails although none of them does.
            if not below or (verdict == "fail" and "fail" not in below):
                yield Result(test, verdict)


class Sarama(GoSuite):
    name, title, version = "sarama", "Sarama", "1.63.0"
    module = "github.com/IBM/sarama"
    build_flags = ("-tags=functional",)
    # The suite expects five brokers behind Toxiproxy, on ports from 29091.
    brokers = Brokers(
        ["--kafka-auto-create=false", "--group-initial-rebalance-delay-ms=0", "--topic-default=replication.factor=2",
         "--topic-default=max.message.bytes=1048588"],
        {"auto.create.topics.enable": "false", "group.initial.rebalance.delay.ms": 0, "default.replication.factor": 2,
         "replica.selector.class": "org.apache.kafka.common.replica.RackAwareReplicaSelector"},
        count=5, proxy_port=29_090)
    TOXIPROXY = "github.com/Shopify/toxiproxy/v2/cmd/server@v2.11.0"

    def test_files(self) -> list[Path]:
        return sorted(self.source.glob("functional_*_test.go"))

    def environment(self) -> dict[str, str]:
        # Without a path, the tests that stop a broker with Docker cannot reach the developer's containers.
        return {"PATH": "", "TOXIPROXY_ADDR": f"http://{HOST}:{self.brokers.port(0)}", "KAFKA_VERSION": KAFKA}

    @contextmanager
    def running(self) -> Iterator[None]:
        if not (self.source / "server").exists():
            build("go", "install", self.TOXIPROXY, where=self.work, env=os.environ | {"GOBIN": str(self.source)})
        routes = [{"name": f"kafka{number}", "listen": self.brokers.advertised(number), "enabled": True,
                   "upstream": f"{HOST}:{self.brokers.port(number)}"} for number in range(1, self.brokers.count + 1)]
        request = urllib.request.Request(f"http://{HOST}:{self.brokers.port(0)}/populate", json.dumps(routes).encode())

        def populate() -> bool:
            with suppress(OSError), urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request):
                return True
            return False

        proxy = subprocess.Popen([self.source / "server", "-host", HOST, "-port", str(self.brokers.port(0))],
                                 stdout=subprocess.DEVNULL)
        try:
            wait_until("Toxiproxy has its routes; the ports 29091 to 29095 must be free", populate)
            with super().running():
                yield
        finally:
            stop(proxy)


class KafkaGo(GoSuite):
    name, title, version = "kafka-go", "kafka-go", "0.4.51"
    module = "github.com/segmentio/kafka-go"
    skipped = tuple(f"TestReaderConsumerGroup/{name}" for name in (
        "consumer_group_commits_on_close", "verify_offset_committed",
        "verify_offset_committed_when_using_interval_committer"))
    # The suite names localhost:9092 everywhere.
    brokers = Brokers(["--kafka-partitions=2"], {"num.partitions": 2, "group.initial.rebalance.delay.ms": 300},
                      port_offset=1, advertised_host="localhost")

    def environment(self) -> dict[str, str]:
        return {"KAFKA_VERSION": KAFKA, "KAFKA_SKIP_NETTEST": "1"}


# Some tests write to the last of four partitions of an auto-created topic.
# The suites are written for test brokers, which may allow shorter sessions than Kafka's default.
# Some tests ask for three replicas, which one node accepts only with --dev. They keep the usual rebalance delay.
DEV_BROKER = Brokers(
    ["--kafka-partitions=4", "--group-min-session-timeout-ms=1", "--dev", "--group-initial-rebalance-delay-ms=300"],
    {"num.partitions": 4, "group.min.session.timeout.ms": 1, "group.initial.rebalance.delay.ms": 300})


class FranzGo(GoSuite):
    name, title, version = "franz-go", "franz-go", "1.22.6"
    module, package = "github.com/twmb/franz-go", "./pkg/kgo"
    counts_subtests = False
    timeout_s = 900
    brokers = DEV_BROKER

    def environment(self) -> dict[str, str]:
        return {"KGO_SEEDS": self.brokers.advertised(1), "KGO_TEST_RF": "1", "KGO_TEST_RECORDS": "20000"}


class Librdkafka(Suite):
    """The version is the one that the benchmark's driver uses, and the sources come with its crate."""

    name, title, version = "librdkafka", "librdkafka", "2.16.0"
    brokers = DEV_BROKER
    UNITS = {
        "classic": {"TEST_CONSUMER_GROUP_PROTOCOL": "classic"},
        "consumer": {"TEST_CONSUMER_GROUP_PROTOCOL": "consumer"},
        # The parts of the admin test that commit offsets with leader epochs. The runner assumes Kafka 2.4 by default,
        # and skips the parts that need more.
        "offsets": {"SUBTESTS": "ConsumerGroupOffsets", "TEST_KAFKA_VERSION": "3.5.0"},
    }

    def units(self) -> list[str]:
        return list(self.UNITS)

    @contextmanager
    def running(self) -> Iterator[None]:
        yield

    def install(self) -> Path:
        """Builds the library and its tests. Returns the directory of the tests."""
        built = self.work / f"{self.name}-{self.version}"
        if not (built / "tests/test-runner").exists():
            print("building librdkafka and its tests: a few minutes", flush=True)
            metadata = build("cargo", "metadata", "--format-version", "1", "--features", "walrus-drivers/kafka",
                             where=HERE)
            [crate] = [package for package in json.loads(metadata)["packages"] if package["name"] == "rdkafka-sys"]
            if not crate["version"].endswith(f"+{self.version}"):
                raise Problem(f"the drivers now use rdkafka-sys {crate['version']}; change the version in {__file__}")
            shutil.copytree(Path(crate["manifest_path"]).parent / "librdkafka", built, dirs_exist_ok=True)
            # Test 0064 sets `security.protocol=ssl`, which a build without TLS rejects.
            build("./configure", "--enable-ssl", "--disable-gssapi", "--disable-curl", "--disable-optimization",
                  "--disable-debug-symbols", where=built)
            if "WITH_RAPIDJSON 1" not in (built / "config.h").read_text():
                raise Problem("two of librdkafka's tests need the headers of RapidJSON; install rapidjson-dev")
            build("make", "-j", str(os.cpu_count()), "libs", where=built)
            build("make", "-j", str(os.cpu_count()), "test-runner", where=built / "tests")
        return built / "tests"

    def run(self, unit: str, tests: list[str] | None, log: Path) -> Iterator[Result]:
        directory = self.install()
        libraries = os.pathsep.join(str(directory.parent / name) for name in ("src", "src-cpp"))
        environment = os.environ | self.UNITS[unit] | {"LD_LIBRARY_PATH": libraries}
        if tests is None and unit != "classic":
            tests = [test for test in expected.load(self.name) if self.unit_of(test) == unit]
        if tests is not None:
            # The runner selects tests by their numbers.
            environment["TESTS"] = ",".join(sorted({test.partition("/")[2][:4] for test in tests}))
        (directory / "test.conf").write_text(f"bootstrap.servers={self.brokers.advertised(1)}\n")
        # Run the quick form of the tests that need a broker, six at a time, since they mostly wait.
        command = ["./test-runner", "-L", "-p6", "-Q", "-E"]
        has_summary = False
        with super().running(), output_of(command, log, cwd=directory, env=environment) as lines:
            for coloured in lines:
                line = re.sub(r"\x1b\[[\d;]*m", "", coloured)
                has_summary |= "| <MAIN>" in line
                # A test that fails ends its thread, so only the summary has its verdict.
                if match := re.search(r"= Test (\d{4}_\w+) PASSED =", line):
                    yield Result(f"{unit}/{match[1]}", "pass")
                elif match := re.search(r"\| (\d{4}_\w+) +\| +FAILED \|[^|]*\|(.*)", line):
                    yield Result(f"{unit}/{match[1]}", "fail", match[2].strip())
            self.check_brokers()
        if not has_summary:
            raise NoVerdict


SUITES = {suite.name: suite for suite in (Kafka, Librdkafka, FranzGo, Sarama, KafkaGo)}
