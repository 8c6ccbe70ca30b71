#!/usr/bin/env bash
# Against Kafka, a librdkafka producer that runs transactions back to back often pauses for 20 ms between two of them,
# whatever `retry.backoff.ms` says. Kafka responds to a commit before it has written the markers, and rejects the next
# transaction's AddPartitionsToTxn with CONCURRENT_TRANSACTIONS until then. librdkafka retries that error after a fixed
# delay, and reports it only in its debug log.
#
# Seen with confluent-kafka 2.16.2 and Kafka 4.4.0: the shortest time from the error to the retry is 20 ms, both with
# `retry.backoff.ms=1` and with `retry.backoff.ms=500`.
#
# It matters to whoever commits small transactions, and to benchmarks, which then measure this delay and not the broker.
#
# Needs: Python 3, Java 17, Maven, and the loopback ports 29592 and 29593. Fails when the behaviour has changed.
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
    <dependency><groupId>org.apache.kafka</groupId><artifactId>kafka_2.13</artifactId><version>$kafka</version></dependency>
  </dependencies>
</project>
XML
mvn -q -B dependency:copy-dependencies -DoutputDirectory=jars
cat > server.properties <<EOF
process.roles=broker,controller
node.id=1
controller.quorum.voters=1@127.0.0.1:29593
listeners=PLAINTEXT://127.0.0.1:29592,CONTROLLER://127.0.0.1:29593
controller.listener.names=CONTROLLER
log.dirs=$dir/data
transaction.state.log.replication.factor=1
transaction.state.log.min.isr=1
transaction.state.log.num.partitions=1
EOF
java -cp 'jars/*' kafka.tools.StorageTool format -c server.properties -t AAAAAAAAAAAAAAAAAAAAAg > format.log 2>&1
java -cp 'jars/*' kafka.Kafka server.properties > broker.log 2>&1 &
broker=$!

cat > main.py <<'PY'
import os

from confluent_kafka import Producer

BROKER = {"bootstrap.servers": "127.0.0.1:29592", "log_level": 0}


def shortest_wait_ms(backoff_ms):
    """Runs 200 transactions, and returns the shortest time from CONCURRENT_TRANSACTIONS to the next attempt."""
    with open("client.log", "w") as log:
        saved = os.dup(2)
        os.dup2(log.fileno(), 2)
        producer = Producer({
            **BROKER, "log_level": 7, "debug": "eos,protocol", "linger.ms": 0, "transactional.id": f"id-{backoff_ms}",
            "retry.backoff.ms": backoff_ms, "retry.backoff.max.ms": backoff_ms})
        producer.init_transactions(120)
        for _ in range(200):
            producer.begin_transaction()
            producer.produce("topic", b"value", partition=0)
            producer.commit_transaction(60)
        del producer
        os.dup2(saved, 2)
    waits, rejected = [], None
    for line in open("client.log"):
        seconds = float(line.split("|")[1])
        if "|ADDPARTS|" in line and "concurrent operation" in line:
            rejected = seconds
        elif rejected and "Sent AddPartitionsToTxnRequest" in line:
            waits.append(round(1000 * (seconds - rejected)))
            rejected = None
    print(f"retry.backoff.ms={backoff_ms}: {len(waits)} retries in 200 transactions, the fastest after {min(waits)} ms")
    return min(waits)


Producer(BROKER).list_topics("topic", timeout=120)
if not all(19 <= shortest_wait_ms(backoff_ms) <= 25 for backoff_ms in (1, 500)):
    raise SystemExit("changed: it was 20 ms for both")
PY
venv/bin/python main.py
