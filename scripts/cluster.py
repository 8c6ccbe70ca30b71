#!/usr/bin/env python3
"""A Walrus cluster of plain processes on this machine, for trying things out.

    cluster.py bootstrap [--nodes 3]    start or restart all nodes, and wait until the cluster is healthy
    cluster.py bootstrap --secure       the same with TLS and logins; later commands keep this mode
    cluster.py status                   nodes, leases, leaders, segments
    cluster.py kill N                   SIGKILL node N, as a crash would
    cluster.py stop N                   shut node N down cleanly
    cluster.py restart N                start node N again with its data (stop it first if it runs)
    cluster.py down                     stop all nodes and keep their data

Everything is below one directory (--dir, default .cluster): nodeN/data, nodeN/log, nodeN/pid.
The cluster is in secure mode if that directory has security/, with the certificates and the clients' settings.
Node N has client port 9090+N, peer port 6000+N, admin port 8090+N (--port-offset adds to all).
All nodes get the same --seeds, which lists every node, at every start.
"""

import argparse
import base64
import json
import os
import shlex
import signal
import socket
import ssl
import subprocess
import sys
import time
import urllib.request
from dataclasses import dataclass
from pathlib import Path

HOST = "127.0.0.1"
START_TIMEOUT_S = 60
STOP_TIMEOUT_S = 20
RESPONSE_TIMEOUT_S = 3
POLL_S = 0.1


class Problem(Exception):
    """An error with its remedy, shown to the user without a traceback."""


@dataclass(frozen=True)
class Node:
    """One node of the cluster: its files, ports and process."""

    number: int
    dir: Path
    port_offset: int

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
    def log(self) -> Path:
        return self.dir / "log"

    @property
    def security_dir(self) -> Path | None:
        """Returns the node's --security-dir, or None in open mode."""
        security = self.dir.parent / "security"
        return security / "nodes" / self.dir.name if security.is_dir() else None

    @property
    def admin_url(self) -> str:
        return f"{'https' if self.security_dir else 'http'}://{HOST}:{self.admin_port}"

    @property
    def has_data(self) -> bool:
        return (self.dir / "data").is_dir()

    def pid(self) -> int | None:
        """Returns the id of the running process, or None. Ignores a pid that another process has reused."""
        try:
            pid = int((self.dir / "pid").read_text())
        except (FileNotFoundError, ValueError):
            return None
        return pid if str(self.dir / "data") in command_line(pid) else None

    def signal(self, number: int) -> None:
        """Sends a signal and waits for the process to exit."""
        pid = self.pid()
        if pid is None:
            raise Problem(f"node {self.number} is not running; `make cluster-status` shows which are")
        os.kill(pid, number)
        deadline = time.monotonic() + STOP_TIMEOUT_S
        while self.pid() is not None:
            if time.monotonic() > deadline:
                raise Problem(f"node {self.number} (process {pid}) did not exit within {STOP_TIMEOUT_S} s; its log: {self.log}")
            time.sleep(POLL_S)
        (self.dir / "pid").unlink(missing_ok=True)

    def get(self, path: str) -> str:
        """Returns the body of an admin page. Raises OSError on any failure, including a 503."""
        # Bypass proxies, which would resolve 127.0.0.1 to their own machine.
        handlers, headers = [urllib.request.ProxyHandler({})], {}
        if files := self.security_dir:
            handlers.append(urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=files / "ca.pem")))
            headers["Authorization"] = "Basic " + base64.b64encode(f"admin:{admin_password(files)}".encode()).decode()
        request = urllib.request.Request(self.admin_url + path, headers=headers)
        with urllib.request.build_opener(*handlers).open(request, timeout=RESPONSE_TIMEOUT_S) as answer:
            return answer.read().decode()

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


def shown(path: Path) -> str:
    """Returns a path as the user can type it into a shell."""
    return shlex.quote(str(path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path))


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

    def __init__(self, directory: Path, port_offset: int | None, walrus: Path):
        self.dir, self.walrus = directory.resolve(), walrus
        self.cli, self.security = walrus.with_name("walrus-cli"), self.dir / "security"
        remembered = self.dir / "port-offset"
        self.port_offset = int(remembered.read_text()) if remembered.exists() else 0
        if port_offset not in (None, self.port_offset):
            if any(node.pid() for node in self.nodes()):
                raise Problem("nodes are running on other ports; stop them with `make cluster-down` before changing ports")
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
                raise Problem("nodes are running in open mode; stop them with `make cluster-down` before adding SECURE=1")
            self.cert("ca")
        for node in nodes:
            if not node.security_dir.is_dir():
                self.cert("node", node.dir.name, "--host", f"{HOST},localhost")
        ca, password = self.security / "ca.pem", admin_password(self.security)
        variables = {
            "WALRUS_ADDR": ",".join(f"{HOST}:{node.client_port}" for node in nodes),
            "WALRUS_CLI_TLS_CA": ca,
            "WALRUS_CLI_USER": "admin",
            "WALRUS_CLI_PASSWORD_FILE": self.security / "admin.password",
        }
        write_private(self.security / "admin.env",
                      [f"export {name}={shlex.quote(str(value))}" for name, value in variables.items()])
        # The SCRAM of librdkafka 2.6.0 and older is rejected, as it is by Kafka. TLS protects the password.
        common = ["security.protocol=SASL_SSL", "sasl.mechanism=PLAIN"]
        write_private(self.security / "kcat.properties",
                      [*common, f"ssl.ca.location={ca}", "sasl.username=admin", f"sasl.password={password}"])
        write_private(self.security / "java.properties", [
            *common, "ssl.truststore.type=PEM", f"ssl.truststore.location={ca}",
            "sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required "
            f'username="admin" password="{password}";',
        ])

    def node(self, number: int) -> Node:
        return Node(number, self.dir / f"node{number}", self.port_offset)

    def nodes(self) -> list[Node]:
        """Returns every node that has been started here, in order."""
        numbers = [path.name.removeprefix("node") for path in self.dir.glob("node*")]
        return [self.node(number) for number in sorted(int(text) for text in numbers if text.isdigit())]

    def existing(self, number: int) -> Node:
        known = [node.number for node in self.nodes()]
        if not known:
            raise Problem(f"there is no cluster in {self.dir}; `make cluster-bootstrap` makes one")
        if number not in known:
            raise Problem(f"there is no node {number}; there are {', '.join(map(str, known))}")
        return self.node(number)

    def start(self, node: Node) -> subprocess.Popen:
        """Starts one process."""
        check_ports(node)
        seeds = [f"{HOST}:{seed.peer_port}" for seed in self.nodes()]
        node.dir.mkdir(parents=True, exist_ok=True)
        command = [
            str(self.walrus), "--node-id", str(node.number), "--data-dir", str(node.dir / "data"),
            "--client-host", HOST, "--client-port", str(node.client_port),
            "--raft-host", HOST, "--raft-port", str(node.peer_port),
            "--admin-host", HOST, "--admin-port", str(node.admin_port),
            *(["--seeds", ",".join(seeds)] if len(seeds) > 1 else []),
            *(["--security-dir", str(node.security_dir)] if node.security_dir else []),
        ]
        with open(node.log, "ab") as log:
            # Use a new session, so that Ctrl-C in this terminal does not stop the cluster.
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                                       start_new_session=True, env={"NO_COLOR": "1", **os.environ})
        (node.dir / "pid").write_text(f"{process.pid}\n")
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
    voters = sorted(row["node_id"] for row in status["nodes"] if row["raft_role"] == "voter")
    if voters != numbers:
        return f"counts the voters {voters}, not {numbers} yet"
    # At feature level 1, a node knows only whether the others are reachable.
    unready = [row["node_id"] for row in status["nodes"] if not row["reachable"] or row["ready"] is False]
    return f"sees that node {unready[0]} is not ready" if unready else None


def wait_healthy(cluster: Cluster, started: dict[Node, subprocess.Popen], nodes: list[Node]) -> None:
    """Waits until each of `nodes` sees every node as a ready voter."""
    numbers = [node.number for node in cluster.nodes()]
    deadline = time.monotonic() + START_TIMEOUT_S
    for node in nodes:
        while reason := why_unhealthy(node, numbers):
            for started_node, process in started.items():
                check_running(started_node, process)
            if time.monotonic() > deadline:
                raise Problem(f"after {START_TIMEOUT_S} s node {node.number} {reason}. The end of its log ({node.log}):\n{node.log_tail()}")
            time.sleep(POLL_S)


def bootstrap(cluster: Cluster, count: int, secure: bool) -> None:
    known = cluster.nodes()
    if len(known) > count:
        raise Problem(f"the cluster in {cluster.dir} has {len(known)} nodes, so NODES={count} is too few.\n"
                      f"If one of them has left for good, stop it and remove its directory, for instance {known[-1].dir}.\n"
                      f"For a fresh cluster, without any of the records: make cluster-down && rm -r {cluster.dir}")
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
    for node in stopped:
        node.dir.mkdir(parents=True, exist_ok=True)
    for node in stopped:
        print(f"node {node.number}: {'starts again' if node.has_data else 'starts'}", flush=True)
        started[node] = cluster.start(node)
    wait_healthy(cluster, started, nodes)
    show_status(cluster)
    (print_secure_steps if cluster.security.is_dir() else print_next_steps)(cluster, nodes)


def print_secure_steps(cluster: Cluster, nodes: list[Node]) -> None:
    cli, files, address = shown(cluster.cli), shown(cluster.security), f"{HOST}:{nodes[0].client_port}"
    print(f"""
One healthy cluster, with TLS and logins. What next?
  . {files}/admin.env      # walrus-cli now logs in as admin
  {cli} topic create orders
  {cli} user create alice
  {cli} acl add --user alice --producer --topic orders
  kcat -b {address} -F {files}/kcat.properties -L
  kafka-topics.sh --bootstrap-server {address} --command-config {files}/java.properties --list
  make cluster-down           # the data stay in {cluster.dir}; to return to open mode, also remove {files}
Console: {nodes[0].admin_url}/
  Log in as admin with the password in {files}/admin.password. The browser warns unless it trusts {files}/ca.pem.""")


def print_next_steps(cluster: Cluster, nodes: list[Node]) -> None:
    cli, last = shown(cluster.cli), nodes[-1]
    print(f"""
One healthy cluster. What next?
  {cli} --addr {HOST}:{nodes[0].client_port} register logs
  {cli} --addr {HOST}:{nodes[0].client_port} put logs "hello world"      # any node takes any request
  {cli} --addr {HOST}:{last.client_port} get logs
  make cluster-kill N=1       # then read and write on: --addr {HOST}:{last.client_port}
  make cluster-restart N=1
  make cluster-down           # the data stay in {cluster.dir}
Console: {nodes[0].admin_url}/""")


def restart(cluster: Cluster, number: int) -> None:
    node = cluster.existing(number)
    if node.pid() is not None:
        node.signal(signal.SIGTERM)
    process = cluster.start(node)
    running = [other for other in cluster.nodes() if other == node or other.pid() is not None]
    if 2 * len(running) <= len(cluster.nodes()):
        print(f"node {number} runs; the cluster works again once {len(cluster.nodes()) // 2 + 1} nodes do")
        while node.status() is None:
            check_running(node, process)
            time.sleep(POLL_S)
        return
    deadline = time.monotonic() + START_TIMEOUT_S
    while (status := node.status()) is None or status["not_ready"]:
        check_running(node, process)
        if time.monotonic() > deadline:
            reason = status["not_ready"] if status else "does not answer"
            raise Problem(f"after {START_TIMEOUT_S} s node {number}: {reason}. The end of its log ({node.log}):\n{node.log_tail()}")
        time.sleep(POLL_S)
    show_status(cluster)


def down(cluster: Cluster) -> None:
    running = [(node, pid) for node in cluster.nodes() if (pid := node.pid()) is not None]
    if not running:
        print("no node is running")
    # Signal all nodes at once. Otherwise each would first hand its partitions to nodes that are about to stop.
    for _, pid in running:
        os.kill(pid, signal.SIGTERM)
    for node, _ in running:
        deadline = time.monotonic() + STOP_TIMEOUT_S
        while node.pid() is not None and time.monotonic() < deadline:
            time.sleep(POLL_S)
        if node.pid() is not None:
            print(f"node {node.number} did not exit within {STOP_TIMEOUT_S} s and is killed")
            node.signal(signal.SIGKILL)
        (node.dir / "pid").unlink(missing_ok=True)
        print(f"node {node.number}: stopped")


def show_status(cluster: Cluster) -> None:
    nodes = cluster.nodes()
    if not nodes:
        raise Problem(f"there is no cluster in {cluster.dir}; `make cluster-bootstrap` makes one")
    pids = {node.number: node.pid() for node in nodes}
    statuses = [status for node in nodes if pids[node.number] and (status := node.status())]
    # Prefer the view of a ready node, which is more current.
    status = min(statuses, key=lambda status: status["not_ready"] is not None, default=None)
    rows = [("node", "process", "state", "raft", "lease left", "leads", "segments", "behind", "client", "console")]
    known = {row["node_id"]: row for row in status["nodes"]} if status else {}
    for node in nodes:
        row = known.get(node.number, {})
        if pids[node.number] is None:
            # The node's last reported state predates its exit.
            row = {**row, "reachable": False, "lease_left_ms": None, "applied": None}
        rows.append((str(node.number), str(pids[node.number] or "–"), state_of(pids[node.number], row), raft_of(status, row),
                     milliseconds(row.get("lease_left_ms")), str(row.get("leads", "–")), str(row.get("segments", "–")),
                     behind(status, row), f"{HOST}:{node.client_port}", f"{node.admin_url}/"))
    print_table(rows)
    if status is None:
        print("\nno node answers" + ("; `make cluster-bootstrap` starts them again" if not any(pids.values()) else ""))
        return
    loss = f", {status['possible_losses']} with possible loss" if status["possible_losses"] else ""
    loss += f", {status['under_replicated']} under-replicated" if status["under_replicated"] else ""
    trouble = f"; not ready: {status['not_ready']}" if status["not_ready"] else ""
    print(f"\n{counted(status['topics_total'], 'topic')}, {counted(status['segments_total'], 'segment')}{loss}; as node {status['node_id']} sees it{trouble}")


def counted(count: int, noun: str) -> str:
    return f"{count} {noun}{'' if count == 1 else 's'}"


def state_of(pid: int | None, row: dict) -> str:
    if pid is None:
        return "down"
    if not row.get("reachable"):
        return "no answer"
    if row["ready"] is False:
        return "not ready"
    return "catching up" if row["lagging_partitions"] else "ready"


def raft_of(status: dict | None, row: dict) -> str:
    if status and row and row.get("node_id") == status["raft"]["leader"]:
        return "leader"
    return row.get("raft_role") or "–"


def milliseconds(value: int | None) -> str:
    return "–" if value is None else f"{value} ms"


def behind(status: dict | None, row: dict) -> str:
    """Returns the number of metadata changes that the node has not applied yet."""
    if status is None or row.get("applied") is None or status["raft"]["last_applied"] is None:
        return "–"
    return str(max(0, status["raft"]["last_applied"] - row["applied"]))


def print_table(rows: list[tuple[str, ...]]) -> None:
    widths = [max(map(len, column)) for column in zip(*rows)]
    for row in rows:
        print("  ".join(text.ljust(width) for text, width in zip(row, widths)).rstrip())


def main() -> int:
    root = Path(__file__).resolve().parent.parent
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--dir", type=Path, default=root / ".cluster")
    parser.add_argument("--port-offset", type=int, help="added to every port; stored for later commands (default 0)")
    parser.add_argument("--walrus", type=Path, default=root / "target/release/walrus", help="the server to run")
    commands = parser.add_subparsers(dest="command", required=True)
    start = commands.add_parser("bootstrap")
    start.add_argument("--nodes", type=int, help="default: the current number, or 3")
    start.add_argument("--secure", action="store_true", help="use TLS and logins")
    for name in ("status", "down"):
        commands.add_parser(name)
    for name in ("kill", "stop", "restart"):
        commands.add_parser(name).add_argument("number", type=int, metavar="N", help="a node's number, from 1")
    arguments = parser.parse_args()
    cluster = Cluster(arguments.dir, arguments.port_offset, arguments.walrus.resolve())
    try:
        match arguments.command:
            case "bootstrap" if arguments.nodes is not None and arguments.nodes < 1:
                raise Problem("NODES must be at least 1")
            case "bootstrap":
                bootstrap(cluster, arguments.nodes or len(cluster.nodes()) or 3, arguments.secure)
            case "status":
                show_status(cluster)
            case "kill":
                cluster.existing(arguments.number).signal(signal.SIGKILL)
                print(f"node {arguments.number}: killed; `make cluster-restart N={arguments.number}` starts it again")
            case "stop":
                cluster.existing(arguments.number).signal(signal.SIGTERM)
                print(f"node {arguments.number}: stopped; `make cluster-restart N={arguments.number}` starts it again")
            case "restart":
                restart(cluster, arguments.number)
            case "down":
                down(cluster)
    except Problem as problem:
        print(f"cluster: {problem}", file=sys.stderr)
        running = [str(node.number) for node in cluster.nodes() if node.pid() is not None]
        if arguments.command == "bootstrap" and running:
            print(f"Still running: node {', '.join(running)}; `make cluster-down` stops them.", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
