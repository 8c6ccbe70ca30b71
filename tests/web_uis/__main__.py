"""Makes the calls behind the main pages of two web interfaces, and checks the values that those pages show.

    java        the calls of Kafka UI (kafbat/kafka-ui)
    franz-go    the calls of Redpanda Console

The interfaces themselves are not run. Both programs read from three nodes, in open and in secure mode, and expect
what `sample_data` creates. The only error that they accept is SECURITY_DISABLED for the ACLs in open mode.
"""

import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from confluent_kafka import Consumer, Producer, TopicPartition

from scripts.local_cluster import Cluster, down, start_all, wait_healthy, wait_until
from tests.support import LOG_LEVEL, add_selection, command_of, conclude, option_parser, require, run_main

HERE = Path(__file__).resolve().parent
TIMEOUT_S = 120
FIRST_TIMESTAMP_MS = 1_700_000_000_000


def cli(cluster: Cluster, *arguments: str) -> None:
    login = cluster.admin_variables(cluster.nodes()) if cluster.security.is_dir() else {}
    done = subprocess.run([cluster.cli, "--addr", cluster.addresses(), *arguments], env=os.environ | login,
                          capture_output=True, text=True)
    require(done.returncode == 0, f"`walrus-cli {' '.join(arguments)}` failed: {done.stderr}")


@contextmanager
def sample_data(cluster: Cluster) -> Iterator[None]:
    """Creates `orders`, with ten records in partition 0 and none in partition 1, and two groups at offset 4.

    The group `billing` has a member, and `archive` has none. A secure cluster also gets an ACL and a quota.
    """
    settings = {"bootstrap.servers": cluster.addresses(), "client.id": "shop", "log_level": LOG_LEVEL}
    cli(cluster, "topic", "create", "orders", "--partitions=2", "--config=retention.bytes=1000000000")
    if cluster.security.is_dir():
        settings.update(line.split("=", 1) for line in (cluster.security / "kcat.properties").read_text().splitlines())
        cli(cluster, "acl", "add", "--user=alice", "--operation=read", "--topic=orders")
        cli(cluster, "quota", "set", "--user=alice", "--produce=1MiB")
    producer = Producer(settings | {"enable.idempotence": True})
    for offset in range(10):
        producer.produce("orders", f"order{offset}", partition=0, timestamp=FIRST_TIMESTAMP_MS + offset)
    require(producer.flush(TIMEOUT_S) == 0, "the records were not acknowledged")
    settings |= {"enable.auto.commit": False, "auto.offset.reset": "earliest"}
    offsets = [TopicPartition("orders", 0, 4)]
    with closing(Consumer(settings | {"group.id": "archive"})) as consumer:
        consumer.commit(offsets=offsets, asynchronous=False)
    with closing(Consumer(settings | {"group.id": "billing"})) as consumer:
        consumer.subscribe(["orders"])
        wait_until("the member has a record", lambda: consumer.poll(0.1), TIMEOUT_S)
        consumer.commit(offsets=offsets, asynchronous=False)
        yield


def check(options, mode: str, cluster: Cluster) -> list[str]:
    problems = []
    security = [cluster.security] if mode == "secure" else []
    try:
        started = start_all(cluster, 3, secure=bool(security))
        wait_healthy(cluster, started)
        with sample_data(cluster):
            # The pages must show the replicas of the new topics as in sync.
            wait_healthy(cluster, started)
            for client in options.client:
                print(f"{client}, {mode} mode", flush=True)
                command = [*command_of(client, HERE, options.work), cluster.addresses(), *security]
                if subprocess.run(command, timeout=TIMEOUT_S).returncode != 0:
                    problems.append(f"{client} in {mode} mode; see above")
    finally:
        down(cluster)
    return problems


def main() -> int:
    parser = option_parser(__doc__, port_offset=13_900)
    add_selection(parser, "--only", ["open", "secure"])
    add_selection(parser, "--client", ["java", "franz-go"])
    options = parser.parse_args()
    problems = []
    for mode in options.only:
        with tempfile.TemporaryDirectory() as directory:
            problems += check(options, mode, Cluster(Path(directory), options.port_offset, options.walrus))
    return conclude(problems)


if __name__ == "__main__":
    run_main(main)
