import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.metrics.*;
import org.apache.kafka.common.serialization.*;

/**
 * The Java counterpart of librdkafka_client.py. It also has the command "measure N", which writes N records one at a time.
 * For each that was retried, it prints the number of rejections, and the milliseconds until the acknowledgement from the
 * first rejection and from send().
 */
public class JavaClient {
    static final int BATCH_RECORDS = 10;

    public static void main(String[] arguments) throws Exception {
        String brokers = arguments[0], topic = arguments[1];
        var producer = new KafkaProducer<>(Map.of("bootstrap.servers", brokers, "linger.ms", 0), new StringSerializer(), new StringSerializer());
        var consumers = new ArrayList<KafkaConsumer<String, String>>();
        var input = new BufferedReader(new InputStreamReader(System.in));
        int written = 0;
        for (String line; (line = input.readLine()) != null; System.out.println("done")) {
            String command = line.split(" ")[0];
            int count = Integer.parseInt(line.split(" ")[1]);
            if (command.equals("measure")) {
                measure(producer, topic, count);
                continue;
            }
            if (consumers.isEmpty()) {
                describeInPages(brokers);
                consumers.addAll(List.of(consumer(brokers, topic + "-member"), consumer(brokers, topic + "-assigned")));
                consumers.get(0).subscribe(List.of(topic));
                consumers.get(1).assign(List.of(new TopicPartition(topic, 0)));
            }
            for (int end = written + count; written < end; written += BATCH_RECORDS) {
                var sent = new ArrayList<Future<RecordMetadata>>();
                for (int number = written; number < written + BATCH_RECORDS; number++)
                    sent.add(producer.send(new ProducerRecord<>(topic, Integer.toString(number))));
                for (var future : sent) future.get();
                if (command.equals("exchange"))
                    for (var consumer : consumers) expect(consumer, written);
            }
            if (command.equals("exchange")) consumers.get(0).commitSync();
        }
    }

    static KafkaConsumer<String, String> consumer(String brokers, String group) {
        Map<String, Object> config = Map.of("bootstrap.servers", brokers, "group.id", group, "auto.offset.reset", "none", "enable.auto.commit", false);
        return new KafkaConsumer<>(config, new StringDeserializer(), new StringDeserializer());
    }

    static void expect(KafkaConsumer<String, String> consumer, int first) {
        for (int number = first; number < first + BATCH_RECORDS; )
            for (var record : consumer.poll(Duration.ofSeconds(1)))
                if (Integer.parseInt(record.value()) != number++)
                    throw new AssertionError("got " + record.value() + " instead of " + (number - 1));
    }

    /** The admin client prefers DescribeTopicPartitions to Metadata, and must get the same from small pages. */
    static void describeInPages(String brokers) throws Exception {
        try (var admin = Admin.create(Map.of("bootstrap.servers", brokers))) {
            var counts = Map.of("a", 4, "b", 2, "c", 7);
            admin.createTopics(counts.keySet().stream().map(name -> new NewTopic(name, counts.get(name), (short) 3)).toList()).all().get();
            var described = admin.describeTopics(counts.keySet(), new DescribeTopicsOptions().partitionSizeLimitPerResponse(3));
            described.allTopicNames().get().forEach((name, topic) -> {
                if (topic.partitions().size() != counts.get(name) || topic.partitions().get(0).elr() == null)
                    throw new AssertionError("got " + topic);
            });
        }
    }

    static void measure(KafkaProducer<String, String> producer, String topic, int count) throws Exception {
        // The producer has no callback for a retry, but records one in this sensor as soon as it sees the rejection.
        var rejections = new ConcurrentLinkedQueue<Long>();
        var field = KafkaProducer.class.getDeclaredField("metrics");
        field.setAccessible(true);
        var metrics = (Metrics) field.get(producer);
        metrics.getSensor("record-retries").add(metrics.metricName("rejections", "test"), new MeasurableStat() {
            public void record(MetricConfig config, double value, long timeMs) { rejections.add(System.nanoTime()); }
            public double measure(MetricConfig config, long now) { return 0; }
        });
        for (int number = 0; number < count; number++) {
            long sent = System.nanoTime();
            producer.send(new ProducerRecord<>(topic, Integer.toString(number))).get();
            long done = System.nanoTime();
            if (!rejections.isEmpty())
                System.out.println("retried " + rejections.size() + " " + (done - rejections.peek()) / 1e6 + " " + (done - sent) / 1e6);
            rejections.clear();
        }
    }
}
