"""Starts, watches and stops a cluster of `walrus` processes on this machine.

cluster.py is its command line, and describes the files and ports. The suites in tests/ use it directly, and subclass
`Cluster` and `Node` where they need other flags or addresses. It needs only Python's standard library.
"""

import base64
import json
import os
import shlex
import signal
import socket
import ssl
import subprocess
import time
import urllib.request
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

HOST = "127.0.0.1"
START_TIMEOUT_S = 60
STOP_TIMEOUT_S = 20
RESPONSE_TIMEOUT_S = 3
POLL_S = 0.1


class Problem(Exception):
    """An error with its remedy, shown to the user without a traceback."""


class Timeout(Problem):
    """`wait_until` has given up."""


def wait_until(what: str | Callable[[], str], condition: Callable, timeout_s: float = START_TIMEOUT_S,
               poll_s: float = POLL_S, ignoring: tuple[type[Exception], ...] = ()):
    """Returns the first true result of `condition`, or raises Timeout.

    An exception of a type in `ignoring` counts as a false result. `what` completes "waited 60 s until". It may be a
    function, so that the message can describe the state at the time of the timeout.
    """
    deadline = time.monotonic() + timeout_s
    while True:
        last_error = ""
        try:
            if result := condition():
                return result
        except ignoring as error:
            last_error = f": {error}"
        if time.monotonic() > deadline:
            raise Timeout(f"waited {timeout_s:g} s until {what() if callable(what) else what}{last_error}")
        time.sleep(poll_s)


@dataclass(frozen=True)
class Node:
    """One node of the cluster: its files, ports and process."""

    number: int
    dir: Path
    port_offset: int

    @property
    def host(self) -> str:
        return HOST

    @property
    def client_port(self) -> int:
        return 9090 + self.number + self.port_offset

    @property
    def peer_port(self) -> int:
        return 6000 + self.number + self.port_offset

    @property
    def admin_port(self) -> int:
        return 8090 + self.number + self.port_offset

    @property
    def data(self) -> Path:
        return self.dir / "data"

    @property
    def log(self) -> Path:
        return self.dir / "log"

    @property
    def security_dir(self) -> Path | None:
        """Returns the node's --security-dir, or None in open mode."""
        security = self.dir.parent / "security"
        return security / "nodes" / self.dir.name if security.is_dir() else None

    @property
    def admin_url(self) -> str:
        return f"{'https' if self.security_dir else 'http'}://{self.host}:{self.admin_port}"

    @property
    def has_data(self) -> bool:
        return self.data.is_dir()

    def pid(self) -> int | None:
        """Returns the id of the running process, or None. Ignores a pid that another process has reused."""
        try:
            pid = int((self.dir / "pid").read_text())
        except (FileNotFoundError, ValueError):
            return None
        return pid if str(self.data) in command_line(pid) else None

    def signal(self, number: int) -> None:
        """Sends a signal and waits for the process to exit."""
        pid = self.pid()
        if pid is None:
            raise Problem(f"node {self.number} is not running; `make cluster-status` shows which are")
        os.kill(pid, number)
        self.wait_for_exit()

    def wait_for_exit(self) -> None:
        wait_until(lambda: f"node {self.number} (process {self.pid()}) exits; its log: {self.log}",
                   lambda: self.pid() is None, STOP_TIMEOUT_S)
        (self.dir / "pid").unlink(missing_ok=True)

    def get(self, path: str, timeout_s: float = RESPONSE_TIMEOUT_S) -> str:
        """Returns the body of an admin page. Raises OSError on any failure, including a 503."""
        # Bypass proxies, which would resolve 127.0.0.1 to their own machine.
        handlers, headers = [urllib.request.ProxyHandler({})], {}
        if files := self.security_dir:
            handlers.append(urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=files / "ca.pem")))
            headers["Authorization"] = "Basic " + base64.b64encode(f"admin:{admin_password(files)}".encode()).decode()
        request = urllib.request.Request(self.admin_url + path, headers=headers)
        with urllib.request.build_opener(*handlers).open(request, timeout=timeout_s) as answer:
            return answer.read().decode()

    def is_ready(self) -> bool:
        try:
            return bool(self.get("/readyz"))
        except OSError:
            return False

    def status(self) -> dict | None:
        """Returns this node's view of the cluster, or None if it does not respond."""
        try:
            return json.loads(self.get("/status.json"))
        except (OSError, ValueError):
            return None

    def log_tail(self) -> str:
        lines = self.log.read_text(errors="replace").splitlines() if self.log.exists() else []
        return "".join(f"    {line}\n" for line in lines[-8:])


def admin_password(directory: Path) -> str:
    return (directory / "admin.password").read_text().rstrip("\r\n")


def write_private(path: Path, lines: list[str]) -> None:
    """Writes a file that only this user can read."""
    path.unlink(missing_ok=True)
    path.touch(mode=0o600)
    path.write_text("".join(f"{line}\n" for line in lines))


def command_line(pid: int) -> str:
    """Returns the command line of a process, or "" if it does not exist."""
    try:
        return Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " ")
    except FileNotFoundError:
        if Path("/proc/self").exists():
            return ""
    return subprocess.run(["ps", "-o", "args=", "-p", str(pid)], capture_output=True, text=True).stdout


class Cluster:
    """All nodes in one directory. The port offset is stored at bootstrap and reused."""

    node_type = Node
    # The number of nodes that form the cluster, which the later ones join. None means all.
    founders: int | None = None
    # If true, each node gets a session of its own, so that Ctrl-C in this terminal does not stop the cluster.
    detaches = True

    def __init__(self, directory: Path, port_offset: int | None, walrus: Path):
        self.dir, self.walrus = directory.resolve(), walrus
        self.cli, self.security = walrus.with_name("walrus-cli"), self.dir / "security"
        # The latest process that this object has started for each node.
        self.processes: dict[Node, subprocess.Popen] = {}
        # The nodes get these environment variables in addition to those of this process.
        self.variables: dict[str, str] = {}
        remembered = self.dir / "port-offset"
        self.port_offset = int(remembered.read_text()) if remembered.exists() else 0
        if port_offset not in (None, self.port_offset):
            if any(node.pid() for node in self.nodes()):
                raise Problem("nodes are running on other ports; "
                              "stop them with `make cluster-down` before changing ports")
            self.port_offset = port_offset

    def remember_ports(self) -> None:
        self.dir.mkdir(parents=True, exist_ok=True)
        (self.dir / "port-offset").write_text(f"{self.port_offset}\n")

    def cert(self, *arguments: str) -> None:
        """Runs `walrus-cli cert`."""
        if not self.cli.exists():
            raise Problem(f"there is no {self.cli}; `make build` makes it")
        done = subprocess.run([self.cli, "cert", *arguments, "--dir", self.security], capture_output=True, text=True)
        if done.returncode != 0:
            raise Problem(f"failed to create the certificates: {done.stderr.strip()}")

    def secure(self, nodes: list[Node]) -> None:
        """Creates the certificates that are missing, and writes the clients' settings."""
        if not self.security.is_dir():
            if any(node.pid() for node in self.nodes()):
                raise Problem("nodes are running in open mode; "
                              "stop them with `make cluster-down` before adding SECURE=1")
            self.cert("ca")
        for node in nodes:
            if not node.security_dir.is_dir():
                self.cert("node", node.dir.name, "--host", f"{HOST},localhost")
        ca, password = self.security / "ca.pem", admin_password(self.security)
        write_private(self.security / "admin.env",
                      [f"export {name}={shlex.quote(value)}" for name, value in self.admin_variables(nodes).items()])
        # The SCRAM of librdkafka 2.6.0 and older is rejected, as it is by Kafka. TLS protects the password.
        common = ["security.protocol=SASL_SSL", "sasl.mechanism=PLAIN"]
        write_private(self.security / "kcat.properties",
                      [*common, f"ssl.ca.location={ca}", "sasl.username=admin", f"sasl.password={password}"])
        write_private(self.security / "java.properties", [
            *common, "ssl.truststore.type=PEM", f"ssl.truststore.location={ca}",
            "sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required "
            f'username="admin" password="{password}";',
        ])

    def admin_variables(self, nodes: list[Node]) -> dict[str, str]:
        """Returns the environment variables with which walrus-cli logs in as admin."""
        return {
            "WALRUS_ADDR": ",".join(f"{HOST}:{node.client_port}" for node in nodes),
            "WALRUS_CLI_TLS_CA": str(self.security / "ca.pem"),
            "WALRUS_CLI_USER": "admin",
            "WALRUS_CLI_PASSWORD_FILE": str(self.security / "admin.password"),
        }

    def node(self, number: int) -> Node:
        return self.node_type(number, self.dir / f"node{number}", self.port_offset)

    def nodes(self) -> list[Node]:
        """Returns every node that has been started here, in order."""
        numbers = [path.name.removeprefix("node") for path in self.dir.glob("node*")]
        return [self.node(number) for number in sorted(int(text) for text in numbers if text.isdigit())]

    def addresses(self) -> str:
        """Returns the client addresses of all nodes, separated by commas."""
        return ",".join(f"{node.host}:{node.client_port}" for node in self.nodes())

    def existing(self, number: int) -> Node:
        known = [node.number for node in self.nodes()]
        if not known:
            raise Problem(f"there is no cluster in {self.dir}; `make cluster-bootstrap` makes one")
        if number not in known:
            raise Problem(f"there is no node {number}; there are {', '.join(map(str, known))}")
        return self.node(number)

    def flags(self, node: Node) -> list[str]:
        """Returns the flags for the node's data and client ports. A test may override this, and add others."""
        return ["--data-dir", str(node.data), "--client-host", node.host, "--client-port", str(node.client_port)]

    def launcher(self, node: Node) -> list[str]:
        """Returns a command to put before the broker's, such as `nsenter`. It must replace itself with the broker."""
        return []

    def create(self, count: int) -> list[Node]:
        """Creates the directories of the nodes 1 to `count`. `start` takes the seeds from the existing directories."""
        nodes = [self.node(number) for number in range(1, count + 1)]
        for node in nodes:
            node.dir.mkdir(parents=True, exist_ok=True)
        return nodes

    def start(self, node: Node) -> subprocess.Popen:
        """Starts one process."""
        # The address of a node in another network namespace cannot be probed from here.
        if node.host == HOST:
            check_ports(node)
        seeds = [f"{seed.host}:{seed.peer_port}" for seed in self.nodes()[:self.founders]]
        joins = self.founders is not None and node.number > self.founders
        node.dir.mkdir(parents=True, exist_ok=True)
        command = [
            *self.launcher(node), str(self.walrus), "--node-id", str(node.number), *self.flags(node),
            "--raft-host", node.host, "--raft-port", str(node.peer_port),
            "--admin-host", node.host, "--admin-port", str(node.admin_port),
            *(["--join" if joins else "--seeds", ",".join(seeds)] if joins or len(seeds) > 1 else []),
            *(["--security-dir", str(node.security_dir)] if node.security_dir else []),
        ]
        with open(node.log, "ab") as log:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                                       start_new_session=self.detaches,
                                       env={"NO_COLOR": "1", **os.environ, **self.variables})
        (node.dir / "pid").write_text(f"{process.pid}\n")
        self.processes[node] = process
        return process


def check_ports(node: Node) -> None:
    """Fails, naming the process, if one of the node's ports is in use."""
    for what, port in (("client", node.client_port), ("peer", node.peer_port), ("admin", node.admin_port)):
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((HOST, port))
            except OSError as error:
                raise Problem(
                    f"the {what} port {port} of node {node.number} is taken by {holder_of(port)} ({error.strerror}).\n"
                    "Stop that process, or choose other ports for all nodes:\n"
                    "make cluster-down && make cluster-bootstrap PORT_OFFSET=100"
                ) from None


def holder_of(port: int) -> str:
    """Describes the process that listens on a port, if this user can see it."""
    try:
        out = subprocess.run(["ss", "-Hltnp", f"sport = :{port}"], capture_output=True, text=True).stdout
        name, pid = out.split('users:(("')[1].split('"')[0], out.split("pid=")[1].split(",")[0]
        return f"`{name}`, process {pid}"
    except (FileNotFoundError, IndexError):
        return "another process"


def check_running(node: Node, process: subprocess.Popen) -> None:
    if process.poll() is not None:
        (node.dir / "pid").unlink(missing_ok=True)
        raise Problem(f"node {node.number} exited during start-up. The end of its log ({node.log}):\n{node.log_tail()}")


def why_unhealthy(node: Node, numbers: list[int]) -> str | None:
    """Returns why this node is not yet part of a healthy cluster of these nodes, or None."""
    status = node.status()
    if status is None:
        return "does not answer on its admin port"
    if status["not_ready"]:
        return status["not_ready"]
    members = sorted(row["node_id"] for row in status["nodes"] if row["raft_role"])
    if members != numbers:
        return f"counts the members {members}, not {numbers} yet"
    voters = sum(row["raft_role"] == "voter" for row in status["nodes"])
    if voters < (3 if len(numbers) == 4 else min(len(numbers), 5)):
        return f"counts only {voters} voters yet"
    unready = [row["node_id"] for row in status["nodes"] if not row["reachable"] or row["ready"] is False]
    return f"sees that node {unready[0]} is not ready" if unready else None


def wait_for_node(node: Node, state: str, why_not: Callable[[], str | None],
                  started: dict[Node, subprocess.Popen]) -> None:
    """Waits until `why_not` returns no reason. Fails at once if one of the `started` processes exits."""
    def has_arrived() -> bool:
        for started_node, process in started.items():
            check_running(started_node, process)
        return not why_not()

    wait_until(lambda: f"node {node.number} is {state} ({why_not()}). "
                       f"The end of its log ({node.log}):\n{node.log_tail()}", has_arrived)


def wait_healthy(cluster: Cluster, started: dict[Node, subprocess.Popen]) -> None:
    """Waits until each node sees every node as ready, and enough voters."""
    nodes = cluster.nodes()
    numbers = [node.number for node in nodes]
    for node in nodes:
        wait_for_node(node, "part of a healthy cluster", lambda: why_unhealthy(node, numbers), started)


def wait_ready(node: Node, process: subprocess.Popen) -> None:
    """Waits until a node that has just been started is ready."""
    def why_not_ready() -> str | None:
        status = node.status()
        return status["not_ready"] if status else "does not answer"

    wait_for_node(node, "ready", why_not_ready, {node: process})


def start_all(cluster: Cluster, count: int, secure: bool = False) -> dict[Node, subprocess.Popen]:
    """Starts those of the nodes 1 to `count` that are not running, without waiting. Returns their processes."""
    if not cluster.walrus.exists():
        raise Problem(f"there is no {cluster.walrus}; `make build` makes it")
    nodes = [cluster.node(number) for number in range(1, count + 1)]
    stopped = [node for node in nodes if node.pid() is None]
    for node in stopped:
        check_ports(node)
    started = {}
    cluster.remember_ports()
    if secure or cluster.security.is_dir():
        cluster.secure(nodes)
    cluster.create(count)
    for node in stopped:
        print(f"node {node.number}: {'starts again' if node.has_data else 'starts'}", flush=True)
        started[node] = cluster.start(node)
    return started


def down(cluster: Cluster) -> None:
    running = [(node, pid) for node in cluster.nodes() if (pid := node.pid()) is not None]
    if not running:
        print("no node is running")
    # Signal all nodes at once. Otherwise each would first hand its partitions to nodes that are about to stop.
    for _, pid in running:
        os.kill(pid, signal.SIGTERM)
    for node, _ in running:
        try:
            node.wait_for_exit()
        except Timeout:
            print(f"node {node.number} did not exit within {STOP_TIMEOUT_S} s and is killed")
            node.signal(signal.SIGKILL)
        print(f"node {node.number}: stopped")
