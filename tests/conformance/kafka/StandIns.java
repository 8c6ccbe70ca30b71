import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Properties;
import java.util.concurrent.CompletableFuture;
import kafka.server.BrokerServer;
import kafka.server.ControllerServer;
import kafka.server.KafkaConfig;
import org.apache.kafka.common.IsolationLevel;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.Uuid;
import org.apache.kafka.common.acl.AclBinding;
import org.apache.kafka.common.acl.AclBindingFilter;
import org.apache.kafka.common.message.CreateAclsRequestData;
import org.apache.kafka.common.message.DeleteAclsRequestData;
import org.apache.kafka.common.message.ListOffsetsRequestData.ListOffsetsPartition;
import org.apache.kafka.common.message.ListOffsetsRequestData.ListOffsetsTopic;
import org.apache.kafka.common.network.ListenerName;
import org.apache.kafka.common.protocol.Errors;
import org.apache.kafka.common.requests.AbstractRequest;
import org.apache.kafka.common.requests.CreateAclsRequest;
import org.apache.kafka.common.requests.DeleteAclsRequest;
import org.apache.kafka.common.requests.DescribeAclsRequest;
import org.apache.kafka.common.requests.DescribeAclsResponse;
import org.apache.kafka.common.requests.ListOffsetsRequest;
import org.apache.kafka.common.requests.ListOffsetsResponse;
import org.apache.kafka.controller.ResultOrError;
import org.apache.kafka.metadata.BrokerState;
import org.apache.kafka.metadata.LeaderAndIsr;
import org.apache.kafka.server.authorizer.Authorizer;
import org.mockito.Mockito;
import scala.jdk.javaapi.OptionConverters;

/**
 * Objects that look like Kafka's brokers and its controller to a test. They answer what the wire protocol can tell.
 * Any other call ends the test, which then counts as dependent on Kafka's internals.
 */
class StandIns {
    static final int CONTROLLER_ID = 3000;

    interface Answer {
        Object to(Object[] arguments) throws Exception;
    }

    /** Returns an `Error`, because the tests retry after most exceptions. */
    static Error internals(String path) {
        Findings.current().useInternals(path);
        return new Error("the fixture has no " + path);
    }

    /** `answers` has the calls by their path from the object, such as `socketServer.boundPort`. */
    static <T> T standIn(Class<T> type, Map<String, Answer> answers) {
        return standIn(type, "", answers);
    }

    private static <T> T standIn(Class<T> type, String prefix, Map<String, Answer> answers) {
        return Mockito.mock(type, Mockito.withSettings().stubOnly().defaultAnswer(call -> {
            String path = prefix + call.getMethod().getName();
            Class<?> result = call.getMethod().getReturnType();
            if (call.getMethod().getName().equals("toString")) return type.getSimpleName();
            if (answers.containsKey(path)) {
                // Kafka is moving from Scala's options to Java's.
                Object answer = answers.get(path).to(call.getArguments());
                return result == scala.Option.class ? OptionConverters.toScala((Optional<?>) answer) : answer;
            }
            if (answers.keySet().stream().noneMatch(known -> known.startsWith(path + "."))) throw internals(path);
            return standIn(result, path + ".", answers);
        }));
    }

    static BrokerServer broker(WalrusCluster cluster, Node node) {
        KafkaConfig config = config(node);
        Map<String, Answer> answers = authorizer(cluster, node);
        for (String server : List.of("", "socketServer.")) {
            answers.put(server + "config", none -> config);
            answers.put(server + "boundPort", args -> node.port(((ListenerName) args[0]).value()));
        }
        answers.put("isShutdown", none -> !node.runs());
        answers.put("brokerState", none -> node.runs() ? BrokerState.RUNNING : BrokerState.NOT_RUNNING);
        answers.put("clusterId", none -> node.metadata(List.of()).clusterId());
        answers.put("startup", none -> {
            cluster.start(node);
            return null;
        });
        answers.put("shutdown", none -> {
            cluster.stop(node);
            return null;
        });
        answers.put("awaitShutdown", none -> null);
        // The fixture has waited for the node already.
        answers.put("lifecycleManager.initialUnfenceFuture", none -> CompletableFuture.completedFuture(null));
        answers.put("replicaManager.localLog", args -> Optional.of(standIn(logClass(),
            Map.of("logStartOffset", none -> logStartOffset(cluster, (TopicPartition) args[0])))));
        for (String cache : List.of("metadataCache.", "dataPlaneRequestProcessor.metadataCache.")) {
            answers.put(cache + "getAliveBrokerNodes", none -> List.copyOf(node.metadata(List.of()).brokers()));
            answers.put(cache + "hasAliveBroker", args -> node.metadata(List.of()).brokersById().containsKey(args[0]));
            answers.put(cache + "contains", args -> !node.topic((String) args[0]).partitions().isEmpty());
            answers.put(cache + "getTopicId", args -> node.topic((String) args[0]).topicId());
            answers.put(cache + "numPartitions",
                args -> Optional.of(node.topic((String) args[0]).partitions().size()).filter(count -> count > 0));
            // Some tests ask a stopped broker, whose cache Kafka keeps.
            answers.put(cache + "getLeaderAndIsr", args -> (node.runs() ? node : cluster.any()).topic((String) args[0])
                .partitions().stream().filter(partition -> args[1].equals(partition.partitionIndex())).findAny()
                .map(partition -> new LeaderAndIsr(partition.leaderId(), partition.isrNodes())));
        }
        return standIn(BrokerServer.class, answers);
    }

    /** The class has moved since 4.0. */
    private static Class<?> logClass() throws ClassNotFoundException {
        try {
            return Class.forName("kafka.log.UnifiedLog");
        } catch (ClassNotFoundException moved) {
            return Class.forName("org.apache.kafka.storage.internals.log.UnifiedLog");
        }
    }

    private static long logStartOffset(WalrusCluster cluster, TopicPartition partition) throws InterruptedException {
        var earliest = new ListOffsetsPartition().setPartitionIndex(partition.partition())
            .setTimestamp(ListOffsetsRequest.EARLIEST_TIMESTAMP);
        var topic = new ListOffsetsTopic().setName(partition.topic()).setPartitions(List.of(earliest));
        var request = ListOffsetsRequest.Builder.forConsumer(false, IsolationLevel.READ_UNCOMMITTED);
        ListOffsetsResponse response = cluster.node(HarnessTests.awaitLeader(partition))
            .ask(request.setTargetTimes(List.of(topic)).build());
        return response.topics().get(0).partitions().get(0).offset();
    }

    private static KafkaConfig config(Node node) {
        String id = String.valueOf(node.brokerId);
        var properties = new Properties();
        properties.putAll(node.settings.all());
        // Tests read the sizes of the internal topics from here, so these are the real ones.
        properties.putAll(Map.of("process.roles", "broker", "node.id", id, "broker.id", id,
            "controller.listener.names", "CONTROLLER", "controller.quorum.voters", CONTROLLER_ID + "@localhost:1",
            "offsets.topic.num.partitions", "16", "transaction.state.log.num.partitions", "16"));
        return KafkaConfig.fromProps(properties, false);
    }

    static ControllerServer controller(WalrusCluster cluster) {
        Map<String, Answer> answers = authorizer(cluster, cluster.nodes.get(0));
        answers.put("controller.isActive", none -> true);
        answers.put("controller.findAllTopicIds", none -> {
            Map<String, Uuid> ids = new HashMap<>();
            cluster.any().metadata(null).data().topics().forEach(topic -> ids.put(topic.name(), topic.topicId()));
            return CompletableFuture.completedFuture(ids);
        });
        answers.put("controller.findTopicIds", args -> {
            Map<Object, ResultOrError<Uuid>> ids = new HashMap<>();
            for (Object name : (Collection<?>) args[1]) {
                ids.put(name, new ResultOrError<>(cluster.any().topic((String) name).topicId()));
            }
            return CompletableFuture.completedFuture(ids);
        });
        return standIn(ControllerServer.class, answers);
    }

    /** Returns the calls with which a test reaches a server's authorizer, to set up its ACLs. */
    @SuppressWarnings("unchecked")
    private static Map<String, Answer> authorizer(WalrusCluster cluster, Node node) {
        Answer authorizer = none -> standIn(Authorizer.class, Map.of(
            "acls", args -> {
                var request = new DescribeAclsRequest.Builder((AclBindingFilter) args[0]);
                DescribeAclsResponse response = node.ask(request.build());
                response.error().error().maybeThrow();
                return DescribeAclsResponse.aclBindings(response.acls());
            },
            "createAcls", args -> change(cluster, new CreateAclsRequest.Builder(new CreateAclsRequestData()
                .setCreations(((List<AclBinding>) args[1]).stream().map(CreateAclsRequest::aclCreation).toList()))),
            "deleteAcls", args -> change(cluster, new DeleteAclsRequest.Builder(new DeleteAclsRequestData()
                .setFilters(((List<AclBindingFilter>) args[1]).stream()
                    .map(DeleteAclsRequest::deleteAclsFilter).toList())))));
        Map<String, Answer> answers = new HashMap<>();
        answers.put("authorizer", none -> Optional.of(authorizer.to(none)));
        answers.put("authorizerPlugin", none -> Optional.of(
            standIn(Class.forName("org.apache.kafka.common.internals.Plugin"), Map.of("get", authorizer))));
        return answers;
    }

    /** Throws the first error of a change. The callers look for nothing else in the results, so it returns none. */
    private static List<Object> change(WalrusCluster cluster, AbstractRequest.Builder<?> request) throws Exception {
        cluster.any().ask(request.build()).errorCounts().keySet().forEach(Errors::maybeThrow);
        cluster.awaitMetadata();
        return List.of();
    }
}
