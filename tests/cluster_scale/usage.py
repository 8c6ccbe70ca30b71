"""Reads what processes use from the kernel, so that every system is measured in the same way."""

import os
import re
import subprocess
from pathlib import Path
from typing import NamedTuple


class Traffic(NamedTuple):
    segments: int
    bytes: int


def cpu_seconds(pids: list[int]) -> float:
    """Returns the user and system time of these processes."""
    fields = (Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in pids)
    return sum(int(of_pid[11]) + int(of_pid[12]) for of_pid in fields) / os.sysconf("SC_CLK_TCK")


def resident_bytes(pids: list[int]) -> int:
    return sum(int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in pids) * os.sysconf("SC_PAGE_SIZE")


def disk_bytes(directories: list[Path]) -> int:
    """Returns the allocated size of some directories. `du` still prints the total if a file disappears meanwhile."""
    return int(subprocess.run(["du", "-csB1", *directories], capture_output=True, text=True).stdout.split()[-2])


class TrafficMeter:
    """Counts the data on the connections to some listening ports, in both directions. Bare ACKs do not count."""

    def __init__(self, ports: list[int]):
        self._filter = " or ".join(f"sport = :{port}" for port in ports)
        self._start = self._by_connection()

    def read(self) -> Traffic:
        """Returns the traffic since the meter was created, on the connections that are still open."""
        pairs = [(now, self._start.get(ends, Traffic(0, 0))) for ends, now in self._by_connection().items()]
        return Traffic(sum(now.segments - start.segments for now, start in pairs),
                       sum(now.bytes - start.bytes for now, start in pairs))

    def _by_connection(self) -> dict[tuple[str, ...], Traffic]:
        listing = subprocess.run(["ss", "-tinHO", self._filter], capture_output=True, text=True, check=True).stdout
        found = {}
        for line in listing.splitlines():
            counters = {name: int(value) for name, value in re.findall(r"([a-z_]+):(\d+)", line)}
            found[tuple(line.split()[3:5])] = Traffic(
                counters.get("data_segs_in", 0) + counters.get("data_segs_out", 0),
                counters.get("bytes_received", 0) + counters.get("bytes_sent", 0))
        return found
