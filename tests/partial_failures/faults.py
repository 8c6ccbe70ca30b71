"""The faults. Each is a context manager that breaks the plan's faulty node, and repairs it on exit.

A network fault raises `CannotTell` on exit if it has affected no packet, because the case would then pass trivially.
"""

import re
import signal
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial

from scripts.local_cluster import Timeout, wait_until
from tests.partial_failures.roles import Plan
from tests.partial_failures.sandbox import PEER_PORTS, CannotTell, bridge_port, host, inside, run
from tests.partial_failures.systems import System

PORTS = "{ %d, %d }" % PEER_PORTS
REFUSE, DROP = "reject with tcp reset", "drop"
LARGEST_PACKET_BYTES = 1000
# A quarter of what the faulty node has to replicate.
NARROW_LINK = "rate 160kbit burst 4kb latency 200ms"


@contextmanager
def repeating(step: Callable[[threading.Event], None]):
    """Calls `step` again and again in the background. Its argument is set when the fault ends."""
    ended = threading.Event()

    def loop() -> None:
        while not ended.is_set():
            step(ended)

    with ThreadPoolExecutor(1) as pool:
        looping = pool.submit(loop)
        try:
            yield
        finally:
            ended.set()
        looping.result()


@contextmanager
def dead(system: System, plan: Plan):
    system.kill(plan.faulty)
    yield
    system.launch(plan.faulty)


@contextmanager
def paused(system: System, plan: Plan):
    system.processes[plan.faulty].send_signal(signal.SIGSTOP)
    yield
    system.processes[plan.faulty].send_signal(signal.SIGCONT)


def restart_loop(system: System, plan: Plan):
    def restart(ended: threading.Event) -> None:
        system.kill(plan.faulty)
        ended.wait(1)
        system.launch(plan.faulty)
        with suppress(Timeout):
            wait_until("the node is ready", lambda: ended.is_set() or system.is_ready(plan.faulty), 20, poll_s=0.2)
        ended.wait(2)

    return repeating(restart)


@contextmanager
def hanging_disk(system: System, plan: Plan):
    run("fsfreeze", "--freeze", system.sandbox.disk(plan.faulty))
    yield
    run("fsfreeze", "--unfreeze", system.sandbox.disk(plan.faulty))


def slow_disk(system: System, plan: Plan):
    # A limit on the device would hardly be noticed, because both systems acknowledge writes from the page cache.
    def stall(ended: threading.Event) -> None:
        with hanging_disk(system, plan):
            ended.wait(0.5)
        ended.wait(0.02)

    return repeating(stall)


@contextmanager
def firewall(node: int, rules: dict[str, list[str]]):
    """Installs rules, given by hook. They do not apply to the node's connections to itself."""
    chains = "".join(f"chain {hook} {{ type filter hook {hook} priority 0; ip saddr {host(node)} ip daddr {host(node)} accept;"
                     f" {'; '.join(lines)}; }}\n" for hook, lines in rules.items())
    run(*inside(node), "nft", "-f", "-", stdin=f"table ip fault {{\n{chains}}}\n")
    yield
    counters = run(*inside(node), "nft", "list", "ruleset")
    run(*inside(node), "nft", "flush", "ruleset")
    if not re.search(r"counter packets [1-9]", counters):
        raise CannotTell("the firewall has matched no packet")


@contextmanager
def no_new_connections(hook: str, verdict: str, _: System, plan: Plan):
    with firewall(plan.faulty, {hook: [f"tcp dport {PORTS} tcp flags & (syn | ack) == syn counter {verdict}"]}):
        # Both systems keep their connections, so the rule alone would have no effect until one of them breaks.
        side = "sport" if hook == "input" else "dport"
        ports = " or ".join(f"{side} = :{port}" for port in PEER_PORTS)
        run(*inside(plan.faulty), "ss", "--kill", "--tcp", "state", "established", f"( {ports} ) and not dst {host(plan.faulty)}")
        yield


def dropping(match: str) -> list[str]:
    """Returns the rules that drop those packets of peer connections that `match` selects."""
    return [f"{match} tcp {side} {PORTS} counter drop" for side in ("sport", "dport")]


def one_peer(_: System, plan: Plan):
    others = ", ".join(host(node) for node in plan.healthy if node != plan.bystander)
    return firewall(plan.faulty, {"input": dropping(f"ip saddr {{ {others} }}"), "output": dropping(f"ip daddr {{ {others} }}")})


def small_packets(_: System, plan: Plan):
    # A drop in the output hook is reported to the sender's TCP, which a black hole in the network would not do. The
    # effect is the same: the segment never arrives, and neither does anything behind it.
    rules = dropping(f"meta length > {LARGEST_PACKET_BYTES}")
    return firewall(plan.faulty, {"input": rules, "output": rules})


@contextmanager
def narrow_link(_: System, plan: Plan):
    # A queue limits only what a device sends, so each end of the link needs one. HTB only separates the peer traffic.
    ends = {"eth0": inside(plan.faulty), bridge_port(plan.faulty): []}
    for device, namespace in ends.items():
        commands = [f"qdisc add dev {device} root handle 1: htb",
                    f"class add dev {device} parent 1: classid 1:1 htb rate 1gbit quantum 1514",
                    f"qdisc add dev {device} parent 1:1 tbf {NARROW_LINK}"]
        commands += [f"filter add dev {device} parent 1: protocol ip u32 match ip {side} {port} 0xffff flowid 1:1"
                     for side in ("sport", "dport") for port in PEER_PORTS]
        run(*namespace, "tc", "-batch", "-", stdin="\n".join(commands) + "\n")
    yield
    statistics = ""
    for device, namespace in ends.items():
        statistics += run(*namespace, "tc", "-statistics", "qdisc", "show", "dev", device)
        run(*namespace, "tc", "qdisc", "del", "dev", device, "root")
    if not re.search(r"qdisc tbf.*\n.*overlimits [1-9]", statistics):
        raise CannotTell("the narrow link has delayed no packet")


# The problems of `cluster status` that name each cause.
PROCESS = frozenset({"node_down"})
DISK = frozenset({"disk_slow"})
LINK = frozenset({"node_excluded"})


@dataclass(frozen=True)
class Fault:
    inject: Callable
    # The status must name one of these causes, and no other. A node that cannot call the Raft leader looks dead.
    causes: frozenset[str]
    # If false, the node may go on serving, so `cluster status` need not name it.
    stops_node: bool = True
    # If true, clients fall behind gradually, so it takes longer to see how far.
    is_gradual: bool = False


FAULTS = {
    "dead": Fault(dead, PROCESS),
    "paused": Fault(paused, PROCESS),
    "restart loop": Fault(restart_loop, PROCESS, stops_node=False),
    "slow disk": Fault(slow_disk, DISK, stops_node=False),
    "hanging disk": Fault(hanging_disk, DISK),
    "refusing inbound": Fault(partial(no_new_connections, "input", REFUSE), LINK),
    "dropping inbound": Fault(partial(no_new_connections, "input", DROP), LINK),
    "refusing outbound": Fault(partial(no_new_connections, "output", REFUSE), LINK | PROCESS),
    "dropping outbound": Fault(partial(no_new_connections, "output", DROP), LINK | PROCESS),
    "only one peer": Fault(one_peer, LINK | PROCESS),
    "only small packets": Fault(small_packets, LINK | PROCESS),
    "narrow link": Fault(narrow_link, LINK | PROCESS, stops_node=False, is_gradual=True),
}
