import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;

/** The Java counterpart of python_clients.py. */
public class JavaClient {
    public static void main(String[] arguments) {
        Map<String, Object> settings = Map.of("bootstrap.servers", arguments[1], "isolation.level", arguments[2], "auto.offset.reset", "none");
        var consumer = new KafkaConsumer<>(settings, new ByteArrayDeserializer(), new ByteArrayDeserializer());
        var positions = new HashMap<TopicPartition, Long>();
        for (String start : Arrays.copyOfRange(arguments, 3, arguments.length)) {
            positions.put(new TopicPartition(start.split(":")[0], 0), Long.parseLong(start.split(":")[1]));
        }
        consumer.assign(positions.keySet());
        positions.forEach(consumer::seek);
        while (true) {
            for (var record : consumer.poll(Duration.ofMillis(100))) {
                System.out.println("record " + record.topic() + " " + record.offset() + " " + HexFormat.of().formatHex(record.key()));
            }
            for (var partition : consumer.assignment()) {
                long position = consumer.position(partition);
                if (positions.put(partition, position) != position) {
                    System.out.println("position " + partition.topic() + " " + position);
                }
            }
        }
    }
}
