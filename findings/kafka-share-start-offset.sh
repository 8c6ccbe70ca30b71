#!/usr/bin/env bash
# Kafka reports a share group's start offset one acknowledgement late. A worker accepts all records and commits, but
# `Admin.listShareGroupOffsets` still returns the start offset from before that acknowledgement, also after the worker
# has left. The lag in the same response is right, and the group does not get the records again. The likely cause is
# that the leader stores each acknowledgement together with the start offset that it has yet to advance.
#
# Seen with Kafka 4.4.0: after two rounds of five accepted records each, the reported start offsets are 0 and 5 instead
# of 5 and 10, each with a lag of 0.
#
# It matters to a tool that copies a share group to another cluster, or that saves its start offsets to reset it later.
# The records of each partition's last acknowledgement are then delivered again.
#
# Needs: Java 17, Maven, and the loopback ports 29596 and 29597. Fails when the behaviour has changed.
set -euo pipefail
kafka=4.4.0

dir=$(mktemp -d)
broker=
trap '[ -z "$broker" ] || { kill -9 "$broker"; wait "$broker" 2> /dev/null || true; }; rm -rf "$dir"' EXIT
cd "$dir"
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

cat > Main.java <<'JAVA'
import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.serialization.*;

public class Main {
    static final String BROKER = "127.0.0.1:29596";

    /** Writes five records as one batch, so that a worker gets and acknowledges them together. */
    static void produce() {
        Map<String, Object> config = Map.of("bootstrap.servers", BROKER, "linger.ms", 60_000);
        try (var producer = new KafkaProducer<>(config, new StringSerializer(), new StringSerializer())) {
            for (int i = 0; i < 5; i++) producer.send(new ProducerRecord<>("jobs", "job"));
        }
    }

    /** Joins the group, accepts the records of one poll, and leaves. Returns their offsets. */
    static List<Long> work() {
        Map<String, Object> config = Map.of("bootstrap.servers", BROKER, "group.id", "workers");
        var offsets = new ArrayList<Long>();
        try (var worker = new KafkaShareConsumer<>(config, new StringDeserializer(), new StringDeserializer())) {
            worker.subscribe(List.of("jobs"));
            for (int i = 0; i < 120 && offsets.isEmpty(); i++) {
                worker.poll(Duration.ofSeconds(1)).forEach(record -> offsets.add(record.offset()));
            }
            worker.commitSync().values().forEach(error -> error.ifPresent(it -> { throw it; }));
        }
        return offsets;
    }

    public static void main(String[] arguments) throws Exception {
        var seen = new ArrayList<String>();
        try (var admin = Admin.create(Map.of("bootstrap.servers", BROKER, "default.api.timeout.ms", 300_000))) {
            admin.createTopics(List.of(new NewTopic("jobs", 1, (short) 1))).all().get();
            var group = new ConfigResource(ConfigResource.Type.GROUP, "workers");
            var reset = new ConfigEntry("share.auto.offset.reset", "earliest");
            var change = new AlterConfigOp(reset, AlterConfigOp.OpType.SET);
            admin.incrementalAlterConfigs(Map.of(group, List.of(change))).all().get();
            for (int round = 0; round < 2; round++) {
                produce();
                var accepted = work();
                // This would leave time for a write in the background.
                Thread.sleep(10_000);
                var listed = admin.listShareGroupOffsets(Map.of("workers", new ListShareGroupOffsetsSpec()));
                var info = listed.partitionsToOffsetInfo("workers").get().get(new TopicPartition("jobs", 0));
                seen.add("accepted " + accepted + ": start offset " + info.startOffset() + ", lag " + info.lag().get());
            }
        }
        seen.forEach(System.out::println);
        var expected = List.of(
            "accepted [0, 1, 2, 3, 4]: start offset 0, lag 0", "accepted [5, 6, 7, 8, 9]: start offset 5, lag 0");
        if (!seen.equals(expected)) throw new AssertionError("changed: it was " + expected);
    }
}
JAVA
"${java[@]}" Main.java
