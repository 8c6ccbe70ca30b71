"""Starts and stops `walrus --dev`."""

from __future__ import annotations

import contextlib
import json
import os
import selectors
import subprocess
import tempfile
from collections.abc import Mapping
from importlib import metadata
from pathlib import Path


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


def _environment() -> dict[str, str]:
    """Leaves out Walrus's variables, which may hold the address or the data directory of a real cluster."""
    return {name: value for name, value in os.environ.items() if not name.startswith("WALRUS_")}


class Broker:
    """An empty broker on a free loopback port. Call `stop`, or use it in a `with` statement."""

    def __init__(self, *flags: str, timeout_s: float = 60) -> None:
        """Starts `walrus --dev` with `flags`, and returns once it serves requests.

        `timeout_s` limits the start, the stop and each call of `cli`. Raises `WalrusError` if the start fails.
        """
        self._timeout_s = timeout_s
        self._final_log: str | None = None
        has_port = any(flag.partition("=")[0] in ("--client-port", "--listener") for flag in flags)
        command = [str(find_binary()), "--dev", *([] if has_port else ["--client-port=0"]), *flags]
        with contextlib.ExitStack() as cleanup:
            # A pipe would fill up while the test is not reading it.
            self._log = cleanup.enter_context(tempfile.TemporaryFile())
            self._process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=self._log, env=_environment()
            )
            cleanup.enter_context(self._process)
            cleanup.callback(self._process.kill)
            # Python runs no clean-up after SIGKILL or `os._exit`, but the kernel closes this pipe. PR_SET_PDEATHSIG
            # would also fire when only the calling thread ends.
            watchdog = subprocess.Popen(["/bin/sh", "-c", f"read _; kill {self.pid}"], stdin=subprocess.PIPE)
            cleanup.enter_context(watchdog)
            cleanup.callback(watchdog.kill)
            self._ready = json.loads(self._read_ready_line())
            self._cleanup = cleanup.pop_all()

    def _read_ready_line(self) -> bytes:
        stdout = self._process.stdout
        assert stdout is not None
        with selectors.DefaultSelector() as selector:
            selector.register(stdout, selectors.EVENT_READ)
            if not selector.select(self._timeout_s):
                raise WalrusError(f"walrus did not start within {self._timeout_s} s:\n{self.log}")
        if line := stdout.readline():
            return line
        raise WalrusError(f"walrus failed to start, with exit code {self._process.wait()}:\n{self.log}")

    @property
    def bootstrap_servers(self) -> str:
        """The `host:port` to give to a Kafka client."""
        return self._ready["bootstrap"]

    @property
    def console_url(self) -> str | None:
        """The address of the web console, or `None` with `--disable-admin`."""
        return self._ready["console"]

    @property
    def pid(self) -> int:
        """The broker's process id."""
        return self._process.pid

    @property
    def log(self) -> str:
        """What the broker has logged so far. Without the flag `--log`, that is only warnings and errors."""
        if self._final_log is not None:
            return self._final_log
        # The broker shares the file position, so a seek would make it overwrite its log.
        descriptor = self._log.fileno()
        return os.pread(descriptor, os.fstat(descriptor).st_size, 0).decode(errors="replace")

    def cli(self, *arguments: str, input: str = "") -> str:
        """Runs `walrus-cli` against this broker and returns its stdout. Raises `WalrusError` if it fails."""
        command = [str(find_binary("walrus-cli")), "--addr", self.bootstrap_servers, *arguments]
        name = " ".join(["walrus-cli", *arguments])
        try:
            result = subprocess.run(
                command, input=input.encode(), capture_output=True, env=_environment(), timeout=self._timeout_s
            )
        except subprocess.TimeoutExpired:
            raise WalrusError(f"{name} did not finish within {self._timeout_s} s") from None
        if result.returncode != 0:
            raise WalrusError(f"{name} failed:\n{result.stderr.decode(errors='replace')}")
        return result.stdout.decode(errors="replace")

    def create_topic(self, name: str, partitions: int | None = None, config: Mapping[str, str] | None = None) -> None:
        """Creates a topic. `config` has Kafka's names. Raises `WalrusError` if the topic exists or is invalid."""
        options = [f"--config={key}={value}" for key, value in (config or {}).items()]
        if partitions is not None:
            options.append(f"--partitions={partitions}")
        self.cli("topic", "create", *options, "--", name)

    def stop(self) -> None:
        """Stops the broker, which deletes its data. Further calls do nothing.

        Raises `WalrusError` if the broker had crashed, or had to be killed.
        """
        if self._final_log is not None:
            return
        with self._cleanup:
            self._process.terminate()
            try:
                code = self._process.wait(self._timeout_s)
            except subprocess.TimeoutExpired:
                raise WalrusError(f"walrus did not stop within {self._timeout_s} s:\n{self.log}") from None
            finally:
                self._final_log = self.log
        if code != 0:
            raise WalrusError(f"walrus exited with code {code}:\n{self.log}")

    def __enter__(self) -> Broker:
        return self

    def __exit__(self, *exception: object) -> None:
        self.stop()

    def __repr__(self) -> str:
        # pytest also prints the arguments of a constructor that has failed.
        return f"<Broker {self.bootstrap_servers if hasattr(self, '_ready') else 'not started'}>"
