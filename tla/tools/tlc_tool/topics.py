"""Converts the simulation's step log into one trace per partition, for tla/TraceSegmentChain.tla.

Unlike in steps.py, a trace covers all segments, with less detail per replica. The log calls a partition a
"topic".
"""

import collections
import dataclasses
import json

from .steps import LENGTHS, Machines, small_numbers

LENGTHS_MAX = 3     # distinct lengths kept per segment, besides those that must stay distinct


class Incarnations:
    """Numbers the incarnations of each node from 1."""

    def __init__(self):
        self.started = collections.Counter()
        self.number = {}        # incarnation id: its number

    def record(self, event):
        if event["step"] == "start":
            self.started[event["node"]] += 1
        elif event["step"] == "run":
            self.number[event["run"]] = self.started[event["node"]]


@dataclasses.dataclass
class Topic:
    """The steps of one partition. Nodes are renamed so that n1 is the first leader."""
    name: str
    synced: bool
    node_of: dict
    first_run: dict             # per node, the number of the incarnation that is 0 in the trace
    steps: list = dataclasses.field(default_factory=list)
    newest: int = 1
    base: int = 0               # offset of the newest segment's first record
    sealed: dict = None         # a seal whose next segment has not been logged yet
    over: bool = False          # later steps are outside the specification

    def add(self, do, node=None, **more):
        step = {"do": do, **more}
        if node is not None:
            step["node"] = self.node_of[node]
        self.steps.append(step)

    def run(self, event, runs, node):
        return {"who": self.node_of[node], "run": runs.number[event["run"]] - self.first_run[node]}

    def replicas(self, event):
        """Returns the replica set and write quorum of a segment that is opened."""
        return {"set": {self.node_of[replica["node_id"]] for replica in event["replicas"]}, "quorum": event["write_quorum"]}

    def has_failover(self):
        recovered = {step["seg"] for step in self.steps if step["do"] == "propose"}
        return any(step["do"] == "sealed" and step["seg"] in recovered for step in self.steps)


def read_topics(path):
    """Returns the traces of all replicated partitions in a file."""
    machines, runs, topics = Machines(), Incarnations(), {}
    for line in path.read_text().splitlines():
        event = json.loads(line)
        step, node = event["step"], event["node"]
        if step in ("start", "crash", "registered", "run"):
            runs.record(event)
            for topic_id, topic in topics.items():
                add_node_event(topic, event, machines, (node, topic_id, topic.newest) in machines.clean)
            if step != "run":
                machines.record(event)
        elif step == "open" and event["segment"] == 1:
            if len(event["replicas"]) > 1:
                topics[event["topic"]] = created(event, machines, runs, f"{path.stem}: topic {event['topic']}")
        elif node in machines.down and step != "open":
            pass    # steps of a process that is being killed have no visible effect
        elif step == "noted":
            replica = node, event["topic"], event["segment"]
            (machines.clean.add if event["settled"] else machines.clean.discard)(replica)
        elif (topic := topics.get(event["topic"])) and not topic.over:
            add_step(topic, event, runs)
    return list(topics.values())


def created(event, machines, runs, name):
    leader = event["node"]
    order = [leader, *(node for node in machines.all if node != leader)]
    first_run = {node: runs.started[node] for node in order} | {leader: runs.number[event["run"]]}
    topic = Topic(name, event["synced"], {node: f"n{number}" for number, node in enumerate(order, 1)}, first_run)
    topic.add("create", **topic.replicas(event))
    # The specification starts with all nodes up and the leader in the leading incarnation, so replay later crashes.
    for _ in range(first_run[leader], runs.started[leader]):
        topic.add("crash", leader)
        topic.add("start", leader)
    for node in order:
        if node in machines.down:
            topic.add("crash", node)
    return topic


def add_node_event(topic, event, machines, clean):
    """Adds a crash or a start. `clean` means that the replica of the newest segment has a clean marker."""
    node, step = event["node"], event["step"]
    if topic.over or step not in ("start", "crash"):
        return
    if step == "start":
        topic.add("start", node)
        return
    if node not in machines.down:
        topic.add("crash", node)
    if event["loss"] == "disk" or (event["loss"] == "power" and not topic.synced and not clean):
        topic.add("lose", node)


def add_step(topic, event, runs):
    step, node, seg = event["step"], event["node"], event["segment"]
    if step in ("lost", "deferred"):
        topic.over = True
    elif step == "open":
        topic.newest = seg
        topic.steps.append({**topic.sealed, "next": event["base"] - topic.base, **topic.run(event, runs, node), **topic.replicas(event)})
        topic.base = event["base"]
    elif step == "sealed":
        topic.sealed = {"do": "sealed", "seg": seg, "epoch": event["epoch"], "at": event["count"], "loss": event["possible_loss"]}
    elif step == "begin_seal":
        topic.steps.append({"do": "begin", "seg": seg, "epoch": event["epoch"], **topic.run(event, runs, event["recoverer"])})
    elif step in ("send", "ack"):
        topic.add(step, node, seg=seg, at=event["to"])
    elif step in ("close", "end"):
        topic.add(step, node, seg=seg, at=event["count"])
    elif seg != topic.newest:
        pass        # repairs, and recoverers that come too late
    elif step == "store":
        topic.add("store", node, seg=seg, start=event["from"], at=event["to"])
    elif step == "found":
        topic.add("found", node, seg=seg, at=event["length"])
    elif step == "fence" and event["exact"] and event["length"] is not None:
        topic.add("fence", node, seg=seg, epoch=event["epoch"], at=event["length"])
    elif step == "propose":
        proposal = {"do": "propose", "seg": seg, "epoch": event["epoch"], "at": event["count"], "loss": event["possible_loss"],
                    "node": topic.node_of[node]}
        if proposal not in topic.steps:     # a proposal may be repeated
            topic.steps.append(proposal)


def shortened(topic):
    """Returns the steps with small lengths. A send or an acknowledgement adds at most one record."""
    short = {seg: small_numbers([step for step in topic.steps if step.get("seg") == seg], LENGTHS_MAX)
             for seg in range(1, topic.newest + 1)}
    steps, done = [], collections.Counter()
    for step in topic.steps:
        do, seg = step["do"], step.get("seg")
        step = step | {key: short[seg][step[key]] for key in LENGTHS if key in step}
        if do in ("send", "ack"):
            steps += [step | {"at": at} for at in range(done[do, seg] + 1, step["at"] + 1)]
            done[do, seg] = max(step["at"], done[do, seg])
        else:
            steps.append(step)
    return steps
