import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.*;

/** Runs the Java client as a producer or a consumer. README.md describes the arguments and the output. */
public class JavaClient {
    public static void main(String[] arguments) throws Exception {
        String brokers = arguments[1];
        if (arguments[2].equals("produce")) {
            produce(brokers, arguments[3], arguments[4], Integer.parseInt(arguments[5]));
        } else {
            consume(brokers, arguments[3], List.of(arguments).subList(4, arguments.length));
        }
    }

    static void produce(String brokers, String mode, String topic, int partitions) throws Exception {
        boolean isTransactional = mode.equals("transactional");
        var settings = new HashMap<String, Object>();
        settings.put("bootstrap.servers", brokers);
        settings.put("enable.idempotence", !mode.equals("plain"));
        if (isTransactional) settings.put("transactional.id", topic);
        var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
        if (isTransactional) producer.initTransactions();

        var reporter = Executors.newSingleThreadExecutor();
        new BufferedReader(new InputStreamReader(System.in)).lines().forEach(key -> {
            if (isTransactional) {
                report(key, () -> transact(producer, topic, partitions, key));
            } else {
                var futures = send(producer, topic, partitions, key);
                reporter.execute(() -> report(key, () -> offsets(futures)));
            }
        });
        reporter.shutdown();
    }

    static List<Future<RecordMetadata>> send(Producer<String, String> producer, String topic, int count, String key) {
        var futures = new ArrayList<Future<RecordMetadata>>();
        for (int partition = 0; partition < count; partition++) {
            futures.add(producer.send(new ProducerRecord<>(topic, partition, key, key)));
        }
        return futures;
    }

    static String transact(Producer<String, String> producer, String topic, int count, String key) throws Exception {
        producer.beginTransaction();
        try {
            String offsets = offsets(send(producer, topic, count, key));
            producer.commitTransaction();
            return offsets;
        } catch (Exception error) {
            producer.abortTransaction();
            throw error;
        }
    }

    static String offsets(List<Future<RecordMetadata>> futures) throws Exception {
        var offsets = new StringJoiner(" ");
        for (var future : futures) offsets.add(Long.toString(future.get().offset()));
        return offsets.toString();
    }

    static void report(String key, Callable<String> offsets) {
        try {
            System.out.println("sent " + key + " " + offsets.call());
        } catch (Exception error) {
            System.out.println("failed " + key + " " + error);
        }
    }

    static void consume(String brokers, String group, List<String> topics) {
        Map<String, Object> settings =
            Map.of("bootstrap.servers", brokers, "group.id", group, "auto.offset.reset", "earliest");
        var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new ByteArrayDeserializer());
        consumer.subscribe(topics, new ConsumerRebalanceListener() {
            public void onPartitionsAssigned(Collection<TopicPartition> partitions) { System.out.println("joined"); }
            public void onPartitionsRevoked(Collection<TopicPartition> partitions) {}
        });

        while (true) {
            for (var record : consumer.poll(Duration.ofSeconds(1))) System.out.println("record " + record.key());
        }
    }
}
