"""Uses TLC to check that traces of the code are behaviours of the specifications."""

import dataclasses

from . import Problem, steps, topics
from .inputs import Config
from .runner import run_tlc

PLENTY = 1000       # more epochs, crashes and losses than any trace has

CONFIGS = {
    "Replication": """\
CONSTANTS
    Node = {nodes}
    ReplicaSet = {replicas}
    Leader = 1
    W = {write_quorum}
    Synced = {synced}
    MaxRecords = {plenty}
    MaxEpoch = {plenty}
    Reader = {{}}
    Crasher = {nodes}
    MaxCrashes = {plenty}
    MaxLosses = {plenty}
    LateFaults = TRUE
""",
    "SegmentChain": """\
CONSTANTS
    Node <- Nodes
    Succ <- NextNode
    QuorumUp <- QuorumHasAnswered
    MaxSegments = {plenty}
    MaxRecords = {plenty}
    MaxCrashes = {plenty}
    MaxSuspicions = {plenty}
    MaxSeeks = 0
    MaxInFlight = {plenty}
    MoveBound = 0
    Fetching = FALSE
"""}
WHAT = {"Replication": "segments", "SegmentChain": "topics"}
WALK = """\
INIT TraceInit
NEXT TraceNext
INVARIANT PrintProgress
"""


@dataclasses.dataclass
class Case:
    """A sequence of steps for TLC to replay."""
    spec: str               # the specification that must allow it
    name: str
    steps: list
    failover: bool = False
    group: tuple = (0, 0, False)    # of one segment: replicas, write quorum, synced
    broken: str = ""        # how it was corrupted, if TLC must reject it
    reached: int = 0        # number of leading steps that TLC could replay

    @property
    def accepted(self):
        return self.reached == len(self.steps)


def read_cases(paths):
    """Returns one case per segment and one per partition."""
    segments = [Case("Replication", trace.name, steps.shortened(trace), trace.has_failover(), trace.group)
                for path in paths for trace in steps.read_traces(path)]
    return segments + [Case("SegmentChain", topic.name, topics.shortened(topic), topic.has_failover())
                       for path in paths for topic in topics.read_topics(path)]


def walk(cases, options):
    """Replays the cases and sets `reached` in each."""
    for kind in sorted({(case.spec, case.group) for case in cases}):
        some = [case for case in cases if (case.spec, case.group) == kind]
        spec, (replicas, write_quorum, synced) = kind
        text = CONFIGS[spec].format(nodes=members(steps.NODES), replicas=members(replicas), write_quorum=write_quorum,
                                    synced=str(synced).upper(), plenty=PLENTY) + WALK
        traces = ",\n  ".join(steps.tla_trace(case.steps) for case in some)
        modules = {"Traces": f"---- MODULE Traces ----\nTraces == <<\n  {traces}>>\n====\n"}
        outcome = run_tlc(Config("traces", f"Trace{spec}", "small", "", text), options, workers=1, short=True, modules=modules)
        if not outcome.ok:
            raise Problem(f"TLC failed to check the traces:\n{outcome.error or outcome.broken}")
        for number, left in outcome.printed:
            case = some[number - 1]
            case.reached = max(case.reached, len(case.steps) - left)


def members(count):
    return "{" + ", ".join(map(str, range(1, count + 1))) + "}"
