import os
import select
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from confluent_kafka.admin import AdminClient, ConfigResource
from walrus_broker import Broker, WalrusError

TIMEOUT_S = 60


def test_a_topic_gets_its_partitions_and_settings(walrus):
    walrus.create_topic("users", partitions=3, config={"cleanup.policy": "compact,delete"})
    admin = AdminClient({"bootstrap.servers": walrus.bootstrap_servers})
    assert len(admin.list_topics(timeout=TIMEOUT_S).topics["users"].partitions) == 3
    [settings] = admin.describe_configs([ConfigResource("topic", "users")]).values()
    assert settings.result(TIMEOUT_S)["cleanup.policy"].value == "compact,delete"
    with pytest.raises(WalrusError, match="exists"):
        walrus.create_topic("users")


def test_both_binaries_resolve_a_host_name():
    with Broker("--client-host=localhost", "--client-advertise-host=localhost", "--client-port", "0") as broker:
        assert broker.bootstrap_servers.startswith("localhost:")
        broker.create_topic("notes")
        broker.cli("produce", "notes", input="héllo\n")
        assert broker.cli("consume", "notes") == "héllo\n"


def test_stopping_deletes_the_data_and_keeps_the_log(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    with Broker("--log=info") as broker:
        assert list(tmp_path.iterdir())
        broker.stop()
    assert not list(tmp_path.iterdir())
    assert "ready" in broker.log


def test_a_failed_start_gives_the_reason():
    with pytest.raises(WalrusError, match="--no-such-flag"):
        Broker("--no-such-flag")


def test_a_start_that_hangs_times_out(tmp_path, monkeypatch):
    program = tmp_path / "walrus"
    program.write_text("#!/bin/sh\nexec sleep 3600\n")
    program.chmod(0o755)
    monkeypatch.setenv("WALRUS_BIN", str(program))
    with pytest.raises(WalrusError, match="did not start within"):
        Broker(timeout_s=0.1)


def test_a_crash_is_reported():
    with pytest.raises(WalrusError, match="code -9"), Broker() as broker:
        os.kill(broker.pid, signal.SIGKILL)


def test_the_variables_of_a_real_cluster_are_not_used(monkeypatch):
    monkeypatch.setenv("WALRUS_SECURITY_DIR", "/nonexistent")
    monkeypatch.setenv("WALRUS_CLI_TLS_CA", "/nonexistent")
    with Broker() as broker:
        broker.create_topic("notes")


def test_the_broker_outlives_the_thread_that_started_it():
    with ThreadPoolExecutor() as pool:
        broker = pool.submit(Broker).result()
    with broker:
        broker.create_topic("notes")


@pytest.mark.skipif(not hasattr(os, "pidfd_open"), reason="needs pidfd_open")
def test_the_broker_stops_when_python_is_killed(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    script = "import walrus_broker; broker = walrus_broker.Broker(); print(broker.pid, flush=True); input()"
    with subprocess.Popen([sys.executable, "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as python:
        broker = os.pidfd_open(int(python.stdout.readline()))
        python.kill()
    has_exited, _, _ = select.select([broker], [], [], TIMEOUT_S)
    os.close(broker)
    assert has_exited
    assert not list(tmp_path.iterdir())
