#!/usr/bin/env bash
# The dead letters of a Kafka share group are incomplete, even with `errors.deadletterqueue.copy.record.enable=true`,
# which is documented to copy the original record. They lack its headers. A record that fits into its topic only because
# it is compressed also loses its key and value, although the dead-letter topic has the same size limit.
#
# Seen with Kafka 4.4.0 and confluent-kafka 2.16.2, with gzip and the broker's default limits: a rejected record of 100
# bytes keeps its key and value, but not its content-type header. One of 1,200,000 bytes gets a null key and value.
#
# It matters to applications that replay dead letters, or keep a schema id or a trace context in headers. The letter
# gives the original offset, which helps only until retention deletes that record.
#
# Needs: Python 3, Java 17, Maven, and the loopback ports 29596 and 29597. Fails when the behaviour has changed.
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
controller.quorum.voters=1@127.0.0.1:29597
listeners=PLAINTEXT://127.0.0.1:29596,CONTROLLER://127.0.0.1:29597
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
from confluent_kafka import AcknowledgeType, Consumer, Producer, ShareConsumer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic

BROKER = {"bootstrap.servers": "127.0.0.1:29596", "log_level": 0}
SETTINGS = {"share.auto.offset.reset": "earliest", "errors.deadletterqueue.topic.name": "dlq.jobs",
            "errors.deadletterqueue.copy.record.enable": "true"}

admin = AdminClient(BROKER)
admin.list_topics(timeout=300)
for topic in NewTopic("jobs", 1), NewTopic("dlq.jobs", 1, config={"errors.deadletterqueue.group.enable": "true"}):
    admin.create_topics([topic])[topic.topic].result()
entries = [ConfigEntry(*setting, incremental_operation=AlterConfigOpType.SET) for setting in SETTINGS.items()]
group = ConfigResource("group", "workers", incremental_configs=entries)
admin.incremental_alter_configs([group])[group].result()

producer = Producer({**BROKER, "compression.type": "gzip", "message.max.bytes": 4_000_000})
letters = Consumer({**BROKER, "group.id": "reader"})
letters.assign([TopicPartition("dlq.jobs", 0, 0)])


def summary(record):
    headers = [name for name, _ in record.headers() if not name.startswith("__dlq.")]
    return record.key(), record.value() and len(record.value()), headers


seen = []
with ShareConsumer({**BROKER, "group.id": "workers", "share.acknowledgement.mode": "explicit"}) as worker:
    worker.subscribe(["jobs"])
    for size in 100, 1_200_000:
        producer.produce("jobs", b"x" * size, key="key", headers={"content-type": "text/plain"})
        assert producer.flush(120) == 0
        job = next(record for _ in range(300) for record in worker.poll(1))
        worker.acknowledge(job, AcknowledgeType.REJECT)
        assert not any(worker.commit_sync().values())
        letter = letters.poll(60)
        seen.append(None if letter is None else summary(letter))
        print(f"key, value bytes and headers: {summary(job)} became {seen[-1]}")
letters.close()
expected = [(b"key", 100, []), (None, None, [])]
if seen != expected:
    raise SystemExit(f"changed: it was {expected}")
PY
venv/bin/python main.py
