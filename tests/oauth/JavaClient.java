import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** Produces and consumes with the Java client. See clients.py for the arguments and the output. */
public class JavaClient {
    private static final String PACKAGE = "org.apache.kafka.common.security.oauthbearer.";

    public static void main(String[] args) throws Exception {
        String name = args[0];
        System.setProperty("org.apache.kafka.sasl.oauthbearer.allowed.urls", args[3]);
        var settings = new HashMap<String, Object>();
        settings.put("bootstrap.servers", args[1]);
        settings.put("security.protocol", "SASL_SSL");
        settings.put("ssl.truststore.type", "PEM");
        settings.put("ssl.truststore.location", args[2]);
        settings.put("sasl.mechanism", "OAUTHBEARER");
        settings.put("sasl.jaas.config", PACKAGE + "OAuthBearerLoginModule required;");
        settings.put("sasl.login.callback.handler.class", PACKAGE + "OAuthBearerLoginCallbackHandler");
        settings.put("sasl.oauthbearer.token.endpoint.url", args[3]);
        settings.put("sasl.oauthbearer.client.credentials.client.id", name);
        settings.put("sasl.oauthbearer.client.credentials.client.secret", args[4]);
        settings.put("group.id", name);
        settings.put("auto.offset.reset", "earliest");
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
                var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of(name));
            long end = System.nanoTime() + Duration.ofSeconds(Long.parseLong(args[5])).toNanos();
            int count = 0;
            for (; System.nanoTime() < end; count++) {
                String value = Integer.toString(count);
                producer.send(new ProducerRecord<>(name, value)).get();
                var values = new ArrayList<String>();
                consumer.poll(Duration.ofSeconds(30)).forEach(record -> values.add(record.value()));
                if (!values.equals(List.of(value))) {
                    throw new AssertionError("expected record " + value + ", but got " + values);
                }
                Thread.sleep(100);
            }
            System.out.println(count);
        }
    }
}
