import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import java.util.TreeSet;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.IntegerDeserializer;
import org.apache.kafka.common.serialization.IntegerSerializer;

/**
 * Exercises a broker with the Java client's defaults: creates a topic, produces, consumes some records in a group,
 * and resumes with another consumer of that group.
 *
 * <p>Run: {@code java -cp 'DIR/*' GroupResumes.java ADDRESS}. Fails if a record is missing or duplicated.
 */
public class GroupResumes {
    private static final String TOPIC = "java";
    private static final int RECORDS = 1_000;

    public static void main(String[] args) throws Exception {
        Properties settings = new Properties();
        settings.put("bootstrap.servers", args[0]);
        try (Admin admin = Admin.create(settings)) {
            admin.createTopics(List.of(new NewTopic(TOPIC, 3, (short) 1))).all().get();
        }
        produce(settings);
        TreeSet<Integer> seen = new TreeSet<>();
        read(settings, seen, RECORDS / 3);
        read(settings, seen, RECORDS);
        if (seen.first() != 0 || seen.last() != RECORDS - 1) {
            throw new AssertionError("other records than were sent: " + seen);
        }
    }

    private static void produce(Properties settings) {
        try (var producer = new KafkaProducer<>(settings, new IntegerSerializer(), new IntegerSerializer())) {
            for (int value = 0; value < RECORDS; value++) {
                producer.send(new ProducerRecord<>(TOPIC, value, value), (sent, error) -> {
                    if (error != null) {
                        error.printStackTrace();
                        System.exit(1);
                    }
                });
            }
        }
    }

    /** Reads as a new member of the group until {@code seen} has {@code enough} records. */
    private static void read(Properties settings, TreeSet<Integer> seen, int enough) {
        Properties all = new Properties();
        all.putAll(settings);
        all.putAll(Map.of("group.id", "readers", "auto.offset.reset", "earliest", "max.poll.records", 50));
        try (var consumer = new KafkaConsumer<>(all, new IntegerDeserializer(), new IntegerDeserializer())) {
            consumer.subscribe(List.of(TOPIC));
            while (seen.size() < enough) {
                for (ConsumerRecord<Integer, Integer> record : consumer.poll(Duration.ofSeconds(1))) {
                    if (!seen.add(record.value())) {
                        throw new AssertionError(record.value() + " came twice");
                    }
                }
            }
            consumer.commitSync();
        }
    }
}
