#!/usr/bin/env python3
"""Runs the integration test suites of Kafka client libraries against a Walrus node.

    kafka_suites.py [librdkafka] [librdkafka-kip848] [librdkafka-offsets] [franz-go]
                                               fails if a test that kafka_suites.toml lists as passing fails
    kafka_suites.py librdkafka --only 0103     runs only the tests whose names start like this

The sources come from the registries of Rust and Go; they are built once, below --work. Needs a C++ compiler, the
headers of OpenSSL and RapidJSON, and Go.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from contextlib import contextmanager
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.append(str(HERE.parent / "scripts"))

from local_cluster import Cluster, Node, start_all, wait_ready

PORT_OFFSET = 10_300
FRANZ_GO = "github.com/twmb/franz-go/pkg/kgo"
# Some tests write to the last of four partitions of an auto-created topic.
# The suites are written for test brokers, which may allow shorter sessions than Kafka's default.
# Some tests ask for three replicas, which one node accepts only with --dev. They keep the usual rebalance delay.
BROKER_FLAGS = ["--kafka-partitions", "4", "--group-min-session-timeout-ms", "1", "--dev",
                "--group-initial-rebalance-delay-ms", "300", "--log", "warn"]
SUITE_S = 900


class DevCluster(Cluster):
    def flags(self, node: Node) -> list[str]:
        # With --dev, a node chooses its data directory itself.
        return ["--client-port", str(node.client_port), *BROKER_FLAGS]


@contextmanager
def broker(walrus: Path):
    """Runs a fresh node and yields its address. Stops it and deletes its data afterwards."""
    with tempfile.TemporaryDirectory() as directory:
        cluster = DevCluster(Path(directory), PORT_OFFSET, walrus)
        [(node, process)] = start_all(cluster, 1).items()
        try:
            wait_ready(node, process)
            yield cluster.addresses()
        finally:
            process.terminate()
            process.wait()


def run(*command: str | Path, where: Path, **more) -> subprocess.CompletedProcess:
    """Runs a step of a build; its output is shown if it fails."""
    done = subprocess.run(command, cwd=where, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, **more)
    if done.returncode:
        raise SystemExit(f"{' '.join(map(str, command))} failed:\n{done.stdout[-4000:]}")
    return done


def build_librdkafka(work: Path) -> Path:
    """Builds the librdkafka version that the drivers use, with its tests. Returns the folder of the tests."""
    metadata = run("cargo", "metadata", "--format-version", "1", "--features", "walrus-drivers/kafka",
                   where=HERE.parent)
    packages = json.loads(metadata.stdout[metadata.stdout.index('{"packages"'):])["packages"]
    source = next(Path(package["manifest_path"]).parent for package in packages if package["name"] == "rdkafka-sys")
    built = work / source.name
    if not (built / "tests/test-runner").exists():
        print("building librdkafka and its tests: a few minutes", flush=True)
        shutil.copytree(source / "librdkafka", built, dirs_exist_ok=True)
        # Test 0064 sets `security.protocol=ssl`, which a build without TLS rejects.
        run("./configure", "--enable-ssl", "--disable-gssapi", "--disable-curl", "--disable-optimization",
            "--disable-debug-symbols", where=built)
        if "WITH_RAPIDJSON 1" not in (built / "config.h").read_text():
            raise SystemExit("two of librdkafka's tests need the headers of RapidJSON; install rapidjson-dev")
        run("make", "-j", str(os.cpu_count()), "libs", where=built)
        run("make", "-j", str(os.cpu_count()), "test-runner", where=built / "tests")
    return built / "tests"


def librdkafka(work: Path, walrus: Path, only: list[str], log_path: Path, group_protocol: str = "classic",
               subtests: str | None = None) -> set[str]:
    """Runs librdkafka's tests that need a broker, in their quick form. Returns those that pass."""
    tests = build_librdkafka(work)
    libraries = os.pathsep.join(str(tests.parent / name) for name in ("src", "src-cpp"))
    environment = {**os.environ, "LD_LIBRARY_PATH": libraries, "TEST_CONSUMER_GROUP_PROTOCOL": group_protocol}
    if subtests:
        # The runner assumes Kafka 2.4 by default, and skips the parts that need more.
        environment |= {"SUBTESTS": subtests, "TEST_KAFKA_VERSION": "3.5.0"}
    if only:
        # The runner selects tests by their numbers.
        environment["TESTS"] = ",".join(name[:4] for name in only)
    with broker(walrus) as address, open(log_path, "w+", errors="replace") as log:
        (tests / "test.conf").write_text(f"bootstrap.servers={address}\n")
        # Run six at a time, since they mostly wait. Failed tests leak threads, so ignore the exit status.
        subprocess.run(["./test-runner", "-L", "-p6", "-Q", "-E"], cwd=tests, env=environment, stdout=log, stderr=log,
                       timeout=SUITE_S)
        log.seek(0)
        return set(re.findall(r"= Test (\d{4}_\w+) PASSED =", log.read()))


def librdkafka_kip848(work: Path, walrus: Path, only: list[str], log_path: Path) -> set[str]:
    """Runs librdkafka's tests of consumer groups again, with `group.protocol=consumer`. Returns those that pass."""
    return librdkafka(work, walrus, only or expected()["librdkafka-kip848"]["passes"], log_path, "consumer")


def librdkafka_offsets(work: Path, walrus: Path, only: list[str], log_path: Path) -> set[str]:
    """Runs the parts of librdkafka's admin test that commit offsets with leader epochs. Other parts of it fail."""
    is_wanted = not only or "0081_admin".startswith(tuple(only))
    return librdkafka(work, walrus, ["0081"], log_path, subtests="ConsumerGroupOffsets") if is_wanted else set()


def franz_go(work: Path, walrus: Path, only: list[str], log_path: Path) -> set[str]:
    """Runs the tests of franz-go's client. Returns those that pass."""
    module, version = work / "franz-go", expected()["franz-go"]["version"]
    module.mkdir(parents=True, exist_ok=True)
    if not (module / "go.mod").exists():
        run("go", "mod", "init", "suite", where=module)
    run("go", "get", "-t", f"{FRANZ_GO}@v{version}", where=module)
    run("go", "test", "-c", "-o", "kgo.test", FRANZ_GO, where=module)
    # Some tests read their own sources.
    sources = run("go", "list", "-f", "{{.Dir}}", FRANZ_GO, where=module).stdout.strip()
    with broker(walrus) as address:
        environment = {**os.environ, "KGO_SEEDS": address, "KGO_TEST_RF": "1", "KGO_TEST_RECORDS": "20000"}
        done = subprocess.run([module / "kgo.test", "-test.v", "-test.run", f"^({'|'.join(only)})"], cwd=sources,
                              env=environment, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
                              timeout=SUITE_S)
    log_path.write_text(done.stdout)
    return set(re.findall(r"^--- PASS: (\w+)", done.stdout, re.MULTILINE))


SUITES = {"librdkafka": librdkafka, "librdkafka-kip848": librdkafka_kip848, "librdkafka-offsets": librdkafka_offsets,
          "franz-go": franz_go}


def expected() -> dict:
    return tomllib.loads((HERE / "kafka_suites.toml").read_text())


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("suites", nargs="*", metavar="suite", help=f"one of {', '.join(SUITES)}; all, if none is named")
    parser.add_argument("--only", nargs="+", default=[], metavar="NAME",
                        help="run only tests whose names start like this")
    parser.add_argument("--walrus", type=Path, default=Path("target/release/walrus"), help="the server to run")
    parser.add_argument("--work", type=Path, default=Path("target/kafka-suites"),
                        help="where the suites are built, and leave their logs")
    options = parser.parse_args()
    if unknown := set(options.suites) - set(SUITES):
        parser.error(f"there is no suite {', '.join(unknown)}")
    work, failed = options.work.resolve(), False
    work.mkdir(parents=True, exist_ok=True)
    for name in options.suites or SUITES:
        passed = SUITES[name](work, options.walrus.resolve(), options.only, work / f"{name}.log")
        listed = {test for test in expected()[name]["passes"] if test.startswith(tuple(options.only) or "")}
        print(f"{name}: {len(passed & listed)} of {len(listed)} listed tests pass")
        for test in sorted(listed - passed):
            failed = True
            print(f"  {test} no longer passes: see {work / name}.log")
        if new := sorted(passed - listed):
            print(f"  more pass than kafka_suites.toml lists: {', '.join(new)}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
