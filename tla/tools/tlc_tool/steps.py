"""Converts the simulation's step log into one trace per segment, for tla/TraceReplication.tla.

A log has the steps of all nodes and segments in the order they happened (engine/crates/common/src/sim/steps.rs).
"""

import dataclasses
import json

NODES = 4           # of the simulation
LENGTHS = "at", "start", "next"     # the fields of a step that hold a length
LENGTHS_MAX = 8     # distinct lengths kept per segment, besides those that must stay distinct


@dataclasses.dataclass
class Trace:
    """The steps of one segment. Nodes are renumbered: 1 is the leader, followed by the rest of the replica set."""
    name: str
    synced: bool
    write_quorum: int
    replicas: int
    first_epoch: int
    node_of: dict
    steps: list = dataclasses.field(default_factory=list)
    over: bool = False          # later steps are outside the specification
    sealed: bool = False
    leader_lost_power: bool = False     # before the segment opened, which the specification cannot express
    ignored: set = dataclasses.field(default_factory=set)    # nodes whose steps are ignored after the seal

    @property
    def group(self):
        return self.replicas, self.write_quorum, self.synced

    def add(self, do, node=None, **more):
        step = {"do": do, **more}
        if node is not None:
            step["node"] = self.node_of[node]
        self.steps.append(step)

    def has_failover(self):
        done = {step["do"] for step in self.steps}
        return {"begin", "fence", "propose", "sealed"} <= done


class Machines:
    """Tracks the state of every node, which a trace needs when its segment opens."""

    all = range(1, NODES + 1)

    def __init__(self):
        self.down = set(self.all)
        self.disks = {}
        self.lost_power = set()
        self.clean = set()    # (node, topic, segment) of replicas with a clean marker

    def record(self, event):
        node, step = event["node"], event["step"]
        if step == "start":
            self.down.discard(node)
        elif step == "registered":
            self.disks[node] = event["disk"]
        elif step == "crash":
            self.down.add(node)
            if event["loss"] == "power":
                self.lost_power.add(node)
            if event["loss"] == "disk":
                self.clean = {replica for replica in self.clean if replica[0] != node}
                self.lost_power.discard(node)
                self.disks.pop(node, None)


def read_traces(path):
    """Returns the traces of all replicated segments in a file."""
    machines, traces = Machines(), {}
    for line in path.read_text().splitlines():
        event = json.loads(line)
        if event["step"] == "open":
            trace = opened(event, machines, f"{path.stem}: topic {event['topic']}, segment {event['segment']}")
            if trace.replicas > 1:
                traces[event["topic"], event["segment"]] = trace
        elif event["step"] in ("start", "crash", "registered"):
            for segment, trace in traces.items():
                add_node_event(trace, event, machines, (event["node"], *segment) in machines.clean)
            machines.record(event)
        elif event["step"] == "run" or event["node"] in machines.down:
            pass    # steps of a process that is being killed have no visible effect
        elif event["step"] == "noted":
            replica = event["node"], event["topic"], event["segment"]
            (machines.clean.add if event["settled"] else machines.clean.discard)(replica)
        elif (trace := traces.get((event["topic"], event["segment"]))) and not trace.over:
            add_step(trace, event)
    return list(traces.values())


def opened(event, machines, name):
    disks = {replica["node_id"]: replica["disk_id"] for replica in event["replicas"]}
    others = [node for node in range(1, NODES + 1) if node != event["node"]]
    order = [event["node"], *sorted(others, key=lambda node: node not in disks)]
    trace = Trace(name, event["synced"], event["write_quorum"], len(disks), event["epoch"],
                  {node: number for number, node in enumerate(order, 1)})
    trace.leader_lost_power = event["node"] in machines.lost_power and not trace.synced
    # The specification starts with healthy nodes, so replay earlier faults now.
    for node in order:
        if node in disks and disks[node] != machines.disks.get(node):
            trace.add("disk", node)
            trace.add("start", node)
        elif node in machines.lost_power and not trace.synced and node != event["node"]:
            trace.add("power", node)
            trace.add("start", node)
        if node in machines.down:
            trace.add("process", node)
    return trace


def add_node_event(trace, event, machines, clean):
    node, step = event["node"], event["step"]
    # For a replica with a clean marker, a power failure is equivalent to a process crash.
    loss = "process" if event.get("loss") == "power" and clean else event.get("loss")
    if trace.over or step == "registered":
        return
    if trace.sealed:
        trace.ignored.add(node)
    elif step == "start":
        trace.add("start", node)
    elif loss != "process" or node not in machines.down:
        trace.add(loss, node)


def add_step(trace, event):
    step, node = event["step"], event["node"]
    epoch = event.get("epoch", 0) - trace.first_epoch + 1
    if trace.sealed and (node in trace.ignored or step not in ("send", "store", "ack", "end")):
        # The specification omits recoveries and repairs after the seal.
        if step in ("fence", "copied"):
            trace.ignored.add(node)
    elif step == "deferred":
        trace.over = True       # DeferredFsync.tla specifies the rest
    elif step == "failed" or (step == "fence" and event["length"] is None and not is_wiped(trace, node)):
        trace.over = True       # a disk that fails
    elif step == "fence" and not event["exact"] and is_suspect_from_the_start(trace, node):
        trace.over = True
    elif step in ("send", "store"):
        trace.add({"send": "send", "store": "append"}[step], node, start=event["from"], at=event["to"])
    elif step == "ack":
        trace.add("ack", node, at=event["to"])
    elif step == "close":
        trace.add("close", node, at=event["count"])
    elif step == "begin_seal":
        trace.add("begin", epoch=epoch)
    elif step == "fence":
        kind = "Unknown" if event["length"] is None else "Exact" if event["exact"] else "AtLeast"
        trace.add("fence", node, epoch=epoch, kind=kind, at=event["length"] or 0)
    elif step == "copied":
        mark_copied(trace, trace.node_of[node], epoch, event["from"])
        trace.add("has", node, epoch=epoch)
    elif step == "propose":
        holders = {trace.node_of[holder] for holder in event["holders"]}
        proposal = {"do": "propose", "epoch": epoch, "at": event["count"], "loss": event["possible_loss"], "holders": holders,
                    "node": trace.node_of[node]}
        if proposal not in trace.steps:     # a proposal may be repeated
            trace.steps.append(proposal)
    elif step == "sealed":
        trace.add("sealed", epoch=epoch, at=event["count"], loss=event["possible_loss"])
        trace.sealed = True
        trace.ignored = ignored_after_seal(trace)
    elif step == "end":
        trace.add("end", node, at=event["count"])
        trace.ignored.add(node)
    elif step == "found":
        trace.add("found", node, at=event["length"], epoch=max(1, epoch, epoch_of_unknown_answer(trace, node)))
    elif step == "whole":
        trace.add("whole", event["copy"])
    elif step == "cleared":
        trace.add("cleared", node)


def epoch_of_unknown_answer(trace, node):
    """Returns the newest epoch at which this node answered "Unknown".

    The specification raises the fence epoch with that answer. The code does not, because it never counts the
    answer.
    """
    fences = (step for step in trace.steps if step["do"] == "fence" and step["node"] == trace.node_of[node])
    return max((step["epoch"] for step in fences if step["kind"] == "Unknown"), default=0)


def is_suspect_from_the_start(trace, node):
    """Returns True if `node` is the leader, and only a power failure before the trace can have made it suspect."""
    has_fault = any(step["do"] in ("power", "disk") and step["node"] == 1 for step in trace.steps)
    return trace.node_of[node] == 1 and trace.leader_lost_power and not has_fault


def is_wiped(trace, node):
    return any(step["do"] == "disk" and step["node"] == trace.node_of[node] for step in trace.steps)


def ignored_after_seal(trace):
    """Returns the nodes that were down or wiped at the seal. Their later steps belong to repair."""
    down, wiped = set(), set()
    for step in trace.steps:
        if step["do"] in ("process", "power", "disk"):
            down.add(step["node"])
        if step["do"] == "disk":
            wiped.add(step["node"])
        if step["do"] == "start":
            down.discard(step["node"])
    return {node for node, number in trace.node_of.items() if number in down | wiped}


def mark_copied(trace, number, epoch, start):
    """Relabels this node's latest appends as write-backs of a recovery."""
    for step in reversed(trace.steps):
        if (step["do"], step.get("node")) != ("append", number) or step["start"] < start:
            break
        step.update(do="copy", epoch=epoch)


def small_numbers(steps, most):
    """Maps a segment's lengths to small numbers.

    The records between two kept lengths count as one, which exists once the last of them does. Keeps every length
    that the protocol depends on, and up to `most` others.
    """
    lengths = {step["at"] for step in steps if step["do"] in ("close", "fence", "propose", "sealed", "found")}
    lengths |= {step["next"] for step in steps if "next" in step}
    others = sorted({step["at"] for step in steps if "at" in step} - lengths)
    lengths |= set(others[::max(1, -(-len(others) // most))])
    cuts = sorted(lengths - {0})
    return {length: sum(cut <= length for cut in cuts) for step in steps for key in LENGTHS if (length := step.get(key)) is not None}


def shortened(trace):
    """Returns the steps with small lengths, each adding at most one record.

    All records between two lengths count as one, which is stored, sent or acknowledged when its last one is. So the
    shorter trace is possible if the longer one is.
    """
    short = {0: 0} | small_numbers(trace.steps, LENGTHS_MAX)
    steps, acked = [], 0
    for step in trace.steps:
        do, at = step["do"], short[step.get("at", 0)]
        if do not in ("send", "append", "copy", "ack"):
            steps.append({**step, "at": at})
            continue
        start = acked if do == "ack" else short[step["start"]]
        steps += [{key: value for key, value in step.items() if key != "start"} | {"at": one} for one in range(start + 1, at + 1)]
        if do == "ack":
            acked = at
        if do == "append" and trace.synced and at > start:
            steps.append({"do": "flush", "node": step["node"], "at": at})
    return steps


def tla_value(value):
    if isinstance(value, bool):
        return "TRUE" if value else "FALSE"
    if isinstance(value, set):
        return "{" + ", ".join(map(tla_value, sorted(value))) + "}"
    return f'"{value}"' if isinstance(value, str) else str(value)


def tla_trace(steps):
    records = ("[" + ", ".join(f"{key} |-> {tla_value(value)}" for key, value in step.items()) + "]" for step in steps)
    return "<<" + ",\n    ".join(records) + ">>"
