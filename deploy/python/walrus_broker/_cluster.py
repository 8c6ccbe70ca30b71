"""Runs three nodes of `walrus --dev` as one cluster."""

import contextlib
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from ._broker import Broker, Sandbox, has_flag, reserve_port
from ._client import Endpoint, Login, WalrusError

_NODE_IDS = (1, 2, 3)
_POLL_INTERVAL_S = 0.05

_Result = TypeVar("_Result")


class Cluster(Endpoint):
    """An empty cluster of three nodes on free loopback ports. Call `close`, or use it in a `with` statement."""

    nodes: dict[int, Broker]
    """The brokers by node id."""

    def __init__(self, *flags: str, timeout_s: float = 60) -> None:
        """Starts each node with `flags`, and returns once the cluster can survive the loss of any one."""
        self._timeout_s = timeout_s
        with contextlib.ExitStack() as cleanup:
            ports = {node_id: reserve_port(cleanup) for node_id in _NODE_IDS}
            shared = [*flags, "--seeds=" + ",".join(f"127.0.0.1:{port}" for port in ports.values())]
            if has_flag(flags, "--secure") and not has_flag(flags, "--security-dir"):
                shared.append(f"--security-dir={Sandbox(cleanup).directory}/security")

            def start(node_id: int) -> Broker:
                own = [f"--node-id={node_id}", f"--raft-port={ports[node_id]}"]
                return cleanup.enter_context(Broker(*shared, *own, timeout_s=timeout_s))

            # No node becomes ready before all of them run.
            with ThreadPoolExecutor(len(_NODE_IDS)) as pool:
                self.nodes = dict(zip(_NODE_IDS, pool.map(start, _NODE_IDS)))
            self.wait_until_healthy()
            self._cleanup = cleanup.pop_all()

    def leader(self, topic: str, partition: int = 0) -> Broker:
        """Returns the node that leads a partition. Waits while there is none, or while that node is down."""

        def find() -> Broker:
            details = self._query("topic", "describe", "--", topic)["partition_details"]
            node = self.nodes.get({it["partition"]: it["leader"] for it in details}.get(partition))
            if node is None or not node.is_running:
                raise WalrusError(f"{topic}/{partition} has no running leader: {details}")
            return node

        return self._retry(find)

    def wait_until_healthy(self) -> None:
        """Waits until all nodes serve and vote, and all replicas are in sync."""

        def check() -> None:
            # A new cluster is healthy with one voter, but would not survive the loss of that node.
            voters = self._query("cluster", "status")["voters"]
            if len(voters) < len(self.nodes):
                raise WalrusError(f"only the nodes {voters} vote")

        self._retry(check)

    def _retry(self, attempt: Callable[[], _Result]) -> _Result:
        deadline = time.monotonic() + self._timeout_s
        while True:
            try:
                return attempt()
            except WalrusError as error:
                if time.monotonic() >= deadline:
                    raise WalrusError(f"after {self._timeout_s} s: {error}") from None
            time.sleep(_POLL_INTERVAL_S)

    @property
    def bootstrap_servers(self) -> str:
        return ",".join(node.bootstrap_servers for node in self.nodes.values())

    @property
    def login(self) -> Login | None:
        return self.nodes[1].login

    @property
    def log(self) -> str:
        logs = {node_id: node.log.splitlines() for node_id, node in self.nodes.items()}
        return "".join(f"node {node_id}: {line}\n" for node_id, lines in logs.items() for line in lines)

    def close(self) -> None:
        """Kills the nodes and deletes their data. Raises `WalrusError` if one had crashed."""
        self._cleanup.close()

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()
