import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.serialization.StringDeserializer;

/**
 * Usage: ADDRESS TOPIC GROUP PROTOCOL COUNT. Prints the partition and the offset of COUNT records, commits, prints
 * "done", and stays in the group until stdin is closed.
 */
public class GroupReader {
    public static void main(String[] arguments) throws Exception {
        Map<String, Object> settings = Map.of(
            "bootstrap.servers", arguments[0], "group.id", arguments[2], "group.protocol", arguments[3],
            "enable.auto.commit", false, "auto.offset.reset", "earliest", "isolation.level", "read_committed",
            "max.poll.records", 1);
        try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of(arguments[1]));
            long deadline = System.nanoTime() + Duration.ofMinutes(5).toNanos();
            int remaining = Integer.parseInt(arguments[4]);
            while (remaining > 0 && System.nanoTime() < deadline) {
                for (var record : consumer.poll(Duration.ofSeconds(1))) {
                    System.out.println(record.partition() + " " + record.offset());
                    remaining--;
                }
            }
            consumer.commitSync();
            System.out.println("done");
            System.in.read();
        }
    }
}
