#!/usr/bin/env bash
# Without idempotence, librdkafka can reorder acknowledged records when a live leader is replaced, even with
# `max.in.flight.requests.per.connection=1`. When the old leader rejects a batch, the next one is already queued on that
# connection, and is often still sent. After `retry.backoff.ms`, the first batch and newer ones go to the new leader. If
# the old leader has not rejected the second batch by then, they overtake it.
#
# Seen with confluent-kafka 2.16.2 and Kafka 4.4.0, over 10 changes of leader, on links that take 250 ms for a batch:
#   enable.idempotence=false: 490 acknowledged, 90 overtaken, 0 duplicates
#   enable.idempotence=true: 480 acknowledged, 0 overtaken, 0 duplicates
# With small batches on loopback, none of 31,550 records was overtaken.
#
# It matters to whoever relies on one request in flight for the order. librdkafka has idempotence off by default.
#
# Needs: Python 3, Java 17, Maven, and loopback ports from 29611 to 29632. Fails when the behaviour has changed.
set -euo pipefail
client=2.16.2
kafka=4.4.0

dir=$(mktemp -d)
brokers=()
trap 'for pid in "${brokers[@]}"; do kill -9 "$pid" && wait "$pid" || true; done 2> /dev/null; rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip install -q --disable-pip-version-check "confluent-kafka==$client"
cat > pom.xml <<XML
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>finding</groupId><artifactId>finding</artifactId><version>1</version>
  <dependencies>
    <dependency><groupId>org.apache.kafka</groupId><artifactId>kafka_2.13</artifactId><version>$kafka</version></dependency>
  </dependencies>
</project>
XML
mvn -q -B dependency:copy-dependencies -DoutputDirectory=jars
for node in 1 2; do
  roles=broker listeners=PLAINTEXT://127.0.0.1:2961$node,SLOW://127.0.0.1:2962$node
  if [ $node = 1 ]; then roles+=,controller listeners+=,CONTROLLER://127.0.0.1:29613; fi
  cat > $node.properties <<EOF
process.roles=$roles
node.id=$node
controller.quorum.voters=1@127.0.0.1:29613
listeners=$listeners
advertised.listeners=PLAINTEXT://127.0.0.1:2961$node,SLOW://127.0.0.1:2963$node
listener.security.protocol.map=PLAINTEXT:PLAINTEXT,SLOW:PLAINTEXT,CONTROLLER:PLAINTEXT
controller.listener.names=CONTROLLER
log.dirs=$dir/data-$node
EOF
  java=(java -Xmx512m -XX:TieredStopAtLevel=1 -cp 'jars/*')
  "${java[@]}" kafka.tools.StorageTool format -c $node.properties -t AAAAAAAAAAAAAAAAAAAAAg > format.log 2>&1
  "${java[@]}" kafka.Kafka $node.properties > broker-$node.log 2>&1 &
  brokers+=($!)
done

cat > main.py <<'PY'
import socket
import struct
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from threading import Thread

from confluent_kafka import Consumer, ElectionType, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

BROKER = {"bootstrap.servers": "127.0.0.1:29611", "log_level": 0}
CHANGES = 10
LINK_BYTES_PER_S = 400_000
admin = AdminClient(BROKER)


def copy_slowly(source, sink):
    with suppress(OSError):
        while data := source.recv(16384):
            time.sleep(len(data) / LINK_BYTES_PER_S)
            sink.sendall(data)
        sink.shutdown(socket.SHUT_WR)


def relay(node):
    """Is the producer's slow link to a broker. It keeps the order of the bytes."""
    server = socket.create_server(("127.0.0.1", 29630 + node))
    while True:
        ends = server.accept()[0], socket.create_connection(("127.0.0.1", 29620 + node))
        for direction in (ends, ends[::-1]):
            Thread(target=copy_slowly, args=direction, daemon=True).start()


def reassign(topic, replicas):
    """Sends AlterPartitionReassignments v0 for partition 0, which librdkafka has no call for."""
    header = struct.pack(">hhihx", 45, 0, 1, -1)
    body = struct.pack(f">iBB{len(topic)}sBiBii3x", 30000, 2, len(topic) + 1, topic.encode(), 2, 0, 3, *replicas)
    with socket.create_connection(("127.0.0.1", 29611)) as connection:
        connection.sendall(struct.pack(">i", len(header + body)) + header + body)
        connection.recv(1000)


def move_leader(topic):
    for change in range(CHANGES):
        time.sleep(1.5)
        reassign(topic, (1, 2) if change % 2 else (2, 1))
        errors = admin.elect_leaders(ElectionType.PREFERRED, [TopicPartition(topic, 0)]).result()
        assert not any(errors.values()), errors


def overtaken(idempotence):
    """Writes numbers while the leader moves, and returns how many have their first copy behind a higher one."""
    topic = f"idempotence-{idempotence}"
    admin.create_topics([NewTopic(topic, 1, replica_assignment=[[1, 2]])])[topic].result()
    reports = []
    producer = Producer({
        **BROKER, "bootstrap.servers": "127.0.0.1:29631", "enable.idempotence": idempotence, "acks": "all",
        "max.in.flight.requests.per.connection": 1, "batch.num.messages": 10, "queue.buffering.max.messages": 100,
        "on_delivery": lambda error, record: reports.append((error, record.offset()))})
    mover, sent = ThreadPoolExecutor().submit(move_leader, topic), 0
    while not mover.done():
        try:
            producer.produce(topic, str(sent).ljust(10_000), partition=0)
            sent += 1
        except BufferError:
            producer.poll(0.01)
    mover.result()
    assert producer.flush(60) == 0 and not any(error for error, _ in reports)

    consumer = Consumer({**BROKER, "group.id": "unused", "enable.auto.commit": False})
    consumer.assign([TopicPartition(topic, 0, 0)])
    log = [int(record.value()) for record in consumer.consume(max(offset or 0 for _, offset in reports) + 1, 60)]
    assert set(log) == set(range(sent))
    late, highest = 0, -1
    for number in dict.fromkeys(log):
        late += number < highest
        highest = max(highest, number)
    print(f"enable.idempotence={idempotence}: {sent} acknowledged, {late} overtaken, {len(log) - sent} duplicates")
    return late


for node in (1, 2):
    Thread(target=relay, args=(node,), daemon=True).start()
for _ in range(120):
    if len(admin.list_topics(timeout=120).brokers) == 2:
        break
    time.sleep(1)
if [overtaken(idempotence) > 0 for idempotence in ("false", "true")] != [True, False]:
    raise SystemExit("changed: records were overtaken without idempotence, and only then")
PY
venv/bin/python main.py
