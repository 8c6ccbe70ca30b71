import java.nio.file.*;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.ExecutionException;
import java.util.stream.Collectors;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.*;
import org.apache.kafka.common.acl.*;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.errors.SecurityDisabledException;
import org.apache.kafka.common.quota.*;
import org.apache.kafka.common.serialization.StringDeserializer;

/** Makes the calls of Kafka UI. Arguments: BROKERS [SECURITY_DIR]. See __main__.py for the expected data. */
public class JavaClient {
    static final List<Integer> NODES = List.of(1, 2, 3);
    static final TopicPartition FILLED = new TopicPartition("orders", 0);
    static final TopicPartition EMPTY = new TopicPartition("orders", 1);
    static final long FIRST_TIMESTAMP_MS = 1_700_000_000_000L;
    static final Properties settings = new Properties();
    static Admin admin;
    static boolean secure;
    static boolean failed;

    public static void main(String[] arguments) throws Exception {
        settings.put("bootstrap.servers", arguments[0]);
        secure = arguments.length > 1;
        if (secure) {
            try (var file = Files.newBufferedReader(Path.of(arguments[1], "java.properties"))) {
                settings.load(file);
            }
        }
        admin = Admin.create(settings);
        overview();
        brokers();
        topics();
        topicSettings();
        messages();
        groups();
        aclsAndQuotas();
        System.exit(failed ? 1 : 0);
    }

    static void expect(String what, Object actual, Object expected) {
        if (!expected.equals(actual)) {
            System.out.printf("  %s: got %s, expected %s%n", what, actual, expected);
            failed = true;
        }
    }

    static List<Integer> ids(Collection<Node> nodes) {
        return nodes.stream().map(Node::id).sorted().toList();
    }

    static void overview() throws Exception {
        var cluster = admin.describeCluster(new DescribeClusterOptions().includeAuthorizedOperations(true));
        expect("brokers", ids(cluster.nodes().get()), NODES);
        expect("the controller is a broker", NODES.contains(cluster.controller().get().id()), true);
        expect("the cluster id is empty", cluster.clusterId().get().isEmpty(), false);
        expect("may edit ACLs", cluster.authorizedOperations().get().contains(AclOperation.ALTER), true);
        var features = admin.describeFeatures().featureMetadata().get().finalizedFeatures();
        expect("has metadata.version", features.containsKey("metadata.version"), true);
        var quorum = admin.describeMetadataQuorum().quorumInfo().get();
        expect("voters", quorum.voters().stream().map(voter -> voter.replicaId()).sorted().toList(), NODES);
        expect("the quorum lists its leader", quorum.nodes().containsKey(quorum.leaderId()), true);
    }

    static void brokers() throws Exception {
        var directories = admin.describeLogDirs(NODES).allDescriptions().get();
        for (int node : NODES) {
            var resource = new ConfigResource(ConfigResource.Type.BROKER, Integer.toString(node));
            var config = admin.describeConfigs(List.of(resource)).all().get().get(resource);
            // Kafka UI chooses features by this version. See docs/ecosystem.md.
            expect("version", config.get("inter.broker.protocol.version").value(), "2.6");
            var deletion = config.get("delete.topic.enable");
            expect("may delete topics", deletion == null || deletion.value().equals("true"), true);
            var directory = directories.get(node).values().iterator().next();
            expect("the disk has a size", directory.totalBytes().orElse(0) > 0, true);
            expect("the disk has free space", directory.usableBytes().orElse(0) > 0, true);
            expect("the replica has a size", directory.replicaInfos().get(FILLED).size() > 0, true);
        }
    }

    static Set<String> topicNames() throws Exception {
        return admin.listTopics(new ListTopicsOptions().listInternal(true)).names().get();
    }

    static List<Long> offsetsOfOrders(List<TopicPartition> requested, OffsetSpec spec) throws Exception {
        var request = requested.stream().collect(Collectors.toMap(partition -> partition, partition -> spec));
        var offsets = admin.listOffsets(request).all().get();
        return List.of(offsets.get(FILLED).offset(), offsets.get(EMPTY).offset());
    }

    /** Includes the internal topics, because an error for one of them can mark the whole cluster as offline. */
    static void topics() throws Exception {
        var partitions = new ArrayList<TopicPartition>();
        for (var topic : admin.describeTopics(topicNames()).allTopicNames().get().values()) {
            expect(topic.name() + " is internal", topic.isInternal(), !topic.name().equals("orders"));
            for (var partition : topic.partitions()) {
                var name = new TopicPartition(topic.name(), partition.partition());
                expect(name + " has a leader", partition.replicas().contains(partition.leader()), true);
                expect("ISR of " + name, ids(partition.isr()), NODES);
                partitions.add(name);
            }
        }
        expect("start offsets", offsetsOfOrders(partitions, OffsetSpec.earliest()), List.of(0L, 0L));
        expect("end offsets", offsetsOfOrders(partitions, OffsetSpec.latest()), List.of(10L, 0L));
        var producers = admin.describeProducers(List.of(FILLED, EMPTY)).all().get().get(FILLED).activeProducers();
        expect("last sequences", producers.stream().map(ProducerState::lastSequence).toList(), List.of(9));
    }

    static void topicSettings() throws Exception {
        var resources = topicNames().stream().map(name -> new ConfigResource(ConfigResource.Type.TOPIC, name)).toList();
        var configs = admin.describeConfigs(resources, new DescribeConfigsOptions().includeSynonyms(true)).all().get();
        var config = configs.get(new ConfigResource(ConfigResource.Type.TOPIC, "orders"));
        expect("cleanup.policy", config.get("cleanup.policy").value(), "delete");
        var retention = config.get("retention.bytes");
        expect("retention.bytes", retention.value(), "1000000000");
        expect("source of retention.bytes", retention.source(), ConfigEntry.ConfigSource.DYNAMIC_TOPIC_CONFIG);
        var defaults = retention.synonyms().stream()
            .filter(synonym -> synonym.source() == ConfigEntry.ConfigSource.DEFAULT_CONFIG);
        expect("default of retention.bytes", defaults.map(synonym -> synonym.value()).toList(), List.of("-1"));
    }

    static void messages() {
        try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            expect("partitions", consumer.partitionsFor("orders").size(), 2);
            var found = consumer.offsetsForTimes(Map.of(FILLED, FIRST_TIMESTAMP_MS + 8, EMPTY, FIRST_TIMESTAMP_MS));
            expect("the empty partition has a match", found.get(EMPTY) != null, false);
            consumer.assign(List.of(FILLED));
            consumer.seek(FILLED, found.get(FILLED).offset());
            long end = consumer.endOffsets(List.of(FILLED)).get(FILLED);
            var values = new ArrayList<String>();
            while (consumer.position(FILLED) < end) {
                consumer.poll(Duration.ofSeconds(1)).forEach(record -> values.add(record.value()));
            }
            expect("records since a timestamp", values, List.of("order8", "order9"));
        }
    }

    @SuppressWarnings("removal") // Kafka UI calls listConsumerGroups.
    static void groups() throws Exception {
        var names = admin.listConsumerGroups().all().get().stream().map(group -> group.groupId()).sorted().toList();
        expect("groups", names, List.of("archive", "billing"));
        var groups = admin.describeConsumerGroups(names).all().get();
        expect("state of archive", groups.get("archive").groupState(), GroupState.EMPTY);
        expect("state of billing", groups.get("billing").groupState(), GroupState.STABLE);
        var member = groups.get("billing").members().iterator().next();
        expect("client id", member.clientId(), "shop");
        expect("assignment", member.assignment().topicPartitions(), Set.of(FILLED, EMPTY));
        var all = new ListConsumerGroupOffsetsSpec();
        var offsets = admin.listConsumerGroupOffsets(Map.of("archive", all, "billing", all)).all().get();
        names.forEach(name -> expect("offset of " + name, offsets.get(name).get(FILLED).offset(), 4L));
    }

    static void aclsAndQuotas() throws Exception {
        try {
            var acls = admin.describeAcls(AclBindingFilter.ANY).values().get();
            var entry = new AccessControlEntry("User:alice", "*", AclOperation.READ, AclPermissionType.ALLOW);
            expect("has the ACL of alice", acls.stream().anyMatch(acl -> acl.entry().equals(entry)), true);
        } catch (ExecutionException error) {
            if (secure || !(error.getCause() instanceof SecurityDisabledException)) {
                throw error;
            }
        }
        var alice = new ClientQuotaEntity(Map.of("user", "alice"));
        expect("quotas", admin.describeClientQuotas(ClientQuotaFilter.all()).entities().get(),
            secure ? Map.of(alice, Map.of("producer_byte_rate", 1048576.0)) : Map.of());
    }
}
