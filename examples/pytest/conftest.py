"""A pytest fixture that runs Walrus as a Kafka broker. Copy this file into your tests."""

import json
import os
import select
import subprocess

import pytest

START_TIMEOUT_S = 30


@pytest.fixture
def bootstrap_servers():
    """Starts an empty broker for one test and yields its address."""
    command = [os.environ.get("WALRUS_BIN", "walrus"), "--dev", "--client-port", "0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as broker:
        try:
            has_output, _, _ = select.select([broker.stdout], [], [], START_TIMEOUT_S)
            line = broker.stdout.readline() if has_output else b""
            if not line:
                pytest.fail("walrus did not start; see its stderr")
            yield json.loads(line)["bootstrap"]
        finally:
            broker.terminate()
