import java.io.FileReader;
import java.util.Properties;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.kstream.Materialized;
import org.apache.kafka.streams.processor.StateRestoreListener;

/** Writes the running sum of each key, with Kafka Streams. Arguments: properties file, input topic, output topic. */
public class StreamsSums {
    public static void main(String[] args) throws Exception {
        var settings = new Properties();
        settings.load(new FileReader(args[0]));
        settings.put("default.key.serde", Serdes.StringSerde.class);
        settings.put("default.value.serde", Serdes.StringSerde.class);

        // The repartition topic makes Streams read its own transactions, and delete the records that it has read.
        var builder = new StreamsBuilder();
        builder.<String, String>stream(args[1])
            .repartition()
            .groupByKey()
            .reduce((sum, value) -> Long.toString(Long.parseLong(sum) + Long.parseLong(value)), Materialized.as("sums"))
            .toStream()
            .to(args[2]);

        var streams = new KafkaStreams(builder.build(), settings);
        streams.setGlobalStateRestoreListener(new PrintRestores());
        streams.setStateListener((state, previous) -> {
            if (state == KafkaStreams.State.ERROR) {
                Runtime.getRuntime().halt(1);
            }
        });
        streams.start();
    }

    static class PrintRestores implements StateRestoreListener {
        @Override
        public void onRestoreStart(TopicPartition partition, String store, long start, long end) {}

        @Override
        public void onBatchRestored(TopicPartition partition, String store, long end, long count) {}

        @Override
        public void onRestoreEnd(TopicPartition partition, String store, long count) {
            System.out.println("restored " + count + " records from " + partition);
        }
    }
}
