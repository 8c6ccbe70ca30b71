import java.io.FileReader;
import java.util.Properties;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.typeinfo.TypeInformation;
import org.apache.flink.api.common.typeinfo.Types;
import org.apache.flink.api.java.tuple.Tuple2;
import org.apache.flink.configuration.ConfigurationUtils;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.kafka.sink.KafkaRecordSerializationSchema;
import org.apache.flink.connector.kafka.sink.KafkaSink;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.connector.kafka.source.reader.deserializer.KafkaRecordDeserializationSchema;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.flink.util.Collector;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.producer.ProducerRecord;

/**
 * Writes the running sum of each key, in a local Flink cluster.
 * Arguments: properties file, input topic, output topic, bootstrap servers.
 */
public class FlinkSums {
    public static void main(String[] args) throws Exception {
        var settings = new Properties();
        settings.load(new FileReader(args[0]));
        var configuration = ConfigurationUtils.createConfiguration(settings);
        var flink = StreamExecutionEnvironment.createLocalEnvironment(2, configuration);

        var source = KafkaSource.<Tuple2<String, Long>>builder()
            .setBootstrapServers(args[3])
            .setTopics(args[1])
            .setGroupId("sums")
            .setDeserializer(new KeyAndNumber())
            .build();
        KafkaRecordSerializationSchema<Tuple2<String, Long>> records =
            (sum, context, timestamp) -> new ProducerRecord<>(args[2], sum.f0.getBytes(), sum.f1.toString().getBytes());
        var sink = KafkaSink.<Tuple2<String, Long>>builder()
            .setBootstrapServers(args[3])
            .setRecordSerializer(records)
            .setDeliveryGuarantee(DeliveryGuarantee.EXACTLY_ONCE)
            .setTransactionalIdPrefix("sums")
            .build();

        flink.fromSource(source, WatermarkStrategy.noWatermarks(), "input").keyBy(pair -> pair.f0).sum(1).sinkTo(sink);
        flink.execute();
    }

    static class KeyAndNumber implements KafkaRecordDeserializationSchema<Tuple2<String, Long>> {
        @Override
        public void deserialize(ConsumerRecord<byte[], byte[]> record, Collector<Tuple2<String, Long>> output) {
            output.collect(Tuple2.of(new String(record.key()), Long.parseLong(new String(record.value()))));
        }

        @Override
        public TypeInformation<Tuple2<String, Long>> getProducedType() {
            return Types.TUPLE(Types.STRING, Types.LONG);
        }
    }
}
