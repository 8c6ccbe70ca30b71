"""Chooses the faulty node, and a load for which that node has the case's role and as few others as possible."""

from dataclasses import dataclass

from tests.partial_failures.sandbox import NODES, CannotTell, wait_for
from tests.partial_failures.systems import GROUP, TRANSACTION, System

ROLES = RAFT_LEADER, VOTER, LEARNER, PARTITION_LEADER, COORDINATOR = (
    "Raft leader", "another voter", "learner", "partition's leader", "coordinator")


@dataclass(frozen=True)
class Plan:
    faulty: int
    healthy: list[int]
    raft_leader: int
    # A healthy voter that is not the Raft leader.
    bystander: int
    topic: str
    partitions: list[int]
    # Those of `partitions` that the faulty node follows.
    followed: list[int]
    transaction_topic: str
    transaction_partitions: list[int]
    group: str
    transactional_id: str
    # With the default, a client would wait a minute for a silent broker, and the table would measure that.
    request_timeout_ms: int = 3000


def make_plan(system: System, role: str, prefix: str) -> Plan:
    """Creates the topics of one case. All names start with `prefix`."""
    topic = f"{prefix}-records"
    transaction_topic = f"{prefix}-transactions"
    system.create([topic, transaction_topic])
    # The first lookup creates the internal topic.
    for key_type in GROUP, TRANSACTION:
        wait_for("there is a coordinator", lambda: system.coordinator(key_type, prefix))
    layout = wait_for("the replicas are in sync", system.in_sync)
    leader, voters = wait_for("there are three voters and a leader", system.quorum)
    bystander, voter = sorted(set(voters) - {leader})
    [learner] = set(NODES) - set(voters)
    faulty = {RAFT_LEADER: leader, VOTER: voter}.get(role, learner)

    def partitions_of(name: str, with_led: bool) -> list[int]:
        held = [it for it in layout[name] if faulty in it.replicas]
        if {it.leader == faulty for it in held} != {True, False}:
            raise CannotTell(f"node {faulty} does not both lead and follow partitions of {name}")
        return sorted(it.id for it in held if with_led or it.leader != faulty)

    def key_for(key_type: int) -> str:
        for key in (f"{prefix}-{number}" for number in range(200)):
            coordinator = system.coordinator(key_type, key)
            if coordinator and (coordinator == faulty) == (role == COORDINATOR):
                return key
        raise CannotTell(f"no key has a suitable coordinator for node {faulty}")

    leads = role == PARTITION_LEADER
    return Plan(faulty=faulty, healthy=[node for node in NODES if node != faulty], raft_leader=leader, bystander=bystander,
                topic=topic, partitions=partitions_of(topic, leads), followed=partitions_of(topic, False),
                transaction_topic=transaction_topic, transaction_partitions=partitions_of(transaction_topic, leads),
                group=key_for(GROUP), transactional_id=key_for(TRANSACTION))
