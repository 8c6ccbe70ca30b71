import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.regex.Pattern;
import javax.security.auth.login.Configuration;
import kafka.integration.KafkaServerTestHarness;
import kafka.server.KRaftQuorumImplementation;
import kafka.server.KafkaBroker;
import kafka.server.KafkaConfig;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.metadata.storage.Formatter;
import scala.jdk.javaapi.CollectionConverters;

/** Gives a Walrus cluster to Kafka's older tests, which inherit their brokers from `KafkaServerTestHarness`. */
public class HarnessTests {
    private static final Pattern SCRAM_USER = Pattern.compile("name=(.*),password=(.*)]");

    private WalrusCluster cluster;

    /**
     * Replaces the start of the controller. It starts all nodes, because one alone could not become ready. A test
     * that does not name its brokers in advance can create a single one.
     */
    public static KRaftQuorumImplementation quorum(Object test) throws Exception {
        var fixture = new HarnessTests();
        if (test instanceof KafkaServerTestHarness harness) {
            var brokers = CollectionConverters.asJava(harness.configs()).stream().map(HarnessTests::settings).toList();
            fixture.start(brokers, users(harness, brokers.get(0)));
        }
        return StandIns.standIn(KRaftQuorumImplementation.class, Map.of(
            "controllerServer", none -> StandIns.controller(fixture.cluster),
            "createBroker", args -> fixture.createBroker((KafkaConfig) args[0], (Boolean) args[2]),
            "shutdown", none -> {
                if (fixture.cluster != null) fixture.cluster.close();
                return null;
            }));
    }

    private void start(List<Map<String, String>> brokers, Map<String, String> users) throws Exception {
        var created = new WalrusCluster(brokers, users);
        try {
            created.start();
        } catch (Exception | AssertionError error) {
            created.close();
            throw error;
        }
        cluster = created;
    }

    private KafkaBroker createBroker(KafkaConfig config, boolean starts) throws Exception {
        if (cluster == null) start(List.of(settings(config)), Map.of());
        Node node = cluster.node(config.brokerId());
        node.settings = new Settings(settings(config));
        if (starts) cluster.start(node);
        return StandIns.broker(cluster, node);
    }

    private static Map<String, String> settings(KafkaConfig config) {
        Map<String, String> settings = new HashMap<>();
        config.originals().forEach((name, value) ->
            settings.put(name, value instanceof Class<?> type ? type.getName() : String.valueOf(value)));
        return settings;
    }

    /** Returns the passwords that Kafka would find in its JAAS file for PLAIN, and in its metadata for SCRAM. */
    private static Map<String, String> users(KafkaServerTestHarness harness, Map<String, String> settings) {
        Map<String, String> users = new HashMap<>();
        if (!settings.containsKey("sasl.enabled.mechanisms")) return users;
        for (String section : List.of("KafkaServer", harness.listenerName().value().toLowerCase() + ".KafkaServer")) {
            var modules = Configuration.getConfiguration().getAppConfigurationEntry(section);
            if (modules == null) continue;
            for (var module : modules) {
                module.getOptions().forEach((name, password) -> {
                    if (name.startsWith("user_")) users.put(name.substring("user_".length()), (String) password);
                });
            }
        }
        harness.addFormatterSettings(new Formatter() {
            @Override
            public Formatter setScramArguments(List<String> arguments) {
                arguments.stream().flatMap(argument -> SCRAM_USER.matcher(argument).results())
                    .forEach(user -> users.put(user.group(1), user.group(2)));
                return this;
            }
        });
        return users;
    }

    /** The callers ignore the leaders that Kafka's method returns. */
    public static scala.collection.immutable.Map<Object, Object> createInternalTopic(String name) throws Exception {
        WalrusCluster.current().createInternalTopic(name);
        return null;
    }

    public static void awaitDeletion(String topic) throws InterruptedException {
        WalrusCluster.current().awaitPartitions(topic, 0);
    }

    public static void awaitMetadata() throws Exception {
        WalrusCluster.current().awaitMetadata();
    }

    /** Returns the id of the broker that leads a partition, once a running one does. */
    public static int awaitLeader(TopicPartition wanted) throws InterruptedException {
        var cluster = WalrusCluster.current();
        int[] leader = {-1};
        WalrusCluster.await(wanted + " has a leader", () -> {
            leader[0] = cluster.any().topic(wanted.topic()).partitions().stream()
                .filter(partition -> partition.partitionIndex() == wanted.partition())
                .mapToInt(partition -> partition.leaderId()).findAny().orElse(-1);
            return leader[0] >= 0 && cluster.node(leader[0]).runs();
        });
        return leader[0];
    }

    public static void killAll() throws InterruptedException {
        Thread.interrupted();
        WalrusCluster.current().killAll();
    }
}
