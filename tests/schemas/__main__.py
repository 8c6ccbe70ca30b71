"""Checks that `walrus-cli consume` and the console show what real serializers have written.

confluent-kafka and franz-go each produce an order as Avro, Protobuf and JSON Schema, with a key, and with a schema that
refers to another. They do so with two registries:

- Apicurio Registry, through its Confluent API. It keeps its own data in Walrus, and is restarted before the check.
- franz-go's srfake, with TLS and a login. It has GUIDs, so each order is also produced with the ids in headers.
"""

import importlib.util
import json
import subprocess
import sys
import tempfile
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from scripts.local_cluster import HOST, Cluster, Node, down, start_all, wait_healthy, wait_until
from tests import install
from tests.schemas import confluent
from tests.support import JAVA, add_selection, conclude, create_topic, is_listening, option_parser, require, run_main

HERE = Path(__file__).resolve().parent
APICURIO = "3.3.3"
PASSWORD = "not:so secret"
START_TIMEOUT_S = 300

ID = 9007199254740993
PLACED = "2026-03-01T12:00:00.123456Z"
COMMON = {"id": ID, "state": "PAID", "weights": [0.1, 2.5], "labels": {"a": "/w=="}}
# The key and the value of each kind.
EXPECTED = {
    "avro": ["order-17", {**COMMON, "customer": {"name": "Zoë", "since": "1969-07-20"}, "placed": PLACED,
                          "price": "-123456789012345678.05", "slot": "09:30:00.250", "note": 'say "hi"',
                          "token": "00000000-0000-0000-0000-000000000001"}],
    "protobuf": [{"id": "order-17"}, {**COMMON, "customer": {"name": "Zoë"}, "placed_at": PLACED, "cash": False}],
    "json": ["order-17", {"id": ID, "customer": {"name": "Zoë"}}],
}


@dataclass
class Registry:
    name: str
    url: str
    # The directory with `ca.pem` and `password`, if it has TLS and a login.
    secrets: Path | None = None

    def flag(self) -> str:
        return self.url + (f",ca={self.secrets}/ca.pem,user=reader,password-file={self.secrets}/password"
                           if self.secrets else "")

    def settings(self) -> dict:
        secure = {"ssl.ca.location": f"{self.secrets}/ca.pem", "basic.auth.user.info": f"reader:{PASSWORD}"}
        return {"url": self.url, **(secure if self.secrets else {})}


@contextmanager
def walrus(options, directory: Path, registry: Registry) -> Iterator[Cluster]:
    class WithRegistry(Cluster):
        def flags(self, node: Node) -> list[str]:
            return [*super().flags(node), "--schema-registry", registry.flag()]

    cluster = WithRegistry(directory, options.port_offset, options.walrus)
    try:
        wait_healthy(cluster, start_all(cluster, 1))
        yield cluster
    finally:
        down(cluster)


@contextmanager
def server(command: list, port: int, log: Path) -> Iterator[None]:
    """Runs a process that listens on `port`, and kills it afterwards."""
    with open(log, "ab") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:
        try:
            wait_until(lambda: f"{command[0]} listens:\n{log.read_text()[-3000:]}",
                       lambda: is_listening(port) or process.poll() is not None, START_TIMEOUT_S)
            require(process.poll() is None, f"{command[0]} did not start:\n{log.read_text()[-3000:]}")
            yield
        finally:
            process.kill()


@contextmanager
def apicurio(home: Path, cluster: Cluster, registry: Registry, port: int) -> Iterator[None]:
    settings = {"quarkus.http.host": HOST, "quarkus.http.port": port, "quarkus.management.host": HOST,
                "quarkus.management.port": port + 1, "apicurio.storage.kind": "kafkasql",
                "apicurio.kafkasql.bootstrap.servers": cluster.addresses()}
    command = [*JAVA, "-Xmx512m", *(f"-D{name}={value}" for name, value in settings.items()),
               "-jar", home / "quarkus-run.jar"]
    log = cluster.dir / "apicurio.log"
    with server(command, port, log):
        # It listens before it has read its topics.
        wait_until(lambda: f"{registry.name} is ready:\n{log.read_text()[-3000:]}",
                   lambda: urllib.request.urlopen(f"http://{HOST}:{port + 1}/health/ready", timeout=10).read(),
                   START_TIMEOUT_S, ignoring=(OSError,))
        yield


def prepare(work: Path) -> None:
    """Generates the Protobuf code, the certificates and the file with the password."""
    subprocess.run([sys.executable, "-m", "grpc_tools.protoc", f"-I{confluent.DEFINITIONS}", f"--python_out={work}",
                    "--include_imports", f"-o{work}/descriptors.pb", "customer.proto", "order.proto"], check=True)
    # The generated modules import each other by their bare names.
    for name in "customer_pb2", "order_pb2":
        spec = importlib.util.spec_from_file_location(name, work / f"{name}.py")
        sys.modules[name] = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(sys.modules[name])
    request = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    signed = ["-CA", "ca.pem", "-CAkey", "ca.key", "-addext", f"subjectAltName=IP:{HOST}",
              "-addext", "basicConstraints=CA:FALSE"]
    for name, more in [("ca", ["-addext", "keyUsage=keyCertSign"]), ("other-ca", []), ("registry", signed)]:
        subprocess.run([*request, "-subj", f"/CN={name}", "-keyout", f"{name}.key", "-out", f"{name}.pem", *more],
                       cwd=work, check=True, capture_output=True)
    (work / "password").write_text(PASSWORD + "\n")


def produce(cluster: Cluster, registry: Registry, franz: list, placements: list[str]) -> dict[str, str]:
    """Returns the kind of each topic."""
    topics = {}
    for kind in EXPECTED:
        for placement in placements:
            for client in ("confluent", "franz"):
                topic = f"{client}-{kind}-{placement}"
                topics[topic] = kind
                create_topic(cluster, topic, "partitions=1")
                if client == "confluent":
                    confluent.produce(cluster.addresses(), registry.settings(), topic, kind, placement == "header")
                    continue
                subprocess.run([*franz, f"-registry={registry.url}", f"-definitions={confluent.DEFINITIONS}",
                                f"-broker={cluster.addresses()}", f"-topic={topic}", f"-kind={kind}",
                                f"-headers={placement == 'header'}"], check=True)
    return topics


def consume(cluster: Cluster, flag: str, *arguments: str) -> subprocess.CompletedProcess:
    command = [cluster.walrus.with_name("walrus-cli"), "--addr", cluster.addresses(), "--json", "consume"]
    return subprocess.run([*command, "--schema-registry", flag, *arguments], capture_output=True, text=True, timeout=60)


def check(cluster: Cluster, registry: Registry, topics: dict[str, str]) -> list[str]:
    problems = []
    for topic, kind in topics.items():
        # Only the decoded record has this text.
        result = consume(cluster, registry.flag(), topic, "--grep", '"name":"Zoë"')
        record = json.loads(result.stdout or "{}")
        printed = [record.get("key_json"), record.get("value_json")]
        record = json.loads(cluster.node(1).get(f"/api/record?topic={topic}&partition=0&offset=0"))
        shown = [json.loads(record[part].get("text", "null")) for part in ("key", "value")]
        search = urllib.parse.urlencode({"topic": topic, "text": '"name":"Zoë"'})
        found = json.loads(cluster.node(1).get(f"/api/search?{search}"))["rows"]
        is_right = printed == shown == EXPECTED[kind] and len(found) == 1 and not result.stderr
        print(f"{registry.name:9} {topic:26} {'ok' if is_right else 'WRONG'}", flush=True)
        if not is_right:
            problems.append(f"{registry.name}, {topic}: {result.stdout} {result.stderr} {record} {found}")
    return problems


def check_subjects(cluster: Cluster, registry: Registry, topic: str) -> list[str]:
    """In secure mode, a node relies on this request to decide who may see a schema."""
    number = json.loads(consume(cluster, registry.flag(), topic).stdout)["value_schema_id"]
    with urllib.request.urlopen(f"{registry.url}/schemas/ids/{number}/versions?deleted=true", timeout=10) as response:
        subjects = [version["subject"] for version in json.load(response)]
    return [] if f"{topic}-value" in subjects else [f"{registry.name} gives schema {number} the subjects {subjects}"]


def check_rejections(cluster: Cluster, registry: Registry, topics: dict[str, str]) -> list[str]:
    """With a wrong login or CA, every record is printed undecoded, and the first warning says why."""
    problems = []
    for right, wrong, warning in [("user=reader", "user=other", "login"), ("/ca.pem", "/other-ca.pem", "certificate")]:
        result = consume(cluster, registry.flag().replace(right, wrong), *topics)
        undecoded = [line for line in result.stdout.splitlines() if "value_base64" in json.loads(line)]
        warnings = result.stderr.splitlines()
        if len(undecoded) != len(topics) or warning not in "".join(warnings[:1]) or PASSWORD in result.stderr:
            problems.append(f"with {wrong}: {len(undecoded)} undecoded records, and {warnings}")
    if PASSWORD in cluster.node(1).log.read_text():
        problems.append("the node has logged the password")
    return problems


def main() -> int:
    parser = option_parser(__doc__, port_offset=820)
    add_selection(parser, "--only", ["srfake", "apicurio"])
    options = parser.parse_args()
    port = 8181 + options.port_offset
    problems = []
    with tempfile.TemporaryDirectory() as directory:
        work = Path(directory)
        prepare(work)
        franz = [options.work / "go-client", f"-work={work}"]
        if "srfake" in options.only:
            registry = Registry("srfake", f"https://{HOST}:{port}", work)
            secure = [*franz, f"-password={PASSWORD}"]
            with (server([*secure, f"-listen={HOST}:{port}"], port, work / "srfake.log"),
                  walrus(options, work / "srfake", registry) as cluster):
                topics = produce(cluster, registry, secure, ["prefix", "header"])
                problems += check(cluster, registry, topics) + check_rejections(cluster, registry, topics)
        if "apicurio" in options.only:
            home = install.archive(options.work / "apicurio",
                                   f"io.apicurio:apicurio-registry-app:{APICURIO}:tar.gz:all")
            registry = Registry("apicurio", f"http://{HOST}:{port}/apis/ccompat/v7")
            with walrus(options, work / "apicurio", registry) as cluster:
                with apicurio(home, cluster, registry, port):
                    topics = produce(cluster, registry, franz, ["prefix"])
                with apicurio(home, cluster, registry, port):
                    problems += check(cluster, registry, topics) + check_subjects(cluster, registry, min(topics))
    return conclude(problems)


if __name__ == "__main__":
    run_main(main)
