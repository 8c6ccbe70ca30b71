"""What a broker and a cluster have in common: the client's settings, and the commands of `walrus-cli`."""

import contextlib
import json
import os
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping
from importlib import metadata
from pathlib import Path
from typing import Any, NamedTuple


class WalrusError(RuntimeError):
    """The broker or its command-line client failed. The message includes their output."""


def find_binary(name: str = "walrus") -> Path:
    """Returns the path of `walrus` or `walrus-cli`, or raises `WalrusError`.

    The variable `WALRUS_BIN` selects another build of `walrus`, and the `walrus-cli` beside it. `PATH` is not searched,
    because it lacks a virtual environment that is not activated, and may have another version.
    """
    if override := os.environ.get("WALRUS_BIN"):
        path = Path(override) if name == "walrus" else Path(override).with_name(name)
        if not path.is_file():
            raise WalrusError(f"{path} does not exist; correct or unset WALRUS_BIN")
        return path.absolute()
    # `pip install --target` puts the binaries here, but records another path for them.
    candidates = [Path(__file__).parent.parent / "bin" / name]
    with contextlib.suppress(metadata.PackageNotFoundError):
        candidates += [Path(file.locate()) for file in metadata.files("walrus-broker") or [] if file.name == name]
    for path in candidates:
        if path.is_file():
            return path.resolve()
    raise WalrusError(f"cannot find {name}; reinstall the walrus-broker wheel, or set WALRUS_BIN")


def environment() -> dict[str, str]:
    """Leaves out Walrus's variables, which may hold the address or the data directory of a real cluster."""
    return {name: value for name, value in os.environ.items() if not name.startswith("WALRUS_")}


class Login(NamedTuple):
    """What a client needs for a broker with `--secure`."""

    security_protocol: str
    sasl_mechanism: str
    user: str
    password: str
    password_file: str
    ca_file: str


class Endpoint(ABC):
    """A broker or a cluster, as its clients see it."""

    _timeout_s: float

    @property
    @abstractmethod
    def bootstrap_servers(self) -> str:
        """The addresses to give to a Kafka client."""

    @property
    @abstractmethod
    def login(self) -> Login | None:
        """The credentials of the superuser, or `None` without `--secure`."""

    @property
    @abstractmethod
    def log(self) -> str:
        """What has been logged so far. Without the flag `--log`, that is only warnings and errors."""

    @property
    def config(self) -> dict[str, Any]:
        """The settings for confluent-kafka: the addresses and, with `--secure`, TLS and the login."""
        config = {"bootstrap.servers": self.bootstrap_servers}
        if login := self.login:
            config |= {
                "security.protocol": login.security_protocol,
                "ssl.ca.location": login.ca_file,
                "sasl.mechanism": login.sasl_mechanism,
                "sasl.username": login.user,
                "sasl.password": login.password,
            }
        return config

    def cli(self, *arguments: str, input: str = "") -> str:
        """Runs `walrus-cli` and returns its stdout. Raises `WalrusError` if it fails."""
        return self._run(arguments, self._timeout_s, input)

    def _run(self, arguments: tuple[str, ...], timeout_s: float, input: str = "") -> str:
        command = [str(find_binary("walrus-cli")), "--addr", self.bootstrap_servers, *arguments]
        name = " ".join(["walrus-cli", *arguments])
        # Unlike flags, variables let the arguments name another user.
        variables = environment()
        if login := self.login:
            variables["WALRUS_CLI_TLS_CA"] = login.ca_file
            variables["WALRUS_CLI_USER"] = login.user
            variables["WALRUS_CLI_PASSWORD_FILE"] = login.password_file

        try:
            result = subprocess.run(
                command, input=input.encode(), capture_output=True, env=variables, timeout=timeout_s
            )
        except subprocess.TimeoutExpired:
            raise WalrusError(f"{name} did not finish within {timeout_s} s") from None
        if result.returncode != 0:
            raise WalrusError(f"{name} failed:\n{(result.stdout + result.stderr).decode(errors='replace')}")
        return result.stdout.decode(errors="replace")

    def _query(self, *arguments: str) -> Any:
        return json.loads(self.cli("--json", *arguments))

    def create_topic(self, name: str, partitions: int | None = None, config: Mapping[str, str] | None = None) -> None:
        """Creates a topic. `config` has Kafka's names. Raises `WalrusError` if the topic exists or is invalid."""
        options = [f"--config={key}={value}" for key, value in (config or {}).items()]
        if partitions is not None:
            options.append(f"--partitions={partitions}")
        self.cli("topic", "create", *options, "--", name)

    def wait_until_assigned(
        self, group: str, *, members: int | None = None, topics: Iterable[str] = (), timeout_s: float = 30
    ) -> None:
        """Waits until the group is stable and each partition has a member. A `WalrusError` says what was missing."""
        self._wait(group, "assigned", members, topics, timeout_s)

    def wait_until_caught_up(
        self, group: str, *, members: int | None = None, topics: Iterable[str] = (), timeout_s: float = 30
    ) -> None:
        """Waits until the group has committed every record. A `WalrusError` says what was missing."""
        self._wait(group, "caught-up", members, topics, timeout_s)

    def _wait(self, group: str, until: str, members: int | None, topics: Iterable[str], timeout_s: float) -> None:
        options = [f"--until={until}", f"--max-wait={max(round(timeout_s * 1000), 1)}ms"]
        options += [f"--topic={topic}" for topic in ([topics] if isinstance(topics, str) else topics)]
        if members is not None:
            options.append(f"--members={members}")
        self._run(("group", "wait", *options, "--", group), timeout_s + self._timeout_s)
