"""Runs Keycloak and a Kubernetes API server, on loopback."""

import contextlib
import json
import os
import secrets
import shutil
import signal
import ssl
import subprocess
import urllib.parse
import urllib.request
from pathlib import Path

from scripts.local_cluster import HOST, wait_until
from tests import install
from tests.support import free_port, require

KEYCLOAK_VERSION = "26.7.3"
TOKEN_S = 20
START_TIMEOUT_S = 600


def request(url: str, body: bytes | dict | None = None, token: str | None = None, ca: Path | None = None) -> str:
    """Returns the body of the response. Raises OSError on any failure."""
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    if isinstance(body, dict):
        headers["Content-Type"] = "application/json"
        body = json.dumps(body).encode()
    context = ssl.create_default_context(cafile=ca)
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
    with opener.open(urllib.request.Request(url, body, headers), timeout=30) as response:
        return response.read().decode()


def client_token(url: str, client: str, secret: str) -> str:
    form = {"grant_type": "client_credentials", "client_id": client, "client_secret": secret}
    return json.loads(request(url, urllib.parse.urlencode(form).encode()))["access_token"]


class Processes(contextlib.AbstractContextManager):
    """Processes that log to `work`, and end with the `with` block."""

    def __init__(self, work: Path):
        self.work = work
        self.running = {}

    def spawn(self, name: str, *command, **variables) -> None:
        with open(self.work / f"{name}.log", "w") as log:
            self.running[name] = subprocess.Popen(list(map(str, command)), stdin=subprocess.DEVNULL, stdout=log,
                                                  stderr=log, env=os.environ | variables, start_new_session=True)

    def wait_for(self, attempt) -> None:
        """Repeats a request until it succeeds. Fails at once if a process has exited."""
        def succeeds() -> bool:
            for name, process in self.running.items():
                require(process.poll() is None, f"{name} has exited; see {self.work / name}.log")
            attempt()
            return True

        wait_until(f"{type(self).__name__} answers", succeeds, START_TIMEOUT_S, poll_s=1, ignoring=(OSError,))

    def stop(self) -> None:
        while self.running:
            _, process = self.running.popitem()
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()

    def __exit__(self, *_):
        self.stop()


class Keycloak(Processes):
    """One realm. The client `elsewhere` lacks the audience, and `lasting` gets tokens of an hour."""

    def start(self, downloads: Path, clients: list[str]) -> None:
        artifact = f"org.keycloak:keycloak-quarkus-dist:{KEYCLOAK_VERSION}:tar.gz"
        home = install.archive(downloads / "keycloak", artifact) / f"keycloak-{KEYCLOAK_VERSION}"
        port = free_port()
        self.base = f"http://{HOST}:{port}"
        self.token_url = f"{self.base}/realms/test/protocol/openid-connect/token"
        self.flag = f"--oauth-issuer=sso={self.base}/realms/test,audience=walrus,claim=azp"
        self.secret = secrets.token_hex(16)
        realm = {"realm": "test", "enabled": True, "accessTokenLifespan": TOKEN_S, "clients": [
            *map(self.client, clients),
            self.client("elsewhere") | {"protocolMappers": []},
            self.client("lasting") | {"attributes": {"access.token.lifespan": "3600"}}]}
        shutil.rmtree(home / "data", ignore_errors=True)
        (home / "data/import").mkdir(parents=True)
        (home / "data/import/test-realm.json").write_text(json.dumps(realm))
        self.spawn("keycloak", home / "bin/kc.sh", "start-dev", "--import-realm", f"--http-host={HOST}",
                   f"--http-port={port}", JAVA_OPTS_APPEND="-XX:TieredStopAtLevel=1",
                   KC_BOOTSTRAP_ADMIN_CLIENT_ID="operator", KC_BOOTSTRAP_ADMIN_CLIENT_SECRET=self.secret)
        self.wait_for(lambda: self.token("lasting"))

    def client(self, name: str) -> dict:
        mapper = {"name": "audience", "protocol": "openid-connect", "protocolMapper": "oidc-audience-mapper",
                  "config": {"included.custom.audience": "walrus", "access.token.claim": "true"}}
        return {"clientId": name, "secret": self.secret, "serviceAccountsEnabled": True, "standardFlowEnabled": False,
                "protocolMappers": [mapper]}

    def token(self, client: str) -> str:
        return client_token(self.token_url, client, self.secret)

    def master_token(self) -> str:
        """Returns a token of another realm, and so of another issuer."""
        return client_token(self.token_url.replace("/test/", "/master/"), "operator", self.secret)

    def rotate_key(self) -> None:
        key = {"name": "next", "providerId": "rsa-generated", "providerType": "org.keycloak.keys.KeyProvider",
               "config": {"priority": ["1000"]}}
        request(f"{self.base}/admin/realms/test/components", key, self.master_token())


class Kubernetes(Processes):
    """An API server with the service accounts `walrus` and `billing`."""

    def start(self) -> None:
        port = free_port()
        etcd = f"http://{HOST}:{free_port()}"
        url = f"https://{HOST}:{port}"
        key = self.work / "service-accounts.key"
        self.accounts = f"{url}/api/v1/namespaces/default/serviceaccounts"
        self.ca = self.work / "apiserver.crt"
        self.admin = secrets.token_hex(16)
        (self.work / "users.csv").write_text(f"{self.admin},admin,admin,system:masters\n")
        subprocess.run(["openssl", "genrsa", "-out", key, "2048"], check=True, capture_output=True)
        self.spawn("etcd", "etcd", f"--data-dir={self.work / 'etcd'}", f"--listen-client-urls={etcd}",
                   f"--advertise-client-urls={etcd}", f"--listen-peer-urls=http://{HOST}:0")
        self.spawn("kube-apiserver", "kube-apiserver", f"--etcd-servers={etcd}", f"--bind-address={HOST}",
                   f"--secure-port={port}", f"--advertise-address={HOST}", "--endpoint-reconciler-type=none",
                   f"--cert-dir={self.work}", f"--token-auth-file={self.work / 'users.csv'}",
                   "--authorization-mode=RBAC", f"--service-account-issuer={url}", f"--service-account-key-file={key}",
                   f"--service-account-signing-key-file={key}", "--service-cluster-ip-range=10.0.0.0/24")
        self.wait_for(lambda: request(f"{url}/readyz", None, self.admin, self.ca))
        for name in ("walrus", "billing"):
            self.wait_for(lambda: request(self.accounts, {"metadata": {"name": name}}, self.admin, self.ca))
        own = self.work / "node.token"
        own.write_text(self.token("walrus"))
        self.flag = f"--oauth-issuer=k8s={url},audience=walrus,ca={self.ca},token-file={own}"

    def token(self, account: str, *audiences: str) -> str:
        body = {"spec": {"audiences": audiences}}
        return json.loads(request(f"{self.accounts}/{account}/token", body, self.admin, self.ca))["status"]["token"]
