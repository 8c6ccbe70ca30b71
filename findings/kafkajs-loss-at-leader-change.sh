#!/usr/bin/env bash
# KafkaJS reports a send as successful although it has dropped some of its records, if a partition has moved to a broker
# that the same send also writes to. It remembers which brokers have answered, and not which partitions. Its retry after
# NOT_LEADER_OR_FOLLOWER therefore skips the new leader, which has answered for another partition.
#
# Seen with KafkaJS 2.2.4 and Kafka 4.4.0. One send has a record for each of two partitions, and the first has moved:
#   idempotent=false: the send succeeded for partitions [1]; the partitions have [1,2] of [2,2] records
#   idempotent=true: the send succeeded for partitions [1]; the partitions have [1,2] of [2,2] records
#
# It matters at every restart of a broker. The only sign is that the result of `send` lacks the partition.
#
# Needs: Node.js, Java 17, Maven, and loopback ports from 29641 to 29643. Fails when the behaviour has changed.
set -euo pipefail
client=2.2.4
kafka=4.4.0

dir=$(mktemp -d)
brokers=()
trap 'for pid in "${brokers[@]}"; do kill -9 "$pid" && wait "$pid" || true; done 2> /dev/null; rm -rf "$dir"' EXIT
cd "$dir"
npm install --silent --prefix . "kafkajs@$client"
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
  roles=broker listeners=PLAINTEXT://127.0.0.1:2964$node
  if [ $node = 1 ]; then roles+=,controller listeners+=,CONTROLLER://127.0.0.1:29643; fi
  cat > $node.properties <<EOF
process.roles=$roles
node.id=$node
controller.quorum.voters=1@127.0.0.1:29643
listeners=$listeners
controller.listener.names=CONTROLLER
log.dirs=$dir/data-$node
EOF
  java=(java -Xmx512m -XX:TieredStopAtLevel=1 -cp 'jars/*')
  "${java[@]}" kafka.tools.StorageTool format -c $node.properties -t AAAAAAAAAAAAAAAAAAAAAg > format.log 2>&1
  "${java[@]}" kafka.Kafka $node.properties > broker-$node.log 2>&1 &
  brokers+=($!)
done

cat > main.js <<'JS'
const assert = require('node:assert')
const { setTimeout: sleep } = require('node:timers/promises')
const { Kafka, logLevel } = require('kafkajs')

const kafka = new Kafka({ brokers: ['127.0.0.1:29641'], logLevel: logLevel.NOTHING })
const admin = kafka.admin()

async function eventually(attempt) {
  for (let tries = 0; tries < 240; tries++) {
    const result = await attempt().catch(() => null)
    if (result) return result
    await sleep(500)
  }
  throw new Error(`timed out: ${attempt}`)
}

async function hasLeaders(topic, expected) {
  const { partitions } = (await admin.fetchTopicMetadata({ topics: [topic] })).topics[0]
  return partitions.every(({ partitionId, leader }) => leader === expected[partitionId])
}

async function recordsAfterMove(idempotent) {
  const topic = `idempotent-${idempotent}`
  const replicaAssignment = [{ partition: 0, replicas: [1] }, { partition: 1, replicas: [2] }]
  await admin.createTopics({ waitForLeaders: false, topics: [{ topic, replicaAssignment }] })
  await eventually(() => hasLeaders(topic, [1, 2]))
  await eventually(() => admin.fetchTopicOffsets(topic))

  const producer = kafka.producer({ idempotent })
  const send = () => producer.send({ topic, messages: [0, 1].map(partition => ({ partition, value: 'x' })) })
  await producer.connect()
  await send()

  await admin.alterPartitionReassignments({ topics: [{ topic, partitionAssignment: [{ partition: 0, replicas: [2] }] }] })
  await eventually(() => hasLeaders(topic, [2, 2]))
  // Broker 1 may learn of the move later than broker 2.
  await sleep(2000)
  const reported = (await send()).map(({ partition }) => partition)
  await producer.disconnect()

  const offsets = await eventually(() => admin.fetchTopicOffsets(topic))
  const stored = offsets.sort((a, b) => a.partition - b.partition).map(({ high }) => Number(high))
  console.log(`idempotent=${idempotent}: the send succeeded for partitions [${reported}];`,
    `the partitions have [${stored}] of [2,2] records`)
  return stored
}

async function main() {
  await eventually(async () => {
    await admin.connect()
    return (await admin.describeCluster()).brokers.length === 2
  })
  for (const idempotent of [false, true]) {
    assert.deepEqual(await recordsAfterMove(idempotent), [1, 2], 'changed: the moved partition lost its record')
  }
  await admin.disconnect()
}

main().catch(error => {
  console.error(error)
  process.exit(1)
})
JS
node --no-warnings main.js
