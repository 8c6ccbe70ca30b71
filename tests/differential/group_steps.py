"""The steps on the history's one group, which can be of any kind, and on its offsets. See `log_steps`.

Brokers may choose leaders and assignments freely, so a step follows a rebalance to its end and returns the totals.
"""

import base64
import itertools
import struct
import time
import uuid
from dataclasses import dataclass, field

from tests.differential.log_steps import RETRIABLE, LogSteps, answer, batches_of, flatten, wait

ACKNOWLEDGEMENTS = ["gap", "accept", "release", "reject", "renew"]
LONG_MS = 300_000
SHARE_WAIT_MS = 100


def new_id() -> str:
    return base64.urlsafe_b64encode(uuid.uuid4().bytes).decode().rstrip("=")


@dataclass
class Member:
    """`m` and `n` are dynamic members. `s1` and `s2` are two processes with the instance id `s`."""

    id: str = ""
    instance: str | None = None
    epoch: int = 0
    old_epoch: int = 0
    # A classic member's JoinGroup, and the response to it until the member has synced.
    join: dict | None = None
    joined: dict | None = None
    # The assignor that the last response named, and the member's others, which a restart has dropped since.
    assignor: str | None = None
    forgotten: frozenset = frozenset()
    # The subscription and assignment in the other protocols.
    topics: str = ""
    owned: list = field(default_factory=list)
    # A share session, and the offsets that it holds.
    session_epoch: int = 0
    held: list = field(default_factory=list)

    def identity(self) -> dict:
        return dict(member_id=self.id, group_instance_id=self.instance, instance_id=self.instance,
                    generation_id=self.epoch, member_epoch=self.epoch, generation_id_or_member_epoch=self.epoch)


class Steps(LogSteps):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.classic, self.consumers, self.workers = {}, {}, {}
        self.serial = itertools.count()
        # The producer in whose transaction each partition's latest offset was committed, if any.
        self.committers = {}
        self.has_settings = False
        self.has_fetched = False

    def ask(self, api: str, version: int, member: Member, **values) -> dict:
        self.note("has settings", self.has_settings)
        return self.call(api, version, **{"group_id": self.group} | member.identity() | values)

    def restart(self, kill: bool) -> dict:
        """First ends what no broker would remember: a rebalance and the share sessions."""
        self.sync()
        for who in self.workers:
            self.hang_up(who)
        for member in self.classic.values():
            if member.join:
                member.forgotten = frozenset(one["name"] for one in member.join["protocols"]) - {member.assignor}
        return super().restart(kill)

    # Groups of any kind, and offsets

    def describe(self) -> dict:
        response = self.call("DescribeGroups", 6, groups=[self.group])
        response["members"] = len(response["members"])
        return answer(response, "group_state", "protocol_type", "members")

    def listed(self) -> dict:
        group = next((one for one in self.call("ListGroups", 5)["groups"] if one["group_id"] == self.group), {})
        return {"type": group.get("group_type"), "state": group.get("group_state")}

    def request_change(self, name: str, *change, **options) -> dict:
        self.note("no share group", name == "g" and self.listed()["type"] in ("classic", "consumer"))
        self.has_settings |= name == "g" and not options
        return super().request_change(name, *change, **options)

    def delete_group(self) -> dict:
        return self.changed(self.call("DeleteGroups", 2, groups_names=[self.group]))

    def commit(self, who: str, writer: str | None, topic: str, partition: int, offset: int, size: int) -> dict | None:
        """Commits in the transaction of `writer`, if there is one. `old` is a classic member's earlier generation."""
        member = Member(epoch=-1) if who == "admin" else self.classic.get(who) or self.consumers.get(who)
        if who == "old" and (current := self.classic.get("m")) and current.old_epoch:
            member = Member(current.id, epoch=current.old_epoch)
        producer = self.producers.get(writer)
        if not member or writer and not producer:
            return None

        topics = self.part(topic, partition, committed_offset=offset, committed_metadata="m" * size)
        if producer and producer.transaction_version == 1:
            if (error := self.ask("AddOffsetsToTxn", 3, member, **producer.identity())["error"]) != "NONE":
                return {"add": error}
        if producer:
            producer.added.add("g")
            response = self.ask("TxnOffsetCommit", 1 + 2 * producer.transaction_version, member, topics=topics,
                                **producer.identity())
            producer.must_abort |= response["error"] != "NONE"
        else:
            response = self.ask("OffsetCommit", 9 if self.consumers else 8, member, topics=topics)
        if response["error"] == "NONE":
            self.committers[topic, partition] = producer
        return answer(response)

    def committed(self, topic: str, partition: int, version: int, is_stable: bool) -> dict:
        committer = self.committers.get((topic, partition))
        self.note("latest is pending", committer and "g" in committer.added)
        request = dict(group_id=self.group, topics=[dict(name=self.prefix + topic, partition_indexes=[partition])])
        response = self.call("OffsetFetch", version, require_stable=is_stable, groups=[request], **request)
        response["offset"] = response.get("committed_offset"), len(response.get("metadata") or "")
        return answer(response, "offset")

    def uncommit(self, topic: str, partition: int) -> dict:
        return answer(self.call("OffsetDelete", 0, group_id=self.group, topics=self.part(topic, partition)))

    # Classic groups. `join` and `leave` stop before SyncGroup, so that other steps can come in between.

    def join(self, who: str, version: int, assignors: list[str], session_ms: int) -> dict | None:
        if self.consumers:
            return None
        member = self.classic.get(who) or Member(instance=who[0] if who[1:] else None)
        # With new user data, a join starts a rebalance whether or not the member is the leader.
        topic = (self.prefix + "a").encode()
        metadata = struct.pack(f">hih{len(topic)}sii", 0, 1, len(topic), topic, 4, next(self.serial))
        join = dict(version=version, group_id=self.group, session_timeout_ms=session_ms, rebalance_timeout_ms=LONG_MS,
                    protocol_type="consumer", protocols=[dict(name=name, metadata=metadata) for name in assignors])
        self.note("has settings", self.has_settings)
        self.note("forgotten", any(other.forgotten.intersection(assignors) for other in self.classic.values()))
        self.describe()  # This waits until the coordinator has loaded.
        connection = self.send(who, "JoinGroup", version, join | member.identity())
        wait("the join is answered or has started a rebalance",
             lambda: connection.has_response() or self.describe().get("group_state") == "PreparingRebalance")
        others = self.rejoin([other for other in self.classic if other != who])

        response = connection.receive()
        if response["error"] == "MEMBER_ID_REQUIRED":
            self.classic[who] = Member(response["member_id"])
            return self.join(who, version, assignors, session_ms)
        if response["error"] == "NONE":
            member.join = join
            self.classic[who] = member
        elif not member.join:
            self.classic.pop(who, None)
        return self.joined(member, response) | {"others": others}

    def joined(self, member: Member, response: dict) -> dict:
        if response["error"] == "NONE":
            member.old_epoch = member.epoch
            member.id, member.epoch, member.joined = response["member_id"], response["generation_id"], response
            member.assignor, member.forgotten = response["protocol_name"], frozenset()
        return answer(response, "protocol_name")

    def rejoin(self, names: list[str]) -> dict:
        """Sends each member's heartbeat, and joins again where that reports a rebalance."""
        errors = {who: self.ask("Heartbeat", 4, self.classic[who])["error"] for who in names}
        rejoining = {who: self.classic[who] for who in names if errors[who] == "REBALANCE_IN_PROGRESS"}
        for who, member in rejoining.items():
            self.send(who, "JoinGroup", member.join["version"], member.join | member.identity())
        for who in names:
            if errors[who] in ("UNKNOWN_MEMBER_ID", "FENCED_INSTANCE_ID"):
                del self.classic[who]
        return errors | {who: self.joined(member, self.connections[who].receive()) for who, member in rejoining.items()}

    def sync(self) -> dict | None:
        names = {member.id: who for who, member in self.classic.items()}
        answers = {}
        # The leader goes first, because the others would wait for it.
        waiting = [member for member in self.classic.values() if member.joined]
        for member in sorted(waiting, key=lambda member: member.joined["leader"] != member.id):
            assignments = [dict(member_id=one["member_id"], assignment=names.get(one["member_id"], "?"))
                           for one in member.joined["members"]]
            answers[names[member.id]] = answer(self.ask("SyncGroup", 3, member, assignments=assignments), "assignment")
            member.joined = None
        return answers or None

    def leave(self, who: str) -> dict | None:
        """The last member syncs first, because a restart removes an empty group that has never had an assignment."""
        if list(self.classic) == [who]:
            self.sync()
        if not (member := self.classic.pop(who, None)):
            return None
        response = self.call("LeaveGroup", 5, group_id=self.group, members=[member.identity()])
        return answer((response["members"] or [response])[0]) | {"others": self.rejoin(list(self.classic))}

    # KIP-848 groups

    def beat(self, api: str, member: Member, **values) -> str:
        response = self.ask(api, 1, member, **{"topic_partitions": member.owned} | values)
        if response["error"] == "NONE":
            member.epoch = response["member_epoch"]
            member.owned = (response["assignment"] or {"topic_partitions": member.owned})["topic_partitions"]
        return response["error"]

    def owned(self, *members: Member) -> list[tuple[str, int]]:
        names = {topic["topic_id"]: name for name, topic in self.topics.items()}
        return sorted((names.get(topic["topic_id"], "?"), partition)
                      for member in members for topic in member.owned for partition in topic["partitions"])

    def subscribe(self, who: str, topics: str, assignor: str | None) -> dict | None:
        if self.classic:
            return None
        member = self.consumers.get(who) or Member(new_id(), who[0] if who[1:] else None)
        error = self.beat("ConsumerGroupHeartbeat", member, rebalance_timeout_ms=LONG_MS, server_assignor=assignor,
                          subscribed_topic_names=[self.prefix + topic for topic in topics])
        if error == "NONE":
            member.topics = topics
            self.consumers[who] = member
        return {"error": error} | (self.settle() or {})

    def unsubscribe(self, who: str) -> dict | None:
        if member := self.consumers.pop(who, None):
            return {"error": self.beat("ConsumerGroupHeartbeat", member, member_epoch=-1)} | (self.settle() or {})

    def settle(self) -> dict | None:
        """Sends heartbeats until the group is stable, and each subscribed partition has exactly one owner."""
        members = list(self.consumers.values())
        subscribed = {topic for member in members for topic in member.topics} & self.topics.keys()
        wanted = sorted((topic, index) for topic in subscribed for index in range(self.topics[topic]["num_partitions"]))

        def outcome() -> dict | None:
            errors = [self.beat("ConsumerGroupHeartbeat", member) for member in members]
            group = self.call("ConsumerGroupDescribe", 1, group_ids=[self.group])
            if set(errors) != {"NONE"} or group["group_state"] == "Stable" and self.owned(*members) == wanted:
                return {"heartbeats": errors, "members": len(group["members"])}

        return wait(f"the members own {wanted}", outcome) if members else None

    def try_pattern(self, pattern: str) -> dict:
        """Uses a new group, since Kafka matches a group's patterns only every 10 s. The topic `-` always matches."""
        member = Member(new_id())
        request = dict(group_id=self.prefix + member.id, subscribed_topic_names=[], rebalance_timeout_ms=LONG_MS,
                       subscribed_topic_regex=f"{self.prefix}-|{self.prefix}{pattern}")
        if (error := self.beat("ConsumerGroupHeartbeat", member, **request)) == "NONE":
            wait("a topic matches", lambda: self.beat("ConsumerGroupHeartbeat", member, **request) and member.owned)
            self.ask("ConsumerGroupHeartbeat", 1, member, group_id=request["group_id"], member_epoch=-1)
        return {"error": error, "topics": "".join(sorted({topic for topic, _ in self.owned(member)} - {"?"}))}

    # Share groups. The workers read partition 0 of `a`, and subscribe to `b` too.

    def enlist(self, who: str) -> dict:
        worker = self.workers.get(who) or Member(new_id())
        topics = [self.prefix + topic for topic in "ab"]
        if (error := self.beat("ShareGroupHeartbeat", worker, subscribed_topic_names=topics)) == "NONE":
            self.workers[who] = worker
        return {"error": error}

    def share_call(self, api: str, who: str, offsets: list[int] = (), how: str = "gap", count: int = 0) -> dict:
        worker = self.workers[who]
        batches = [dict(first_offset=offset, last_offset=offset, acknowledge_types=[ACKNOWLEDGEMENTS.index(how)])
                   for offset in offsets]
        request = dict(group_id=self.group, member_id=worker.id, share_session_epoch=worker.session_epoch,
                       max_wait_ms=SHARE_WAIT_MS, min_bytes=1, max_records=count, batch_size=count,
                       share_acquire_mode=1, is_renew_ack=how == "renew",
                       topics=self.part("a", 0, acknowledgement_batches=batches))
        worker.session_epoch += 1
        # `call` would retry with an epoch that is used up.
        return flatten(self.send(who, api, 2, request).receive())

    def acquire(self, who: str, count: int) -> dict | None:
        """Fetches until the worker has `count` more records, or three fetches in a row have waited and got none."""
        if "a" not in self.topics:
            return None
        if (enlisted := self.enlist(who))["error"] != "NONE":
            return enlisted
        wait("a worker is assigned the partition", lambda: [self.enlist(other) for other in list(self.workers)]
             and ("a", 0) in self.owned(*self.workers.values()))

        deliveries = {}
        idle_fetches = 0

        def fetch() -> dict | None:
            nonlocal idle_fetches
            started = time.monotonic()
            response = self.share_call("ShareFetch", who, count=count - len(deliveries))
            records = {one.offset for batch in batches_of(response) if not batch.is_control_batch for one in batch}
            acquired = {offset: span["delivery_count"] for span in response.get("acquired_records", ())
                        for offset in range(span["first_offset"], span["last_offset"] + 1)}
            if gaps := sorted(acquired.keys() - records):
                self.share_call("ShareAcknowledge", who, gaps)
            deliveries.update({offset: acquired[offset] for offset in acquired.keys() & records})

            # Kafka passes over aborted records with empty responses that do not wait, so those count for less.
            has_waited = time.monotonic() - started > SHARE_WAIT_MS / 1000
            idle_fetches = 0 if acquired else idle_fetches + (1 if has_waited else 0.1)
            is_done = len(deliveries) >= count or idle_fetches >= 3 or response["error"] not in {"NONE", *RETRIABLE}
            return answer(response) if is_done else None

        result = wait("the worker has its records, or none are left", fetch)
        self.has_fetched = True
        self.workers[who].held += deliveries
        return result | {"deliveries": sorted(deliveries.items())}

    def acknowledge(self, who: str, how: str, stride: int) -> dict | None:
        if not (worker := self.workers.get(who)) or not worker.held:
            return None
        offsets = sorted(worker.held)[::stride]
        worker.held = [offset for offset in worker.held if how == "renew" or offset not in offsets]
        return answer(self.share_call("ShareAcknowledge", who, offsets, how))

    def hang_up(self, who: str) -> None:
        """Closes the session, which releases its records."""
        if (worker := self.workers.get(who)) and worker.session_epoch:
            self.ask("ShareAcknowledge", 2, worker, via=who, share_session_epoch=-1)
            self.disconnect(who)
            worker.session_epoch, worker.held = 0, []

    def dismiss(self) -> None:
        for who in list(self.workers):
            self.hang_up(who)
            self.ask("ShareGroupHeartbeat", 1, self.workers.pop(who), member_epoch=-1)

    def seek(self, topic: str, partition: int, offset: int) -> dict:
        topics = self.part(topic, partition, start_offset=offset)
        return self.changed(self.call("AlterShareGroupOffsets", 0, group_id=self.group, topics=topics))

    def forget(self, topic: str) -> dict:
        self.note("never fetched", not self.has_fetched)
        return self.changed(self.call("DeleteShareGroupOffsets", 0, group_id=self.group, topics=self.part(topic, 0)))
