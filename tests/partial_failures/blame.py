"""Checks that `cluster status` and `/readyz` of Walrus blame the faulty node for the right cause, and no other node."""

import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from scripts.local_cluster import Timeout, wait_until
from tests.partial_failures.faults import DISK, LINK, PROCESS, Fault
from tests.partial_failures.roles import Plan
from tests.partial_failures.sandbox import NODES
from tests.partial_failures.systems import Walrus

# On a busy machine a healthy node's report can be late once. Blame is wrong only if it lasts this long.
SETTLE_S = 6
CAUSES = PROCESS | DISK | LINK | {"threads_stuck"}


def wrong_blame(walrus: Walrus, plan: Plan, fault: Fault) -> list[str]:
    """Returns what is wrong with the nodes' reports."""
    wrong = []

    def is_right() -> bool:
        with ThreadPoolExecutor(2 * len(NODES)) as pool:
            checks = [pool.submit(check_status, walrus, plan, node, fault) for node in plan.healthy]
            checks += [pool.submit(check_readiness, walrus, plan, node) for node in NODES]
        wrong[:] = dict.fromkeys(filter(None, (check.result() for check in checks)))
        return not wrong

    with suppress(Timeout):
        wait_until("the reports are right", is_right, SETTLE_S, poll_s=1)
    return wrong


def check_status(walrus: Walrus, plan: Plan, asked: int, fault: Fault) -> str | None:
    status = walrus.status(asked)
    if not status or "details" not in status:
        return f"`cluster status` fails through healthy node {asked}"
    problems = [it for it in status["details"] if it["severity"] != "note"]
    if healthy := [f"{it['node_id']} ({it['kind']})" for it in problems if it["node_id"] in plan.healthy]:
        return f"`cluster status` blames healthy node {', '.join(healthy)}"
    named = {it["kind"] for it in problems if it["node_id"] == plan.faulty} & CAUSES
    # Request threads that write to the page cache get stuck on a frozen file system.
    allowed = fault.causes | ({"threads_stuck"} if fault.causes == DISK else set())
    if named - allowed or fault.stops_node and not named & fault.causes:
        kinds = ", ".join(it["kind"] for it in problems) or "no problem"
        return f"`cluster status` does not name the cause at faulty node {plan.faulty}, and reports {kinds}"
    if any(it["kind"] in LINK and not re.search(r"to nodes? \d", it["text"]) for it in problems):
        return "`cluster status` names only one end of a failed link"
    return None


def wrong_blame_of_disks(walrus: Walrus, slow: list[int]) -> list[str]:
    """Returns a violation unless the status names the disks of exactly the `slow` nodes, and no other cause."""
    named = set()

    def is_right() -> bool:
        nonlocal named
        problems = (walrus.status(slow[0]) or {}).get("details", [])
        named = {(it["kind"], it["node_id"]) for it in problems if it["kind"] in CAUSES | {"no_majority"}}
        return named == {("disk_slow", node) for node in slow}

    with suppress(Timeout):
        wait_until("the status is right", is_right, SETTLE_S, poll_s=1)
        return []
    return [f"`cluster status` names {sorted(named)} instead of the slow disks"]


def check_readiness(walrus: Walrus, plan: Plan, node: int) -> str | None:
    def lacks_lease() -> bool:
        remaining = re.search(r"^walrus_lease_remaining_seconds (\S+)", walrus.get(node, "/metrics")[1], re.MULTILINE)
        return bool(remaining) and float(remaining[1]) == 0

    # The lease is read before and after, because it may expire or be renewed between two requests.
    lacked_lease = lacks_lease()
    code, body = walrus.get(node, "/readyz")
    if code == 200 and lacked_lease and lacks_lease():
        return f"node {node} is ready without a lease"
    if node in plan.healthy and code != 200 and (code is None or re.search(r"\blease\b|Raft leader", body)):
        return f"`/readyz` of healthy node {node}: {body.strip() or 'no answer'}"
    return None
