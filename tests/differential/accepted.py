"""The differences that the suite accepts. Each has a row with its name in docs/what-tests-cannot-show.md."""

import re
from dataclasses import dataclass
from pathlib import Path

from tests.support import require

PAGE = Path(__file__).resolve().parents[2] / "docs/what-tests-cannot-show.md"


@dataclass(frozen=True)
class Accepted:
    name: str
    # It must match a whole difference as the suite prints it: `step arguments [notes]: field Kafka's / Walrus's`.
    pattern: str
    # Whether the brokers are in different states afterwards, so that the history must end.
    diverges: bool = False


ACCEPTED = [
    Accepted("replicas", r"create c 1 2: error INVALID_REPLICATION_FACTOR / NONE", diverges=True),
    Accepted("replaced-offset", r"committed \w \d [79] True: error UNSTABLE_OFFSET_COMMIT / NONE"),
    Accepted("stored-retry", r"resend .* \[stored\].*: error "
                             r"(INVALID_PRODUCER_EPOCH|INVALID_TXN_STATE|INVALID_TIMESTAMP) / NONE"),
    Accepted("late-write", r"(produce|resend) [xy]\d .* \[(after a late write|first in version 1)\]: "
                           r"error OUT_OF_ORDER_SEQUENCE_NUMBER / NONE", diverges=True),
    Accepted("forgotten-producer", r"resend .* \[stored\] \[trimmed before a restart\]: "
                                   r"(base_offset \d+ / \d+|error NONE / (DUPLICATE|OUT_OF_ORDER)_SEQUENCE_NUMBER)",
             diverges=True),
    Accepted("forgotten-producer", r"(produce|resend) .* \[trimmed before a restart\]: "
                                   r"error OUT_OF_ORDER_SEQUENCE_NUMBER / NONE", diverges=True),

    Accepted("late-commit", r"end \w+ True \d: error INVALID_TXN_STATE / PRODUCER_FENCED"),
    Accepted("repeated-marker", r"restart True: added \[\] / \[('(abort|commit)'(, )?)+\]", diverges=True),
    Accepted("assignors", r"join .* \[forgotten\].*: error NONE / INCONSISTENT_GROUP_PROTOCOL", diverges=True),
    Accepted("retry-time", r"resend .* \[stored\].*: has_append_time True / False"),
    Accepted("trimmed-search", r"search \w \d newest \d \[trimmed\]: found .*"),
    Accepted("last-delivery", r"acquire .*: deliveries .*, 5\).* / \[(\(\d+, 5\))?\]", diverges=True),
    Accepted("huge-batches", r"(try_)?alter a \w+ max.message.bytes 2147483647: error NONE / INVALID_CONFIG",
             diverges=True),
    Accepted("heartbeats", r"setting g share.heartbeat.interval.ms: value 5000 / 100"),
    Accepted("consumer-settings", r"setting g consumer.session.timeout.ms: value \d+ / None"
                                  r"|(try_)?alter g \w+ consumer.session.timeout.ms .*: error NONE / INVALID_CONFIG"),
    Accepted("share-settings", r"try_alter g .* \[no share group\]: error NONE / INVALID_CONFIG"),
    Accepted("share-settings", r"alter g .* \[no share group\]: error NONE / INVALID_CONFIG"
                               r"|(commit|join|subscribe) .* \[has settings\]: "
                               r"error NONE / (GROUP_ID_NOT_FOUND|INCONSISTENT_GROUP_PROTOCOL)", diverges=True),
    Accepted("dead-letter-topic", r"(try_)?alter g \w+ errors.deadletterqueue.topic.name dlq.missing: "
                                  r"error NONE / INVALID_CONFIG", diverges=True),
    Accepted("no-offsets", r"forget a \[never fetched\]: error NONE / UNKNOWN_TOPIC_OR_PARTITION"),
]


def find(difference: str) -> Accepted | None:
    return next((one for one in ACCEPTED if re.fullmatch(one.pattern, difference)), None)


def check_page() -> None:
    listed = set(re.findall(r"(?m)^\| `([a-z-]+)` \|", PAGE.read_text()))
    unpaired = listed ^ {one.name for one in ACCEPTED}
    require(not unpaired, f"each of {sorted(unpaired)} needs both a pattern in {__file__} and a row in {PAGE}")
