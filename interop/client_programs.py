"""Starts the programs of a test that has one for each of three Kafka clients."""

import subprocess
import sys
from pathlib import Path

CLIENTS = ["java", "librdkafka", "franz-go"]


def command_of(client: str, sources: Path, jars: Path, work: Path) -> list:
    """Returns the command that runs a client's program from `sources`. The Go program is built in `work`."""
    if client == "java":
        return ["java", "-Xmx256m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC",
                "-Dorg.slf4j.simpleLogger.defaultLogLevel=error", "-cp", f"{jars.resolve()}/*",
                sources / "JavaClient.java"]
    if client == "librdkafka":
        return [sys.executable, sources / "librdkafka_client.py"]
    subprocess.run(["go", "build", "-buildvcs=false", "-o", work / "franz"], cwd=sources / "franz", check=True)
    return [work / "franz"]
