import java.io.BufferedReader;
import java.io.FileReader;
import java.io.InputStreamReader;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.List;
import java.util.Properties;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * The Java client of the suite. Each line of input is the path of a client's properties, a topic and a group, separated by
 * tabs. Each line of output is "OK" and the values that were read back, or an exception and its causes.
 */
public class JavaClient {
    static final int RECORDS = 30;
    static final Duration TIMEOUT = Duration.ofSeconds(30);

    public static void main(String[] arguments) throws Exception {
        var input = new BufferedReader(new InputStreamReader(System.in));
        System.out.println("ready");
        for (String line; (line = input.readLine()) != null; ) {
            String[] job = line.split("\t");
            var settings = new Properties();
            try (var file = new FileReader(job[0])) {
                settings.load(file);
                produce(settings, job[1]);
                System.out.println("OK " + String.join(" ", consume(settings, job[1], job[2])));
            } catch (Exception error) {
                var causes = new ArrayList<String>();
                for (Throwable cause = error; cause != null; cause = cause.getCause()) {
                    causes.add(cause.toString().replace('\n', ' '));
                }
                System.out.println(String.join("; ", causes));
            }
        }
    }

    static void produce(Properties settings, String topic) throws Exception {
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            for (int number = 0; number < RECORDS; number++) {
                producer.send(new ProducerRecord<>(topic, "" + number, "" + number)).get();
            }
        }
    }

    static List<String> consume(Properties settings, String topic, String group) {
        settings.put("group.id", group);
        settings.put("auto.offset.reset", "earliest");
        var values = new ArrayList<String>();
        try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of(topic));
            var deadline = Instant.now().plus(TIMEOUT);
            while (values.size() < RECORDS && Instant.now().isBefore(deadline)) {
                consumer.poll(Duration.ofMillis(100)).forEach(record -> values.add(record.value()));
            }
            consumer.commitSync();
        }
        return values;
    }
}
