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
import shlex
import signal
import sys
from contextlib import suppress
from pathlib import Path

from local_cluster import (HOST, Cluster, Node, Problem, Timeout, down, start_all, wait_for_node, wait_healthy,
                           wait_ready, wait_until)

STALE_ROWS_S = 5


def shown(path: Path) -> str:
    """Returns a path as the user can type it into a shell."""
    return shlex.quote(str(path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path))


def bootstrap(cluster: Cluster, count: int, secure: bool) -> None:
    known = cluster.nodes()
    if len(known) > count:
        raise Problem(f"the cluster in {cluster.dir} has {len(known)} nodes, so NODES={count} is too few.\n"
                      "If one of them has left for good, stop it and move its directory elsewhere, "
                      f"for instance {known[-1].dir}.\n"
                      f"For a fresh cluster, run `make cluster-down` and move {cluster.dir} aside.")
    wait_healthy(cluster, start_all(cluster, count, secure))
    show_status(cluster)
    (print_secure_steps if cluster.security.is_dir() else print_next_steps)(cluster, cluster.nodes())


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
  make cluster-down           # the data stay in {cluster.dir}; move that directory aside to start again in open mode
Console: {nodes[0].admin_url}/
  Log in as admin with the password in {files}/admin.password. The browser warns unless it trusts {files}/ca.pem.""")


def print_next_steps(cluster: Cluster, nodes: list[Node]) -> None:
    cli = shown(cluster.cli)
    print(f"""
One healthy cluster. What next?
  export WALRUS_ADDR={cluster.addresses()}
  {cli} topic create logs
  echo "hello world" | {cli} produce logs
  make cluster-kill N=1       # with three or more nodes, another one takes over
  {cli} consume logs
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
        wait_for_node(node, "running", lambda: None if node.status() else "does not answer", {node: process})
        return
    wait_ready(node, process)
    # The table's rows come from a cache, which can still hold the state from before the node became ready.
    with suppress(Timeout):
        wait_until("all nodes list it", lambda: all(lists_as_ready(other, node) for other in running), STALE_ROWS_S)
    show_status(cluster)


def lists_as_ready(observer: Node, node: Node) -> bool:
    rows = (observer.status() or {}).get("nodes", [])
    return any(row["node_id"] == node.number and row["reachable"] and row["ready"] is not False for row in rows)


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
            row = {**row, "reachable": False, "lease_remaining_ms": None, "applied": None}
        rows.append((str(node.number), str(pids[node.number] or "–"), state_of(pids[node.number], row),
                     raft_of(status, row), milliseconds(row.get("lease_remaining_ms")), str(row.get("leads", "–")),
                     str(row.get("segments", "–")),
                     behind(status, row), f"{HOST}:{node.client_port}", f"{node.admin_url}/"))
    print_table(rows)
    if status is None:
        print("\nno node answers" + ("; `make cluster-bootstrap` starts them again" if not any(pids.values()) else ""))
        return
    losses = status["data_loss_events"]
    under_replicated = status["under_replicated_segments"]
    loss = f", {losses} with possible loss" if losses else ""
    loss += f", {under_replicated} under-replicated" if under_replicated else ""
    trouble = f"; not ready: {status['not_ready']}" if status["not_ready"] else ""
    print(f"\n{counted(status['topics_total'], 'topic')}, {counted(status['segments_total'], 'segment')}{loss}; "
          f"as node {status['node_id']} sees it{trouble}")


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
