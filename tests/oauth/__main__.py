"""Logs in to a cluster of three nodes with tokens from Keycloak and Kubernetes."""

import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from scripts import local_cluster
from scripts.local_cluster import down, start_all, wait_healthy
from tests.oauth.providers import TOKEN_S, Keycloak, Kubernetes, request
from tests.support import option_parser, run_main

HERE = Path(__file__).resolve().parent
# A session includes the allowed clock skew.
SESSION_S = TOKEN_S + 30
RUN_S = 2 * SESSION_S + 10
BILLING = "k8s:system:serviceaccount:default:billing"


def run(*command, **options) -> subprocess.CompletedProcess:
    return subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=RUN_S + 180, **options)


def output(done: subprocess.CompletedProcess) -> str:
    assert done.returncode == 0, f"{done.args} exited with {done.returncode}: {done.stdout}{done.stderr[-3000:]}"
    return done.stdout


class Cluster(local_cluster.Cluster):
    def bootstrap(self, *issuers: str) -> None:
        self.issuers = issuers
        self.ca = self.security / "ca.pem"
        wait_healthy(self, start_all(self, 3, secure=True))

    def flags(self, node) -> list[str]:
        return [*super().flags(node), *self.issuers, "--log=debug,openraft=warn"]

    def as_admin(self, command: str) -> None:
        output(run(self.cli, *command.split(), env=os.environ | self.admin_variables(self.nodes())))

    def with_token(self, token: str, command: str) -> subprocess.CompletedProcess:
        """Passes the token through a pipe."""
        return self.with_token_file("/dev/stdin", command, input=token)

    def with_token_file(self, file: Path | str, command: str, **options) -> subprocess.CompletedProcess:
        login = ["--addr", self.addresses(), "--tls-ca", self.ca, "--token-file", file]
        return run(self.cli, *login, *command.split(), **options)

    def accepts(self, token: str) -> None:
        """Uses the text protocol, Kafka's protocol and every node's admin port."""
        output(self.with_token(token, "put shared hello"))
        assert "hello" in output(self.with_token(token, "consume shared"))
        for node in self.nodes():
            assert "hello" in request(f"{node.admin_url}/api/search?topic=shared&text=ell", token=token, ca=self.ca)
            metrics = request(f"{node.admin_url}/metrics", token=token, ca=self.ca)
            ages = re.findall(r"^walrus_oauth_keys_age_seconds\S+ (\d+)", metrics, re.MULTILINE)
            assert len(ages) == 2 and all(int(age) < 3600 for age in ages), ages

    def rejects(self, token: str, reason: str) -> None:
        for command in ("put shared hello", "consume shared"):
            done = self.with_token(token, command)
            assert done.returncode != 0 and reason in done.stderr, done

    def logs(self) -> str:
        return "".join(node.log.read_text() for node in self.nodes())


def cli_outlives_tokens(cluster: Cluster, keycloak: Keycloak) -> None:
    """Waits for one record with `walrus-cli`, while its token file is replaced as Kubernetes would do it."""
    file = cluster.dir / "token"
    file.write_text(keycloak.token("cli"))
    with ThreadPoolExecutor(1) as pool:
        follower = pool.submit(cluster.with_token_file, file, "consume shared --follow --count 1")
        for _ in range(RUN_S // 10):
            time.sleep(10)
            file.with_suffix(".new").write_text(keycloak.token("cli"))
            file.with_suffix(".new").replace(file)
        cluster.as_admin("put shared late")
    assert output(follower.result()) == "late\n"


def clients_outlive_tokens_and_keys(cluster: Cluster, keycloak: Keycloak, clients: dict[str, list]) -> None:
    for name in clients:
        cluster.as_admin(f"topic create {name}")
        cluster.as_admin(f"acl add --user sso:{name} --producer --consumer --topic {name} --group {name}")
    arguments = [cluster.addresses(), cluster.ca, keycloak.token_url, keycloak.secret, RUN_S]
    with ThreadPoolExecutor(len(clients) + 1) as pool:
        cli = pool.submit(cli_outlives_tokens, cluster, keycloak)
        runs = {name: pool.submit(run, *command, name, *arguments) for name, command in clients.items()}
        time.sleep(SESSION_S)
        header = keycloak.token("lasting").split(".")[0]
        keycloak.rotate_key()
        assert not keycloak.token("lasting").startswith(header), "Keycloak still signs with the old key"
    for name, done in runs.items():
        records = int(output(done.result()))
        lines = [line for line in cluster.logs().splitlines() if f'user="sso:{name}"' in line]
        renewals = sum("re-authentication" in line for line in lines)
        assert renewals >= 2, f"{name}: {renewals} re-authentications"
        print(f"ok  {name}: {records} records in {RUN_S} s, no error, {renewals} re-authentications")
    cli.result()
    # The clients would hide a rejected token or a closed session by reconnecting.
    failures = re.findall(r"failed to log in.*(?:sso:|token).*", cluster.logs())
    assert not failures, failures
    print("ok  walrus-cli follows its token file, and no client's login failed")


def check(cluster: Cluster, keycloak: Keycloak, kubernetes: Kubernetes, clients: dict[str, list]) -> None:
    cluster.bootstrap(keycloak.flag, kubernetes.flag)
    cluster.as_admin("topic create shared")
    for user in ("sso:lasting", "sso:cli", BILLING):
        cluster.as_admin(f"acl add --user {user} --operation all --topic shared")
        cluster.as_admin(f"acl add --user {user} --operation describe --cluster")
    old = keycloak.token("java")
    clients_outlive_tokens_and_keys(cluster, keycloak, clients)

    tokens = [keycloak.token("lasting"), kubernetes.token("billing", "walrus")]
    for token in tokens:
        cluster.accepts(token)
    print("ok  tokens of both providers work on all ports")

    cluster.rejects(old, "has expired")
    cluster.rejects(keycloak.token("elsewhere"), "another audience")
    cluster.rejects(kubernetes.token("billing"), "another audience")
    cluster.rejects(keycloak.master_token(), "trusted issuer")
    print("ok  expired and foreign tokens get their reason")

    keycloak.stop()
    kubernetes.stop()
    down(cluster)
    cluster.bootstrap(*cluster.issuers)
    for token in tokens:
        cluster.accepts(token)
    print("ok  known keys work after a restart without the providers")

    assert not re.search(r"eyJ[\w-]{20}", cluster.logs()), "a token is in a log"
    print("ok  no token is logged")


def main() -> None:
    parser = option_parser(__doc__, port_offset=760)
    arguments = parser.parse_args()
    downloads = arguments.work
    python = [sys.executable, "-m", "tests.oauth.clients"]
    clients = {"java": ["java", "-XX:TieredStopAtLevel=1", "-cp", f"{downloads}/jars/*", HERE / "JavaClient.java"],
               "librdkafka": python, "kafka-python": python, "franz-go": [downloads / "go-client"]}
    work = Path(tempfile.mkdtemp(prefix="walrus-oauth-"))
    print(f"After a failure, the logs stay in {work}.", flush=True)
    cluster = Cluster(work / "cluster", arguments.port_offset, arguments.walrus)
    with Keycloak(work) as keycloak, Kubernetes(work) as kubernetes:
        keycloak.start(downloads, [*clients, "cli"])
        kubernetes.start()
        try:
            check(cluster, keycloak, kubernetes, clients)
        finally:
            down(cluster)
    shutil.rmtree(work)


if __name__ == "__main__":
    run_main(main)
