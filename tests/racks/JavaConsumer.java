import java.io.BufferedOutputStream;
import java.io.PrintStream;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.time.Instant;
import java.time.temporal.ChronoUnit;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;

/** Like consumer.py, with the Java client. */
public class JavaConsumer {
    public static void main(String[] arguments) {
        Map<String, Object> settings =
            Map.of("bootstrap.servers", arguments[0], "client.rack", arguments[2], "auto.offset.reset", "none");
        var out = new PrintStream(new BufferedOutputStream(System.out));
        try (var consumer = new KafkaConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer())) {
            var partition = new TopicPartition(arguments[1], 0);
            consumer.assign(List.of(partition));
            consumer.seek(partition, 0);
            while (true) {
                var records = consumer.poll(Duration.ofSeconds(1));
                long nowUs = ChronoUnit.MICROS.between(Instant.EPOCH, Instant.now());
                for (var record : records) {
                    out.println(new String(record.value(), StandardCharsets.US_ASCII).trim() + " " + nowUs);
                }
                out.flush();
            }
        }
    }
}
