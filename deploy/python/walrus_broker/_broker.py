"""Starts, stops and kills `walrus --dev`."""

import contextlib
import json
import os
import selectors
import shutil
import signal
import socket
import subprocess
import tempfile
from collections.abc import Iterable
from typing import Any

from ._client import Endpoint, Login, WalrusError, environment, find_binary

# Reads process ids until its input ends. It then kills the last one, unless an empty line has followed, and deletes
# the directory. The first attempt fails if a dying broker creates a file meanwhile.
_WATCHDOG = """
pid=
while read -r line; do pid=$line; done
[ -z "$pid" ] || kill -9 "$pid"
rm -rf "$1" || { sleep 1; rm -rf "$1"; }
"""


class Sandbox:
    """A temporary directory and a process, neither of which outlives Python.

    Python runs no clean-up after SIGKILL or `os._exit`, but the kernel closes the pipe to a watchdog. PR_SET_PDEATHSIG
    would also fire when only the calling thread ends.
    """

    def __init__(self, cleanup: contextlib.ExitStack) -> None:
        self.directory = tempfile.mkdtemp(prefix="walrus-test-")
        self._watchdog = subprocess.Popen(
            ["/bin/sh", "-c", _WATCHDOG, "watchdog", self.directory],
            bufsize=0,
            stdin=subprocess.PIPE,
            env={"PATH": os.defpath},
            # Ctrl-C must not end it.
            start_new_session=True,
        )
        cleanup.callback(self._close)

    def watch(self, pid: int | None) -> None:
        assert self._watchdog.stdin is not None
        self._watchdog.stdin.write(f"{pid or ''}\n".encode())

    def _close(self) -> None:
        # Closing the pipe would not end the watchdog while a forked child of the test has it open too.
        with self._watchdog:
            self._watchdog.kill()
        shutil.rmtree(self.directory)


def reserve_port(cleanup: contextlib.ExitStack) -> int:
    """Returns a free port, which the kernel gives to no other program, even while the broker is down.

    The broker can bind it too, because both sockets have SO_REUSEADDR and this one never listens.
    """
    holder = cleanup.enter_context(socket.socket())
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind(("", 0))
    return holder.getsockname()[1]


def has_flag(flags: Iterable[str], *names: str) -> bool:
    return any(flag.partition("=")[0] in names for flag in flags)


class Broker(Endpoint):
    """An empty broker on a free loopback port. Call `close`, or use it in a `with` statement."""

    def __init__(self, *flags: str, timeout_s: float = 60) -> None:
        """Starts `walrus --dev` with `flags`, and returns once it serves requests.

        `timeout_s` limits each start, stop and call of `cli`. Raises `WalrusError` if the start fails.
        """
        self._timeout_s = timeout_s
        self._final_log: str | None = None
        self._process: subprocess.Popen[bytes] | None = None
        self._ready: dict[str, Any] = {}
        with contextlib.ExitStack() as cleanup:
            self._sandbox = Sandbox(cleanup)
            # A pipe would fill up while the test is not reading it.
            self._log = cleanup.enter_context(tempfile.TemporaryFile())

            self._command = [str(find_binary()), "--dev", *flags]
            if not has_flag(flags, "--client-port", "--listener"):
                self._command.append(f"--client-port={reserve_port(cleanup)}")
            if not has_flag(flags, "--data-dir"):
                self._command.append(f"--data-dir={self._sandbox.directory}/data")

            self.start()
            self._cleanup = cleanup.pop_all()

    def start(self) -> None:
        """Starts the broker again after `stop` or `kill`, with its data, its address and its login."""
        if self._process is not None or self._final_log is not None:
            raise WalrusError("the broker is running or closed; call start only after stop or kill")
        self._process = subprocess.Popen(
            self._command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=self._log, env=environment()
        )
        try:
            self._sandbox.watch(self._process.pid)
            ready = json.loads(self._read_ready_line(self._process))
            if self._ready and ready["bootstrap"] != self.bootstrap_servers:
                raise WalrusError("walrus has restarted at another address; give it a port other than 0, or none")
        except BaseException:
            self._reap()
            raise
        self._ready = ready

    def _read_ready_line(self, process: subprocess.Popen[bytes]) -> bytes:
        assert process.stdout is not None
        with selectors.DefaultSelector() as selector:
            selector.register(process.stdout, selectors.EVENT_READ)
            if not selector.select(self._timeout_s):
                raise WalrusError(f"walrus did not start within {self._timeout_s} s:\n{self.log}")
        if line := process.stdout.readline():
            return line
        raise WalrusError(f"walrus failed to start, with exit code {process.wait()}:\n{self.log}")

    def stop(self) -> None:
        """Stops the broker cleanly, if it runs. Raises `WalrusError` if it had crashed, or had to be killed."""
        self._end(signal.SIGTERM, expected_code=0)

    def kill(self) -> None:
        """Ends the broker with SIGKILL, if it runs. Raises `WalrusError` if it had crashed."""
        self._end(signal.SIGKILL, expected_code=-signal.SIGKILL)

    def restart(self) -> None:
        """Calls `stop` and `start`."""
        self.stop()
        self.start()

    def close(self) -> None:
        """Kills the broker and deletes its data. Raises `WalrusError` if it had crashed. Further calls do nothing."""
        if self._final_log is not None:
            return
        with self._cleanup:
            try:
                self.kill()
            finally:
                self._final_log = self.log

    def _end(self, signal_number: int, expected_code: int) -> None:
        if (process := self._process) is None:
            return
        try:
            has_crashed = process.poll() is not None
            process.send_signal(signal_number)
            code = process.wait(self._timeout_s)
        except subprocess.TimeoutExpired:
            raise WalrusError(f"walrus did not stop within {self._timeout_s} s:\n{self.log}") from None
        finally:
            self._reap()
        if has_crashed or code != expected_code:
            raise WalrusError(f"walrus exited with code {code}:\n{self.log}")

    def _reap(self) -> None:
        assert self._process is not None
        with self._process:
            self._process.kill()
        self._process = None
        self._sandbox.watch(None)

    @property
    def bootstrap_servers(self) -> str:
        return self._ready["bootstrap"]

    @property
    def login(self) -> Login | None:
        return Login(*(self._ready[name] for name in Login._fields)) if "user" in self._ready else None

    @property
    def console_url(self) -> str | None:
        """The address of the web console, which a restart changes, or `None` with `--disable-admin`."""
        return self._ready["console"]

    @property
    def is_running(self) -> bool:
        """False after `stop`, `kill` or a crash."""
        return self._process is not None and self._process.poll() is None

    @property
    def pid(self) -> int:
        """The process id of the latest start."""
        return self._ready["pid"]

    @property
    def log(self) -> str:
        if self._final_log is not None:
            return self._final_log
        # The broker shares the file position, so a seek would make it overwrite its log.
        descriptor = self._log.fileno()
        return os.pread(descriptor, os.fstat(descriptor).st_size, 0).decode(errors="replace")

    def __enter__(self) -> Broker:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __repr__(self) -> str:
        # pytest also prints the arguments of a constructor that has failed.
        return f"<Broker {self._ready.get('bootstrap', 'not started')}>"
