"""Runs real Kafka clients and tools against a secure cluster of three nodes."""

import base64
import contextlib
import json
import logging
import os
import re
import secrets
import shutil
import subprocess
import tempfile
import time
from dataclasses import replace
from pathlib import Path

import confluent_kafka

from scripts import local_cluster
from scripts.local_cluster import HOST, Node, admin_password, command_line, down, start_all, wait_healthy, wait_until
from tests.secure_clients import clients, turn_on
from tests.secure_clients.clients import VALUES, Login
from tests.support import option_parser, require, run_main

MECHANISMS = ["SCRAM-SHA-256", "SCRAM-SHA-512", "PLAIN"]
# Less than the clients' default timeouts, so that a client that retries until then fails the test.
PROMPT_S = 10
# Timeout for a log line to appear.
SETTLE_S = 20
# The name of the case in turn_on.py, which has a cluster of its own.
TURN_ON = "security is turned on under load"

# What each client reports for the same mistake against Kafka 4.4. The two Python clients hide why a login has failed.
ERRORS = {
    "java": {
        "password": "SaslAuthenticationException",
        "client certificate": "SslAuthenticationException",
        "node certificate": "SslAuthenticationException",
        "topic": "TopicAuthorizationException",
        "group": "GroupAuthorizationException",
    },
    "librdkafka": {
        "password": "code=_AUTHENTICATION",
        "client certificate": "SSL alert number",
        "node certificate": "certificate verify failed",
        "topic": "code=TOPIC_AUTHORIZATION_FAILED",
        "group": "code=GROUP_AUTHORIZATION_FAILED",
    },
    "kafka-python": {
        "password": "KafkaTimeoutError",
        "client certificate": "KafkaTimeoutError",
        "node certificate": "KafkaTimeoutError",
        "topic": "TopicAuthorizationFailedError",
        "group": "GroupAuthorizationFailedError",
    },
    "aiokafka": {
        "password": "KafkaConnectionError",
        "client certificate": "KafkaConnectionError",
        "node certificate": "KafkaConnectionError",
        "topic": "TopicAuthorizationFailedError",
        "group": "GroupAuthorizationFailedError",
    },
}


def run(*command, **options) -> str:
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=120, **options)
    assert done.returncode == 0, f"{command} exited with {done.returncode}: {done.stdout}{done.stderr}"
    return done.stdout


def certificate_address(node: Node) -> str:
    return f"{HOST}:{node.client_port + 10}"


class Cluster(local_cluster.Cluster):
    """Three nodes that log at trace level, each with a listener for passwords and one for certificates."""

    def __init__(self, walrus: Path, jars: Path, work: Path, port_offset: int):
        super().__init__(work, port_offset, walrus)
        self.jars, self.passwords = jars, []

    def flags(self, node: Node) -> list[str]:
        return [f"--data-dir={node.dir / 'data'}", "--log=trace", f"--client-ca={self.security / 'ca.pem'}",
                f"--listener=default={HOST}:{node.client_port}",
                f"--listener=mutual={certificate_address(node)},auth=cert"]

    def bootstrap(self) -> None:
        wait_healthy(self, start_all(self, 3, secure=True))
        self.passwords.append(admin_password(self.security))
        self.admin = Login(self.addresses(), self.security / "ca.pem", user="admin", password=self.passwords[0])

    def as_admin(self, *arguments):
        """Runs walrus-cli, and returns its output."""
        environment = os.environ | self.admin_variables(self.nodes())
        return json.loads(run(self.cli, "--json", "--yes", *arguments, env=environment))

    def tool(self, main_class: str, *arguments) -> str:
        """Runs one of Kafka's tools as admin, as its shell script would."""
        properties = self.admin.write_java_properties(self.dir / "admin.properties")
        return run(*clients.JAVA, "-cp", f"{self.jars}/*", main_class, "--bootstrap-server", self.admin.address,
                   "--command-config", properties, *arguments)

    def new_password(self) -> str:
        self.passwords.append(secrets.token_hex(12))
        return self.passwords[-1]

    def create_user(self, name: str) -> Login:
        login, file = replace(self.admin, user=name, password=self.new_password()), self.dir / "new.password"
        file.write_text(login.password)
        self.as_admin("user", "create", name, "--new-password-file", file)
        return login

    def certified(self, name: str, certs: Path, expired: bool = False) -> Login:
        """Returns a login with a new certificate from the CA in `certs`."""
        self.as_admin("cert", "client", name, "--dir", certs)
        certificate, key = certs / "clients" / f"{name}.pem", certs / "clients" / f"{name}.key"
        text = certificate.read_text()
        if expired:
            request = run("openssl", "req", "-new", "-key", key, "-subj", f"/CN={name}",
                          "-addext", "extendedKeyUsage=clientAuth")
            text = run("openssl", "x509", "-req", "-copy_extensions", "copy", "-days", "0", "-CA", certs / "ca.pem",
                       "-CAkey", certs / "ca.key", input=request)
        both = certificate.with_suffix(".both")
        both.write_text(key.read_text() + text)
        return Login(",".join(map(certificate_address, self.nodes())), self.admin.ca, certificate=both)

    def allow(self, user: str) -> None:
        self.as_admin("acl", "add", "--user", user, "--producer", "--consumer", "--topic", "ok.", "--group", "ok.",
                      "--prefix")

    def new_topic(self, prefix: str = "ok.") -> str:
        name = prefix + secrets.token_hex(4)
        self.as_admin("topic", "create", name, "--partitions", "3")
        return name

    @contextlib.contextmanager
    def expect_log(self, pattern: str):
        """Requires that the block makes some node write a matching line to its audit log."""
        starts = {node.log: node.log.stat().st_size for node in self.nodes()}
        yield

        def check():
            lines = []
            for log, start in starts.items():
                with log.open(errors="replace") as file:
                    file.seek(start)
                    lines += [line for line in file if " audit: " in line]
            assert any(re.search(pattern, line) for line in lines), f"no audit line has {pattern!r}: {lines[-3:]}"
            return True

        wait_until("the audit log has the line", check, SETTLE_S, ignoring=(AssertionError,))


def works(cluster: Cluster, client, login: Login) -> None:
    topic = cluster.new_topic()
    values = client(login, topic, topic)
    assert sorted(values) == sorted(VALUES), f"read {values}"


def fails(cluster: Cluster, client, login: Login, error: str, advice: str, topic="ok.", group="ok.") -> None:
    topic = cluster.new_topic(topic)
    with cluster.expect_log(advice):
        start = time.monotonic()
        try:
            reported = f"success, and read {len(client(login, topic, group + topic))} records"
        except Exception as raised:  # Each client has its own exceptions.
            reported = f"{type(raised).__name__}: {raised}"
        assert error in reported, f"expected {error}, but the client reported {reported}"
        seconds = time.monotonic() - start
        assert seconds < PROMPT_S, f"the client reported the error only after {seconds:.0f} s"


def client_cases(cluster: Cluster, by_name: dict):
    """Yields the name, the function and the arguments of each case."""
    other_certs = cluster.dir / "other-certs"
    cluster.as_admin("cert", "ca", "--dir", other_certs)
    expired = cluster.certified("expired", cluster.security, expired=True)
    certified, foreign = cluster.certified("billing", cluster.security), cluster.certified("billing", other_certs)
    alice = cluster.create_user("alice")
    for user in "alice", "CN=billing", "CN=expired":
        cluster.allow(user)
    wrong = replace(alice, password=cluster.new_password())
    mistakes = [
        *((f"a wrong password with {mechanism}", replace(wrong, mechanism=mechanism), "password",
           'user="alice".*password is wrong', {}) for mechanism in MECHANISMS),
        ("an unknown user", replace(alice, user="mallory"), "password", 'user="mallory".*walrus-cli user create', {}),
        ("a foreign certificate", foreign, "client certificate", "trusted CA", {}),
        ("an expired certificate", expired, "client certificate", "has expired; renew it", {}),
        ("another cluster's CA", replace(alice, ca=other_certs / "ca.pem"), "node certificate",
         "trusts the issuing CA", {}),
        ("no ACL for the topic", alice, "topic", "acl add --user alice .* --topic secret", {"topic": "secret."}),
        ("no ACL for the group", alice, "group", "acl add --user alice .* --group secret", {"group": "secret."}),
    ]
    for name, client in by_name.items():
        for mechanism in MECHANISMS:
            yield f"{name} works with {mechanism}", works, (client, replace(alice, mechanism=mechanism)), {}
        yield f"{name} works with a certificate", works, (client, certified), {}
        for mistake, login, kind, advice, names in mistakes:
            yield f"{name} fails with {mistake}", fails, (client, login, ERRORS[name][kind], advice), names


def kafka_acls_agrees_with_walrus_cli(cluster: Cluster) -> None:
    def acls(*arguments):
        return cluster.tool("org.apache.kafka.tools.AclCommand", *arguments)

    def listed(user):
        return [{**acl, "principal": None} for acl in cluster.as_admin("acl", "list", "--user", user)]

    both = ["--producer", "--consumer", "--topic", "orders", "--group", "billing"]
    acls("--add", "--allow-principal", "User:by-kafka", *both)
    acls("--add", "--deny-principal", "User:by-kafka", "--deny-host", "192.0.2.1", "--operation", "Read",
         "--topic", "logs.", "--resource-pattern-type", "prefixed")
    cluster.as_admin("acl", "add", "--user", "by-walrus", *both)
    cluster.as_admin("acl", "add", "--user", "by-walrus", "--deny", "--host", "192.0.2.1", "--operation", "Read",
                     "--topic", "logs.", "--prefix")
    assert listed("by-kafka") == listed("by-walrus") and len(listed("by-kafka")) == 6, cluster.as_admin("acl", "list")
    shown = re.findall(r"principal=(\S+), host=(\S+), operation=(\w+), permissionType=(\w+)", acls("--list"))
    assert sorted(shown) == sorted((acl["principal"], acl["host"], acl["operation"].upper(), acl["permission"].upper())
                                   for acl in cluster.as_admin("acl", "list")), shown

    acls("--remove", "--force", "--allow-principal", "User:by-walrus", *both)
    cluster.as_admin("acl", "delete", "--user", "by-kafka", *both)
    assert listed("by-kafka") == listed("by-walrus") and len(listed("by-kafka")) == 1, cluster.as_admin("acl", "list")


def kafka_configs_agrees_with_walrus_cli(cluster: Cluster) -> None:
    def configs(*arguments):
        return cluster.tool("org.apache.kafka.tools.ConfigCommand", "--entity-type", "users", *arguments)

    bob = replace(cluster.admin, mechanism="SCRAM-SHA-512", user="bob", password=cluster.new_password())
    configs("--alter", "--entity-name", "bob", "--add-config", f"SCRAM-SHA-512=[password={bob.password}]")
    configs("--alter", "--entity-name", "bob", "--add-config", "producer_byte_rate=1048576")
    assert {"user": "bob", "mechanisms": ["SCRAM-SHA-512"]} in cluster.as_admin("user", "list")
    listed = [{key: value for key, value in row.items() if value} for row in cluster.as_admin("quota", "list")]
    assert listed == [{"entity": ["user"], "user": "bob", "producer_byte_rate": 1 << 20}]
    cluster.allow("bob")
    works(cluster, clients.librdkafka, bob)

    cluster.create_user("carol")
    cluster.as_admin("quota", "set", "--user", "carol", "--consume", "2MiB")
    cluster.as_admin("quota", "set", "--default", "--produce", "8MiB")
    shown = configs("--describe")
    for line in ("'carol' are consumer_byte_rate=2097152", "default user-principal are producer_byte_rate=8388608",
                 "'carol' are SCRAM-SHA-256=iterations=", "'bob' are SCRAM-SHA-512=iterations="):
        assert line in shown, shown

    configs("--alter", "--entity-name", "bob", "--delete-config", "producer_byte_rate")
    configs("--alter", "--entity-name", "bob", "--delete-config", "SCRAM-SHA-512")
    cluster.as_admin("quota", "delete", "--user", "carol")
    cluster.as_admin("quota", "delete", "--default")
    assert cluster.as_admin("quota", "list") == []
    fails(cluster, clients.librdkafka, bob, ERRORS["librdkafka"]["password"], 'user="bob"')


def kafka_configs_manages_client_ids_and_addresses(cluster: Cluster) -> None:
    def configs(*arguments):
        return cluster.tool("org.apache.kafka.tools.ConfigCommand", *arguments)

    # Both tools spell these entities alike, but for `--client`.
    for entity, key, value in [("--user dave --client app", "request_percentage", 12.5),
                               ("--ip 10.0.0.1", "connection_creation_rate", 9)]:
        configs("--alter", *entity.split(), "--add-config", f"{key}={value}")
        assert value in [row[key] for row in cluster.as_admin("quota", "list")]
        assert f"{key}={value}" in (shown := configs("--describe", *entity.split())), shown
        cluster.as_admin("quota", "delete", *entity.replace("--client", "--client-id").split())
        assert not any(row[key] for row in cluster.as_admin("quota", "list"))


def quotas_limit_librdkafka(cluster: Cluster) -> None:
    rate, records, value = 200_000, 1200, bytes(1000)
    # One second's worth is a burst, and the last request is not delayed.
    expected_s = records * len(value) / rate
    login, topic, throttled = cluster.create_user("slow"), cluster.new_topic(), []
    cluster.allow("slow")
    cluster.as_admin("quota", "set", "--user", "slow", "--produce", rate, "--consume", rate)
    settings = {**login.librdkafka(), "throttle_cb": throttled.append}

    @contextlib.contextmanager
    def limited(verb):
        start = time.monotonic()
        throttled.clear()
        yield
        seconds = time.monotonic() - start
        assert expected_s - 1.5 < seconds < 2 * expected_s, f"{verb} {expected_s:.0f} s of quota took {seconds:.1f} s"
        assert any(event.throttle_time > 0 for event in throttled), f"{verb} reported no throttle time"

    with limited("producing"):
        producer = confluent_kafka.Producer({**settings, "batch.size": 20_000})
        for _ in range(records):
            producer.produce(topic, value, partition=0)
        assert producer.flush(30) == 0
    consumer = confluent_kafka.Consumer({**settings, "group.id": topic, "max.partition.fetch.bytes": 20_000})
    with contextlib.closing(consumer), limited("consuming"):
        consumer.assign([confluent_kafka.TopicPartition(topic, 0, 0)])
        assert [message.value() for message in consumer.consume(records, 30)] == [value] * records


def no_password_leaks(cluster: Cluster) -> None:
    places = {}
    for node in cluster.nodes():
        places[f"the command line of node {node.number}"] = command_line(node.pid()).encode()
        places[node.log] = node.log.read_bytes()
        assert b" TRACE " in places[node.log], f"{node.log} is not at trace level"
        places |= {file: file.read_bytes() for file in (node.dir / "data").rglob("*")
                   if file.is_file() and file.stat().st_size < 1 << 20}
    for password in map(str.encode, cluster.passwords):
        # Rust's `Debug` prints bytes as a list of numbers.
        forms = [password, password.hex().encode(), base64.b64encode(password), str(list(password))[1:-1].encode()]
        for place, contents in places.items():
            assert not any(form in contents for form in forms), f"a password is in {place}"


def main() -> int:
    parser = option_parser(__doc__, port_offset=700)
    parser.add_argument("--only", default="", help="run only the cases whose names match this regular expression")
    arguments = parser.parse_args()
    logging.disable()
    work, failures = Path(tempfile.mkdtemp(prefix="walrus-secure-clients-")), 0
    cluster = Cluster(arguments.walrus, arguments.work / "jars", work, arguments.port_offset)
    by_name = {"java": clients.Java(cluster.jars, work), "librdkafka": clients.librdkafka,
               "kafka-python": clients.kafka_python, "aiokafka": clients.aio_kafka}
    others = [kafka_acls_agrees_with_walrus_cli, kafka_configs_agrees_with_walrus_cli, quotas_limit_librdkafka,
              kafka_configs_manages_client_ids_and_addresses,
              no_password_leaks]
    try:
        cluster.bootstrap()
        cases = [*client_cases(cluster, by_name), *((case.__name__.replace("_", " "), case, (), {}) for case in others)]
        selected = [case for case in cases if re.search(arguments.only, case[0])]
        for name, case, positional, named in selected:
            try:
                case(cluster, *positional, **named)
                print(f"ok      {name}", flush=True)
            except Exception as error:  # The other cases still run.
                failures += 1
                print(f"FAILED  {name}: {error!r}", flush=True)
    finally:
        down(cluster)
    if failures:
        print(f"{failures} cases failed. The nodes' logs are in {work}.")
    else:
        shutil.rmtree(work)
    if re.search(arguments.only, TURN_ON):
        turn_on.run(arguments)
    else:
        require(selected, "ONLY matches no case; their names are like `java works with PLAIN`")
    return 1 if failures else 0


if __name__ == "__main__":
    run_main(main)
