"""Runs one cluster, and cases on it. It must be started with `sandbox.ISOLATED`.

The arguments are the system, its program, a scratch directory and a directory for logs. Each line of input names a
case, and is answered with a line of JSON: a `Result`. The worker exits after a case that has no result.
"""

import json
import os
import sys
import time
import traceback
from dataclasses import asdict
from pathlib import Path

from tests.partial_failures import slow_majority
from tests.partial_failures.blame import wrong_blame
from tests.partial_failures.clients import RACK
from tests.partial_failures.faults import FAULTS, Fault
from tests.partial_failures.load import Load, Pause
from tests.partial_failures.results import PAUSE_LIMIT_S, RACK_LIMIT_S, Result
from tests.partial_failures.roles import make_plan
from tests.partial_failures.sandbox import CannotTell, Sandbox, wait_for
from tests.partial_failures.slow_majority import SLOW_MAJORITY
from tests.partial_failures.systems import SYSTEMS, System, Walrus

OBSERVE_S, OBSERVE_GRADUAL_S = 25, 40
# Kafka looks for lagging followers every 15 s, so it can take 45 s to apply its limit of 30 s. At the narrow link, a
# consumer needs 60 s to fall 45 s behind.
LONGEST_S, LONGEST_GRADUAL_S = 55, 75
# A client that has waited for longer than this has not recovered.
RECOVERED_S = 2


def limit_of(pause: Pause) -> int:
    return RACK_LIMIT_S if pause.client == RACK else PAUSE_LIMIT_S


def observe(system: System, load: Load, fault: Fault, began: float) -> list[Pause]:
    """Returns the pauses, once all clients have recovered or the time is up."""
    time.sleep(OBSERVE_GRADUAL_S if fault.is_gradual else OBSERVE_S)
    deadline = began + (LONGEST_GRADUAL_S if fault.is_gradual else LONGEST_S)
    while max(load.waiting()).seconds > RECOVERED_S and time.monotonic() < deadline:
        if isinstance(system, Walrus) and any(pause.seconds > limit_of(pause) for pause in load.pauses(began)):
            break
        time.sleep(0.5)
    return [pause._replace(is_unfinished=pause.is_unfinished and pause.seconds > RECOVERED_S) for pause in load.pauses(began)]


def run_case(system: System, name: str, prefix: str) -> Result:
    role, fault_name = name.split(": ")
    if role == SLOW_MAJORITY:
        return slow_majority.run_case(system, fault_name, prefix)
    fault = FAULTS[fault_name]
    system.settle()
    plan = make_plan(system, role, prefix)
    with Load(plan, system.logs / "clients.log") as load:
        wait_for("all clients make progress", load.is_steady)
        if wait_for("there is a Raft leader", system.quorum)[0] != plan.raft_leader:
            raise CannotTell("the Raft leader has changed before the fault")
        print(f"{time.time():.3f} {name}: {plan}", file=sys.stderr, flush=True)
        began = time.monotonic()
        with fault.inject(system, plan):
            pauses = observe(system, load, fault, began)
            violations = [f"healthy node {node} has exited" for node in system.exited() if node != plan.faulty]
            if isinstance(system, Walrus):
                violations += wrong_blame(system, plan, fault)
    # A node may have stopped itself because of the fault.
    for node in system.exited():
        system.launch(node)
    violations += load.read_back()
    longest = max(pause for pause in pauses if pause.client != RACK)
    rack = max(pause for pause in pauses if pause.client == RACK)
    return Result(longest, rack, violations)


def main() -> None:
    system_name, program, scratch, logs, slow_fsync = sys.argv[1:]
    system = None
    for number, line in enumerate(sys.stdin):
        try:
            if system is None:
                sandbox = Sandbox(Path(scratch), slow_fsync if line.startswith(SLOW_MAJORITY) else None)
                system = SYSTEMS[system_name](Path(program), sandbox, Path(logs))
                system.start()
            result = run_case(system, line.strip(), f"case{number}")
        except Exception as error:
            traceback.print_exc()
            result = Result(cannot_tell=str(error) or repr(error))
        print(json.dumps(asdict(result)), flush=True)
        if result.cannot_tell:
            break
    # The janitor of the sandbox cleans up. A normal exit could wait for a client that is stuck.
    os._exit(0)


if __name__ == "__main__":
    main()
