import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Scanner;
import org.apache.kafka.clients.consumer.ConsumerRecords;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.common.serialization.StringDeserializer;

/** The Java counterpart of librdkafka_client.py. */
public class JavaClient {
    public static void main(String[] args) {
        Map<String, Object> settings =
                Map.of("bootstrap.servers", args[0], "group.id", args[2], "share.acknowledgement.mode", "explicit");
        try (var consumer = new KafkaShareConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of(args[1]));
            ConsumerRecords<String, String> records = ConsumerRecords.empty();
            for (var commands = new Scanner(System.in); commands.hasNextLine(); System.out.println()) {
                if (commands.nextLine().equals("poll")) {
                    records = consumer.poll(Duration.ofSeconds(1));
                    records.forEach(record -> System.out.print(record.value() + " "));
                } else {
                    records.forEach(consumer::acknowledge);
                    for (var result : consumer.commitSync().values()) {
                        result.ifPresent(error -> System.out.print(error.getClass().getSimpleName()));
                    }
                }
            }
        }
    }
}
