package example;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Set;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;
import org.junit.jupiter.api.AutoClose;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.testcontainers.kafka.KafkaContainer;
import org.testcontainers.utility.DockerImageName;

class OrdersTest {
    @AutoClose
    final KafkaContainer kafka =
            new KafkaContainer(DockerImageName.parse("walrus-kafka").asCompatibleSubstituteFor("apache/kafka"));

    @BeforeEach
    void startBroker() {
        kafka.start();
    }

    @Test
    void aGroupReadsAnOrderAndCommitsIt() throws Exception {
        Map<String, Object> producerConfig = Map.of("bootstrap.servers", kafka.getBootstrapServers());
        try (var producer = new KafkaProducer<>(producerConfig, new StringSerializer(), new StringSerializer())) {
            producer.send(new ProducerRecord<>("orders", "order-1", "two herrings")).get();
        }

        Map<String, Object> consumerConfig = Map.of(
                "bootstrap.servers", kafka.getBootstrapServers(), "group.id", "billing", "auto.offset.reset", "earliest");
        try (var consumer = new KafkaConsumer<>(consumerConfig, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of("orders"));
            var records = consumer.poll(Duration.ofSeconds(30));
            assertEquals(1, records.count());
            assertEquals("two herrings", records.iterator().next().value());
            consumer.commitSync();
            var partition = new TopicPartition("orders", 0);
            assertEquals(1, consumer.committed(Set.of(partition)).get(partition).offset());
        }
    }
}
