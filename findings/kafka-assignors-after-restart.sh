#!/usr/bin/env bash
# After its coordinator has restarted, a classic consumer group rejects an assignor that all of its members support.
# Kafka stores only the assignor in use, so it forgets the others until each member has joined again.
#
# Seen with Kafka 4.4.0 and confluent-kafka 2.16.2. A member lists `range,roundrobin`, and the group uses `range`. A new
# member with only `roundrobin` gets partitions. If the broker restarts first, it gets INCONSISTENT_GROUP_PROTOCOL.
#
# It matters to a rolling change of the assignor, whose last step removes the old one from each member in turn.
#
# Needs: Python 3, Java 17, Maven, and the loopback ports 29631 and 29633. Fails when the behaviour has changed.
set -euo pipefail
client=2.16.2
kafka=4.4.0

dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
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
controller.quorum.voters=1@127.0.0.1:29633
listeners=PLAINTEXT://127.0.0.1:29631,CONTROLLER://127.0.0.1:29633
controller.listener.names=CONTROLLER
log.dirs=$dir/data
offsets.topic.replication.factor=1
offsets.topic.num.partitions=1
group.initial.rebalance.delay.ms=0
EOF
java -cp 'jars/*' kafka.tools.StorageTool format -c server.properties -t AAAAAAAAAAAAAAAAAAAAAg > format.log 2>&1

cat > main.py <<'PY'
import subprocess
import time

from confluent_kafka import Consumer
from confluent_kafka.admin import AdminClient, NewTopic

BROKER = {"bootstrap.servers": "127.0.0.1:29631", "log_level": 0}


def start_broker():
    command = ["java", "-XX:TieredStopAtLevel=1", "-cp", "jars/*", "kafka.Kafka", "server.properties"]
    return subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


def join(group, assignors, *others):
    """Returns a new member, and either "assigned" or its error. The other members keep polling."""
    member = Consumer({**BROKER, "group.id": group, "partition.assignment.strategy": assignors,
                       "session.timeout.ms": 300_000})
    member.subscribe(["t"])
    deadline = time.monotonic() + 240
    while not member.assignment():
        assert time.monotonic() < deadline, "neither an assignment nor an error"
        for other in others:
            other.poll(0)
        if (event := member.poll(0.1)) and event.error():
            return member, event.error().name()
    return member, "assigned"


broker = start_broker()
try:
    admin = AdminClient(BROKER)
    admin.create_topics([NewTopic("t", 2)], request_timeout=300)["t"].result()
    outcomes = []
    for group in "running", "restarted":
        old, outcome = join(group, "range,roundrobin")
        assert outcome == "assigned", outcome
        if group == "restarted":
            broker.terminate()
            broker.wait()
            broker = start_broker()
        new, outcome = join(group, "roundrobin", old)
        print(f"{group} coordinator: {outcome}")
        outcomes.append(outcome)
        new.close()
        old.close()
finally:
    broker.kill()
    broker.wait()
if outcomes != ["assigned", "INCONSISTENT_GROUP_PROTOCOL"]:
    raise SystemExit("changed: the member was assigned partitions without a restart, and rejected after one")
PY
venv/bin/python main.py
