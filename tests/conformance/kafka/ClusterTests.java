import java.lang.reflect.InvocationHandler;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.util.ArrayList;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.TreeMap;
import kafka.server.KafkaBroker;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.CreateTopicsResult;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.GroupProtocol;
import org.apache.kafka.common.KafkaFuture;
import org.apache.kafka.common.internals.Topic;
import org.apache.kafka.common.security.auth.SecurityProtocol;
import org.apache.kafka.common.test.ClusterInstance;
import org.apache.kafka.common.test.api.ClusterConfig;
import org.apache.kafka.common.test.api.Type;
import org.junit.jupiter.api.extension.AfterEachCallback;
import org.junit.jupiter.api.extension.BeforeEachCallback;
import org.junit.jupiter.api.extension.ConditionEvaluationResult;
import org.junit.jupiter.api.extension.ExecutionCondition;
import org.junit.jupiter.api.extension.Extension;
import org.junit.jupiter.api.extension.ExtensionContext;
import org.junit.jupiter.api.extension.ParameterContext;
import org.junit.jupiter.api.extension.support.TypeBasedParameterResolver;
import org.opentest4j.TestAbortedException;

/** Gives a Walrus cluster to Kafka's newer tests, which receive a `ClusterInstance`. */
public class ClusterTests implements InvocationHandler {
    private final ClusterConfig config;
    private final boolean combined;
    private final Map<Integer, KafkaBroker> brokers = new TreeMap<>();
    private WalrusCluster cluster;
    private boolean started;
    private boolean stopped;

    private ClusterTests(ClusterConfig config, boolean combined) {
        this.config = config;
        this.combined = combined;
    }

    /** Replaces the JUnit extensions that start and stop Kafka for one invocation of a test. */
    public static List<Extension> extensions(ClusterConfig config, boolean combined) {
        var handler = new ClusterTests(config, combined);
        ClusterInstance instance = proxy(ClusterInstance.class, handler);
        // Kafka repeats many tests with the controller in a broker's process. Here that would count one test twice.
        ExecutionCondition once = test -> combined && config.clusterTypes().contains(Type.KRAFT)
            ? ConditionEvaluationResult.disabled(Launcher.UNWANTED) : ConditionEvaluationResult.enabled("");
        BeforeEachCallback before = test -> {
            handler.create();
            if (config.isAutoStart()) instance.start();
        };
        AfterEachCallback after = test -> instance.stop();
        var resolver = new TypeBasedParameterResolver<ClusterInstance>() {
            @Override
            public ClusterInstance resolveParameter(ParameterContext parameter, ExtensionContext test) {
                return instance;
            }
        };
        return List.of(once, before, after, resolver);
    }

    private static <T> T proxy(Class<T> type, InvocationHandler handler) {
        return type.cast(Proxy.newProxyInstance(type.getClassLoader(), new Class<?>[] {type}, handler));
    }

    private void create() throws Exception {
        config.features().forEach((feature, level) -> {
            // Clients choose the transaction version by the versions of their requests.
            if (level == 0 && !feature.featureName().startsWith("transaction")) {
                throw new TestAbortedException("turns off " + feature.featureName());
            }
            Findings.current().ignoreSetting(feature.featureName() + "=" + level);
        });
        String listener = config.brokerListenerName().value();
        SecurityProtocol protocol = config.brokerSecurityProtocol();
        Map<String, String> common = new HashMap<>(Map.of("listeners", listener + "://localhost:0",
            "inter.broker.listener.name", listener,
            "listener.security.protocol.map", "CONTROLLER:PLAINTEXT," + listener + ":" + protocol));
        if (protocol == SecurityProtocol.SASL_PLAINTEXT) {
            common.putAll(Map.of("sasl.enabled.mechanisms", "PLAIN", "sasl.mechanism.inter.broker.protocol", "PLAIN"));
        }
        common.putAll(config.serverProperties());
        List<Map<String, String>> settings = new ArrayList<>();
        for (int id = 0; id < config.numBrokers(); id++) {
            settings.add(new HashMap<>(common));
            settings.get(id).putAll(config.perServerOverrideProperties().getOrDefault(id, Map.of()));
        }
        if (config.numDisksPerBroker() > 1) Findings.current().ignoreSetting("log.dirs");
        cluster = new WalrusCluster(settings, Map.of());
        for (Node node : cluster.nodes) brokers.put(node.brokerId, StandIns.broker(cluster, node));
    }

    @Override
    public Object invoke(Object proxy, Method method, Object[] args) throws Throwable {
        switch (method.getName()) {
            case "toString": return "Walrus";
            case "hashCode": return System.identityHashCode(proxy);
            case "type": return combined ? Type.CO_KRAFT : Type.KRAFT;
            case "config": return config;
            case "setClientSslConfig": return args[0];
            case "clientListener": return config.brokerListenerName();
            case "bootstrapServers": return cluster.bootstrapServers(config.brokerListenerName().value());
            case "supportedGroupProtocols": return Set.of(GroupProtocol.CLASSIC, GroupProtocol.CONSUMER);
            case "firstFatalException", "firstNonFatalException": return Optional.empty();
            case "clusterId": return cluster.any().metadata(List.of()).clusterId();
            case "brokers": return brokers;
            case "controllers": return Map.of(StandIns.CONTROLLER_ID, StandIns.controller(cluster));
            case "controllerIds": return Set.of(StandIns.CONTROLLER_ID);
            case "started": return started;
            case "stopped": return stopped;
            case "admin": return withoutInternalTopics((Admin) InvocationHandler.invokeDefault(proxy, method, args));
            default: break;
        }
        switch (method.getName()) {
            case "start" -> {
                if (!started) cluster.start();
                started = true;
            }
            case "stop" -> {
                if (cluster != null && !stopped) cluster.close();
                stopped = true;
            }
            case "shutdownBroker" -> cluster.stop(cluster.node((Integer) args[0]));
            case "startBroker" -> cluster.start(cluster.node((Integer) args[0]));
            case "waitForReadyBrokers" -> cluster.awaitReady();
            case "ensureConsistentMetadata" -> cluster.awaitMetadata();
            case "waitForTopic" -> cluster.awaitPartitions((String) args[0], (Integer) args[1]);
            case "waitTopicDeletion" -> cluster.awaitPartitions((String) args[0], 0);
            default -> {
                if (!method.isDefault()) throw StandIns.internals(method.getName());
                return InvocationHandler.invokeDefault(proxy, method, args);
            }
        }
        return null;
    }

    /** Returns a client that leaves the creation of an internal topic to the cluster. */
    private Admin withoutInternalTopics(Admin admin) {
        return proxy(Admin.class, (proxy, method, args) -> {
            if (method.getName().equals("createTopics") && !((Collection<?>) args[0]).isEmpty()
                && ((Collection<?>) args[0]).stream().allMatch(topic -> Topic.isInternal(((NewTopic) topic).name()))) {
                for (Object topic : (Collection<?>) args[0]) cluster.createInternalTopic(((NewTopic) topic).name());
                StandIns.Answer done = none -> KafkaFuture.completedFuture(null);
                return StandIns.standIn(CreateTopicsResult.class, Map.of("all", done, "topicId", done));
            }
            try {
                return method.invoke(admin, args);
            } catch (InvocationTargetException error) {
                throw error.getCause();
            }
        });
    }
}
