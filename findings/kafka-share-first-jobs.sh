#!/usr/bin/env bash
# A Kafka share group skips the jobs that arrive while its worker restarts, if it has so far only waited for work. The
# default `share.auto.offset.reset=latest` is documented to initialise the start offset, but a fetch sets that offset
# only in the leader's memory. The leader forgets it when the group's last share session closes, and the next worker
# starts at the end again. The broker keeps running throughout, and the worker gets no error.
#
# Seen with Kafka 4.4.0 and confluent-kafka 2.16.2: of the jobs a, b and c, the restarted worker gets all if it had
# accepted a record before, and none if it had only fetched from the empty topic ten times.
#
# It matters to new or quiet queues whose workers are redeployed or scaled to zero. Starting the workers before the
# producers is not enough to receive every job.
#
# Needs: Python 3, Java 17, Maven, and the loopback ports 29594 and 29595. Fails when the behaviour has changed.
set -euo pipefail
client=2.16.2
kafka=4.4.0

dir=$(mktemp -d)
broker=
trap '[ -z "$broker" ] || { kill -9 "$broker"; wait "$broker" 2> /dev/null || true; }; rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install -q --disable-pip-version-check "confluent-kafka==$client"
cat > pom.xml <<XML
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>finding</groupId><artifactId>finding</artifactId><version>1</version>
  <dependencies>
    <dependency>
      <groupId>org.apache.kafka</groupId><artifactId>kafka_2.13</artifactId><version>$kafka</version>
    </dependency>
  </dependencies>
</project>
XML
mvn -q -B dependency:copy-dependencies -DoutputDirectory=jars
cat > server.properties <<EOF
process.roles=broker,controller
node.id=1
controller.quorum.voters=1@127.0.0.1:29595
listeners=PLAINTEXT://127.0.0.1:29594,CONTROLLER://127.0.0.1:29595
controller.listener.names=CONTROLLER
log.dirs=$dir/data
offsets.topic.replication.factor=1
offsets.topic.num.partitions=1
share.coordinator.state.topic.replication.factor=1
share.coordinator.state.topic.min.isr=1
share.coordinator.state.topic.num.partitions=1
EOF
java=(java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -cp 'jars/*')
"${java[@]}" kafka.tools.StorageTool format -c server.properties -t AAAAAAAAAAAAAAAAAAAAAg > format.log 2>&1
"${java[@]}" kafka.Kafka server.properties > broker.log 2>&1 &
broker=$!

cat > main.py <<'PY'
import logging
import logging.handlers
import time

from confluent_kafka import Producer, ShareConsumer

BROKER = {"bootstrap.servers": "127.0.0.1:29594", "log_level": 0}
producer = Producer(BROKER)


def produce(topic, *values):
    for value in values:
        producer.produce(topic, value)
    assert producer.flush(120) == 0


def start_worker(name):
    """Returns a worker that has completed ten fetches from the empty topic."""
    log = logging.handlers.BufferingHandler(1_000_000)
    logger = logging.Logger(name)
    logger.addHandler(log)
    worker = ShareConsumer({**BROKER, "group.id": name, "debug": "protocol", "log_level": 7, "logger": logger})
    worker.subscribe([name])
    for _ in range(300):
        worker.poll(1)
        if sum("Received ShareFetchResponse" in line.getMessage() for line in log.buffer) >= 10:
            return worker
    raise SystemExit("the worker does not fetch")


def catch_up(worker, topic):
    """Accepts records up to a new ping, and returns those that are jobs."""
    ping = f"ping {time.time()}"
    values = []
    for _ in range(300):
        produce(topic, ping)
        values += [record.value().decode() for record in worker.poll(1)]
        if ping in values:
            worker.commit_sync()
            return [value for value in values if not value.startswith("ping")]
    raise SystemExit("the worker has received nothing")


seen = {}
for name in "has-accepted", "has-only-waited":
    producer.list_topics(name, timeout=300)
    with start_worker(name) as worker:
        if name == "has-accepted":
            catch_up(worker, name)
    # The worker is down for a while, so its last fetch has ended when the jobs arrive.
    time.sleep(3)
    produce(name, "a", "b", "c")
    with ShareConsumer({**BROKER, "group.id": name}) as worker:
        worker.subscribe([name])
        seen[name] = catch_up(worker, name)
    print(f"{name}: the restarted worker gets {seen[name]}")
expected = {"has-accepted": ["a", "b", "c"], "has-only-waited": []}
if seen != expected:
    raise SystemExit(f"changed: it was {expected}")
PY
venv/bin/python main.py
