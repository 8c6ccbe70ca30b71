"""The kinds of files, the kinds of damage, and the reasons for which a combination is left out."""

import random
import re
from dataclasses import dataclass, field
from pathlib import Path

from tests.damage.fixture import Fixture, batches, read, topic_in

DAMAGES = ["missing", "empty", "zeroed", "truncated", "one bit", "unreadable", "older"]
IMMUTABLE = {"older": "It is written once."}


@dataclass(frozen=True)
class Kind:
    name: str
    # Matches the path below the first node's data directory, or below the cluster's folder in the bucket.
    pattern: str
    in_bucket: bool = False
    # A node never reads it, or can do without it, so that `walrus verify` need not report its damage.
    is_dispensable: bool = False
    # By damage. The key "" leaves out the whole kind.
    left_out: dict[str, str] = field(default_factory=dict)


KINDS = [
    Kind("open segment", r"segments/\w+-\d+\.seg"),
    Kind("sealed segment", r"segments/\w+-\d+\.seg"),
    Kind("compacted segment", r"segments/\w+-\d+-\d+\.seg", left_out=IMMUTABLE),
    Kind("segment of an internal topic", r"segments/\w+-\d+\.seg"),
    Kind("segments/.stamp", r"segments/\.stamp"),
    Kind("store.json", r"store\.json"),
    Kind("fences", "fences"),
    Kind("journal", "journal", is_dispensable=True),
    Kind("open-segments", "open-segments", is_dispensable=True),
    Kind("LOCK", "LOCK", is_dispensable=True),
    Kind("*.spare", r".*\.spare", is_dispensable=True),
    Kind("metadata/cluster.json", r"metadata/cluster\.json", left_out=IMMUTABLE),
    Kind("metadata/log", "metadata/log"),
    Kind("metadata/snapshot", "metadata/snapshot", is_dispensable=True),
    Kind("manifest", r"\w+/.*\.manifest", in_bucket=True),
    Kind("object of an evicted segment", r"\w+/.*\.seg", in_bucket=True, left_out=IMMUTABLE),
    Kind("object of a segment on disk", r"\w+/.*\.seg", in_bucket=True, left_out=IMMUTABLE),
    Kind("owner tokens", r"owner/.*", in_bucket=True, is_dispensable=True,
         left_out=IMMUTABLE | dict.fromkeys(DAMAGES[1:-1], "They have no contents, and are only listed.")),
    Kind("probe", "probe", in_bucket=True, is_dispensable=True, left_out=IMMUTABLE),
    Kind("*.reused", r"segments/.*\.reused", left_out={
        "": "It is a spare file, or a second name of an open segment's file."}),
    Kind("*.seg.orphan, *.seg.unreadable", r"segments/.*\.seg\.(orphan|unreadable)", left_out={
        "": "They are kept for the operator, and no node reads them."}),
    Kind("scrub-position", r"scrub-position(\.next)?", left_out={
        "": "It only tells where a pass of the scrubber continues."}),
    Kind("oauth-*.json", r"oauth-.*\.json", left_out={"": "It caches public keys, and concerns no record."}),
    Kind("metadata/incarnations.json", r"metadata/incarnations\.json", left_out={
        "": "If it is damaged or old, the node starts a new one."}),
    Kind("metadata/next/", "metadata/next/.*", left_out={"": "It exists only during `walrus force-new-cluster`."}),
]


def relative_paths(root: Path, in_bucket: bool) -> dict[str, Path]:
    """Returns the files of the first node or of the bucket, by the name that the patterns match."""
    [base] = (root / "bucket").iterdir() if in_bucket else [root / "node1/data"]
    return {str(path.relative_to(base)): path.relative_to(root) for path in sorted(base.rglob("*")) if path.is_file()}


def unknown_files(root: Path) -> list[str]:
    return [name for in_bucket in (False, True) for name in relative_paths(root, in_bucket)
            if not any(kind.in_bucket == in_bucket and re.fullmatch(kind.pattern, name) for kind in KINDS)]


def files_of(kind: Kind, fixture: Fixture) -> list[Path]:
    """Returns the files to damage. Of segments, those are one per topic, so that one cell covers all topics."""
    root = fixture.pristine
    paths = [path for name, path in relative_paths(root, kind.in_bucket).items() if re.fullmatch(kind.pattern, name)]
    # The records of each of the fixture's rounds are in one segment.
    holds = {"open segment": b"plain-4b", "sealed segment": b"plain-3b", "compacted segment": b"plain-3b",
             "object of an evicted segment": b"<tiered:plain-1b", "object of a segment on disk": b"plain-3b"}
    if kind.name in holds:
        return [path for path in paths if holds[kind.name] in read(root / path)]
    if kind.name == "segment of an internal topic":
        return [path for path in paths if b"fixture" in (data := read(root / path)) and not topic_in(data)][-1:]
    return paths


def older_version(path: Path, fixture: Fixture) -> bytes | None:
    """Returns what the file had before the last segments were sealed, or else after that, or before the restart."""
    versions = (read(earlier / path) for earlier in [*fixture.earlier[-2:], fixture.earlier[0]])
    return next((version for version in versions if version and version != read(fixture.pristine / path)), None)


def damage(path: Path, how: str, fixture: Fixture, rng: random.Random) -> bool:
    """Damages a file of the cluster. Returns false if that changes nothing."""
    file, data = fixture.cluster.dir / path, read(fixture.pristine / path)
    used = len(data.rstrip(b"\0 \n"))
    if how == "missing":
        file.unlink()
    elif how == "unreadable":
        file.chmod(0)
    elif how == "older" and path.suffix == ".manifest":
        # The store has lost its last write.
        file.unlink()
        older = sorted((fixture.earlier[-2] / path).parent.glob("*.manifest"))[-1]
        file.with_name(older.name).write_bytes(older.read_bytes())
    else:
        if how == "older":
            changed = older_version(path, fixture)
        elif how == "one bit" and used:
            changed = bytearray(data)
            changed[rng.choice([at for at in range(used) if data[at]])] ^= 1 << rng.randrange(8)
        elif how == "truncated":
            records = [*batches(data)] if path.suffix == ".seg" else []
            changed = data[:(records[0].position + used) // 2 if records else used // 2]
        else:
            changed = b"" if how == "empty" else bytes(len(data))
        if changed is None or changed == data:
            return False
        file.write_bytes(changed)
    return True
