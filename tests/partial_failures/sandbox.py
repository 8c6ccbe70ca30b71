"""Gives each node a network namespace and a file system of its own.

The calling process must have private network and mount namespaces; see `ISOLATED`. Its network namespace holds the
bridge and the clients. Nothing has a name outside these namespaces, so the kernel removes the links, the rules and the
loop devices when the last process has exited.
"""

import os
import subprocess
from functools import partial
from pathlib import Path

from scripts.local_cluster import wait_until

NODES = (1, 2, 3, 4)
CLIENT_PORT, ADMIN_PORT = 9092, 8092
# Walrus uses the Raft port for replication too.
RAFT_PORT, REPLICATION_PORT = PEER_PORTS = (9093, 9094)

# Runs a command in private namespaces, and kills it when the thread that started it ends.
ISOLATED = ["setsid", "setpriv", "--pdeathsig", "KILL", "unshare", "--net", "--mount"]
# Waits for the end of its input, which comes when the owner of the sandbox exits for any reason. A process that is
# blocked on a frozen file system cannot die, so killing the owner's process group is not enough.
JANITOR = """cat; kill -KILL -"$0"; sleep 0.5
for disk in "$1"/disk?; do fsfreeze --unfreeze "$disk"; umount --lazy "$disk"; done; rm -rf "$1" """

# A timeout leaves the case without a result, as any other exception in a worker does.
wait_for = partial(wait_until, poll_s=0.3, ignoring=(OSError,))


class CannotTell(Exception):
    """A case could not be set up or observed, so it has no result."""


def run(*command, stdin: str = "") -> str:
    done = subprocess.run([*map(str, command)], input=stdin, text=True, capture_output=True)
    if done.returncode:
        raise CannotTell(f"`{' '.join(map(str, command))}` failed: {done.stderr.strip()}")
    return done.stdout


def host(node: int) -> str:
    return f"10.86.0.{node}"


def inside(node: int) -> list[str]:
    """Returns the prefix that runs a command in the network namespace of `node`."""
    return ["nsenter", f"--net=/run/netns/node{node}"]


def bridge_port(node: int) -> str:
    """Returns the bridge's end of the link to `node`. The node's end is `eth0`."""
    return f"port{node}"


class Sandbox:
    """The network and the disks of one cluster. `root` is deleted when this process exits.

    Fsyncs can be delayed only if `slow_fsync` is given, which is the path of the program `slow-fsync`.
    """

    def __init__(self, root: Path, slow_fsync: str | None):
        assert os.getpgrp() == os.getpid(), "the janitor kills this process group"
        self.root = root
        self._slow_fsync = slow_fsync
        self._janitor = subprocess.Popen(["sh", "-c", JANITOR, str(os.getpid()), root], stdin=subprocess.PIPE,
                                         stdout=subprocess.DEVNULL, start_new_session=True)
        os.makedirs("/run/netns", exist_ok=True)
        run("mount", "-t", "tmpfs", "tmpfs", "/run/netns")
        run("ip", "-batch", "-", stdin="""link set lo up
            link add name bridge0 address 02:00:00:00:86:00 up type bridge
            address add 10.86.0.100/24 dev bridge0\n""")
        for node in NODES:
            self._connect(node)
            self._mount(node)

    def launcher(self, node: int) -> list[str]:
        """Returns the prefix of the command that starts the broker of `node`."""
        return inside(node) + ([self._slow_fsync, str(self.root / f"delay{node}")] if self._slow_fsync else [])

    def delay_fsyncs(self, nodes: list[int], seconds: float) -> None:
        for node in nodes:
            (self.root / f"delay{node}").write_text(str(round(seconds * 1000)))

    def delayed_fsyncs(self, node: int) -> int:
        return (self.root / f"delay{node}.delayed").stat().st_size

    def disk(self, node: int) -> Path:
        return self.root / f"disk{node}"

    def _connect(self, node: int) -> None:
        # With segmentation offload, the firewall and the rate limit would see packets of up to 64 kB.
        run("ip", "-batch", "-", stdin=f"""netns add node{node}
            link add name {bridge_port(node)} type veth peer name eth0 netns node{node}
            link set dev {bridge_port(node)} master bridge0 gso_max_segs 1 up\n""")
        run(*inside(node), "ip", "-batch", "-", stdin=f"""link set lo up
            link set dev eth0 gso_max_segs 1 up
            address add {host(node)}/24 dev eth0\n""")

    def _mount(self, node: int) -> None:
        image = self.root / f"disk{node}.img"
        self.disk(node).mkdir()
        run("mkfs.ext4", "-q", "-E", "lazy_itable_init=1,lazy_journal_init=1,nodiscard", image, "16G")
        run("mount", "-o", "loop,noinit_itable", image, self.disk(node))
