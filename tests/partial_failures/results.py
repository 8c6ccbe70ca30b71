"""The result of a case, its verdict, and the file that keeps results between runs."""

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path

from tests.partial_failures.load import Pause

PAUSE_LIMIT_S, RACK_LIMIT_S = 10, 45


@dataclass
class Result:
    # The longest pause of any client but the rack consumer.
    longest: Pause | None = None
    rack: Pause | None = None
    # Lost records and wrong blame.
    violations: list[str] = field(default_factory=list)
    # Why the case has no result. The other fields are then empty.
    cannot_tell: str | None = None

    @staticmethod
    def parse(fields: dict) -> "Result":
        return Result(**fields | {name: Pause(*fields[name]) for name in ("longest", "rack") if fields[name]})

    def failures(self) -> list[str]:
        """Returns the rules for Walrus that this result breaks."""
        limits = [(self.longest, PAUSE_LIMIT_S), (self.rack, RACK_LIMIT_S)]
        return [f"{pause.client}: a pause over {limit} s" for pause, limit in limits
                if pause and pause.seconds > limit] + self.violations

    def doubt(self) -> str | None:
        """Returns why this result is no success although it may break no rule."""
        if self.rack and self.rack.is_unfinished and not self.failures():
            return "the rack consumer was still falling behind at the end"
        return self.cannot_tell


def read(work: Path, system: str) -> dict[str, Result]:
    file = work / f"{system}.json"
    return {name: Result.parse(fields) for name, fields in json.loads(file.read_text()).items()} if file.exists() else {}


def save(work: Path, system: str, name: str, result: Result) -> None:
    results = read(work, system) | {name: result}
    draft = work / f"{system}.json.new"
    draft.write_text(json.dumps({name: asdict(result) for name, result in results.items()}, indent=1))
    draft.replace(work / f"{system}.json")
