#!/usr/bin/env bash
# A consumer that fetches from a Kafka follower gets the last record before a pause about half a second late. The
# follower has the record at once, but learns the new high watermark only from its next fetch response. The leader holds
# that response until more records arrive, or until `replica.fetch.wait.max.ms` (500) has passed.
#
# Seen with Kafka 4.4.0 and confluent-kafka 2.16.2, with one record per second and acks=all: the median time from a send
# to its receipt is below 100 ms for a consumer in the leader's rack, and above 400 ms for one in the follower's.
#
# It matters to quiet partitions whose consumers set `client.rack`, and to benchmarks: the last records of every round
# are late, which can decide the p99 of a short one.
#
# Needs: Python 3, Java 17, Maven, and the loopback ports 29611 to 29613. Fails when the behaviour has changed.
set -euo pipefail
client=2.16.2
kafka=4.4.0

dir=$(mktemp -d)
brokers=()
trap 'for pid in "${brokers[@]}"; do kill -9 "$pid"; wait "$pid" 2> /dev/null || true; done; rm -rf "$dir"' EXIT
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
java=(java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -cp 'jars/*')
start() { # start ID ROLES LISTENERS
    cat > "$1.properties" <<EOF
process.roles=$2
node.id=$1
broker.rack=rack-$1
replica.selector.class=org.apache.kafka.common.replica.RackAwareReplicaSelector
controller.quorum.voters=1@127.0.0.1:29613
listeners=$3
controller.listener.names=CONTROLLER
log.dirs=$dir/data-$1
EOF
    "${java[@]}" kafka.tools.StorageTool format -c "$1.properties" -t AAAAAAAAAAAAAAAAAAAAAg > format.log 2>&1
    "${java[@]}" kafka.Kafka "$1.properties" > "$1.log" 2>&1 &
    brokers+=($!)
}
start 1 broker,controller PLAINTEXT://127.0.0.1:29611,CONTROLLER://127.0.0.1:29613
start 2 broker PLAINTEXT://127.0.0.1:29612

cat > main.py <<'PY'
import statistics
import time

from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

BROKER = {"bootstrap.servers": "127.0.0.1:29611", "log_level": 0}
admin = AdminClient(BROKER)
while len(admin.list_topics(timeout=300).brokers) < 2:
    time.sleep(1)
producer = Producer({**BROKER, "linger.ms": 0})

median_ms = {}
for role, rack in ("leader", "rack-1"), ("follower", "rack-2"):
    admin.create_topics([NewTopic(role, 1, replica_assignment=[[1, 2]])])[role].result()
    consumer = Consumer({**BROKER, "group.id": role, "client.rack": rack, "enable.auto.commit": False})
    consumer.assign([TopicPartition(role, 0, OFFSET_BEGINNING)])
    latencies = []
    for _ in range(15):
        sent = time.monotonic()
        producer.produce(role, "record")
        record = consumer.poll(120)
        assert record is not None and record.error() is None
        latencies.append(time.monotonic() - sent)
        time.sleep(1)
    consumer.close()
    median_ms[role] = statistics.median(latencies[5:]) * 1000
    print(f"from the {role}: {median_ms[role]:.0f} ms")
if not (median_ms["leader"] < 100 and median_ms["follower"] > 400):
    raise SystemExit("changed: it was below 100 ms from the leader, and above 400 ms from the follower")
PY
venv/bin/python main.py
