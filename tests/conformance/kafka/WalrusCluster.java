import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.Timer;
import java.util.TimerTask;
import java.util.regex.Pattern;
import java.util.stream.Collectors;
import org.apache.kafka.clients.admin.AlterConfigOp;
import org.apache.kafka.clients.admin.ConfigEntry;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.internals.Topic;
import org.apache.kafka.common.message.FindCoordinatorRequestData;
import org.apache.kafka.common.requests.FindCoordinatorRequest;
import org.apache.kafka.common.requests.FindCoordinatorRequest.CoordinatorType;
import org.apache.kafka.common.requests.IncrementalAlterConfigsRequest;
import org.apache.kafka.common.requests.IncrementalAlterConfigsResponse;
import org.apache.kafka.common.utils.Utils;
import org.apache.kafka.test.TestCondition;
import org.apache.kafka.test.TestUtils;
import org.opentest4j.TestAbortedException;

/** The nodes of one test. */
class WalrusCluster implements AutoCloseable {
    private static final long TEST_TIMEOUT_MS = 180_000;
    /** Kafka's tests have a separate controller, so they expect to go on with any number of brokers. */
    private static final long MINORITY_TIMEOUT_MS = 20_000;
    private static final long WAIT_MS = 30_000;
    private static final long POLL_MS = 10;
    private static final Pattern PLUGIN = Pattern.compile(
        ".*(policy.class.name|metric.reporters|assignors|callback.class|manager.class.name)=\\w+\\..*");
    /** Kafka's check for leaked threads ignores names that begin with `junit-`. */
    private static final Timer WATCHDOG = new Timer("junit-watchdog", true);
    private static volatile WalrusCluster current;

    final List<Node> nodes = new ArrayList<>();
    private final Path directory;
    private final Security security;
    private final Thread testThread = Thread.currentThread();
    private final Set<String> shareGroups = new HashSet<>();
    private TimerTask timeout;
    private TimerTask minorityTimeout;

    /** `brokers` has the settings of each of Kafka's brokers. `users` has passwords by name, and may be empty. */
    WalrusCluster(List<Map<String, String>> brokers, Map<String, String> users) throws Exception {
        for (var setting : brokers.get(0).entrySet()) {
            if (PLUGIN.matcher(setting.toString()).matches()) Findings.current().useInternals(setting.getKey());
        }
        if (Findings.current().usedInternals()) throw new TestAbortedException("loads a plugin into the broker");
        var first = new Settings(brokers.get(0));
        boolean secure = Security.isNeeded(first);
        directory = Files.createTempDirectory("walrus-conformance-");
        security = secure ? new Security(first, users, directory.resolve("security")) : null;
        for (var broker : brokers) {
            int id = broker.containsKey("node.id") ? Integer.parseInt(broker.get("node.id")) : nodes.size();
            nodes.add(new Node(id, new Settings(broker), directory.resolve("broker" + id), security));
        }
        current = this;
        Findings.current().createCluster();
    }

    static WalrusCluster current() {
        return current;
    }

    Node node(int brokerId) {
        return nodes.stream().filter(node -> node.brokerId == brokerId).findAny()
            .orElseThrow(() -> new TestAbortedException("adds a broker"));
    }

    List<Node> running() {
        return nodes.stream().filter(Node::runs).toList();
    }

    Node any() {
        return running().stream().findFirst().orElseThrow(() -> new IllegalStateException("no node is running"));
    }

    String bootstrapServers(String listener) {
        return nodes.stream().map(node -> "localhost:" + node.port(listener)).collect(Collectors.joining(","));
    }

    void start() throws Exception {
        timeout = abortAfter(TEST_TIMEOUT_MS, "timed out");
        for (Node node : nodes) node.start(seeds());
        awaitReady();
        if (security != null) security.createUsers(this);
    }

    void start(Node node) throws Exception {
        if (node.runs()) return;
        node.start(seeds());
        watchMajority();
        awaitReady();
    }

    /** Kafka's brokers know of a controlled shutdown when it ends. Nodes notice it within a lease length. */
    void stop(Node node) throws InterruptedException {
        node.stop(true);
        watchMajority();
        await("the others omit the stopped node", () -> !hasMajority() || running().stream()
            .noneMatch(other -> other.metadata(List.of()).brokersById().containsKey(node.brokerId)));
    }

    void killAll() throws InterruptedException {
        for (Node node : nodes) node.stop(false);
    }

    private List<String> seeds() {
        String peers = nodes.stream().map(node -> Node.HOST + ":" + node.peerPort).collect(Collectors.joining(","));
        return nodes.size() > 1 ? List.of("--seeds=" + peers) : List.of();
    }

    private boolean hasMajority() {
        return running().size() * 2 > nodes.size();
    }

    private synchronized void watchMajority() {
        if (minorityTimeout != null) minorityTimeout.cancel();
        if (hasMajority() || running().isEmpty()) return;
        Findings.current().note("the test stopped a majority");
        minorityTimeout = abortAfter(MINORITY_TIMEOUT_MS, "timed out");
    }

    /** A test that reads from a plain socket ignores interrupts, so the nodes are killed too. */
    private TimerTask abortAfter(long delayMs, String note) {
        var task = new TimerTask() {
            @Override
            public void run() {
                Findings.current().note(note);
                try {
                    killAll();
                } catch (InterruptedException error) {
                    throw new IllegalStateException(error);
                }
                testThread.interrupt();
            }
        };
        WATCHDOG.schedule(task, delayMs);
        return task;
    }

    /** Waits until the running nodes are ready and know each other, unless they are a minority. */
    void awaitReady() throws InterruptedException {
        await("the nodes are ready", () -> !hasMajority() || running().stream()
            .allMatch(node -> node.isReady() && node.metadata(List.of()).brokers().size() >= running().size()));
    }

    /** Waits until every running node has applied the metadata that any has applied now. */
    void awaitMetadata() throws Exception {
        if (nodes.size() == 1) return;
        long highest = -1;
        for (Node node : running()) highest = Math.max(highest, node.appliedIndex());
        long wanted = highest;
        for (Node node : running()) await("the metadata is applied", () -> node.appliedIndex() >= wanted);
    }

    void awaitPartitions(String topic, int count) throws InterruptedException {
        await(topic + " has " + count + " partitions",
            () -> running().stream().allMatch(node -> node.topic(topic).partitions().size() == count));
    }

    static void await(String what, TestCondition condition) throws InterruptedException {
        TestUtils.waitForCondition(condition, WAIT_MS, POLL_MS, () -> "timed out before " + what);
    }

    /** Tests create Kafka's internal topics by hand. Walrus creates its own when a coordinator is first looked up. */
    void createInternalTopic(String name) throws Exception {
        var type = name.equals(Topic.TRANSACTION_STATE_TOPIC_NAME) ? CoordinatorType.TRANSACTION : CoordinatorType.GROUP;
        var key = new FindCoordinatorRequestData().setKeyType(type.id()).setKey("any");
        any().ask(new FindCoordinatorRequest.Builder(key).build((short) 3));
        awaitMetadata();
    }

    /** Gives the brokers' settings for share groups to a group, before its first request. */
    synchronized void useShareGroup(String group) {
        Map<String, String> settings = nodes.get(0).settings.ofShareGroups();
        if (group == null || settings.isEmpty() || !shareGroups.add(group)) return;
        var resource = new ConfigResource(ConfigResource.Type.GROUP, group);
        settings.forEach((name, value) -> {
            var change = new AlterConfigOp(new ConfigEntry(name, value), AlterConfigOp.OpType.SET);
            var request =
                new IncrementalAlterConfigsRequest.Builder(List.of(resource), Map.of(resource, List.of(change)), false);
            IncrementalAlterConfigsResponse response = any().ask(request.build());
            if (response.data().responses().get(0).errorCode() != 0) {
                Findings.current().ignoreSetting("group." + name + "=" + value);
            }
        });
    }

    @Override
    public void close() throws InterruptedException, IOException {
        if (timeout != null) timeout.cancel();
        if (minorityTimeout != null) minorityTimeout.cancel();
        // Clear the watchdog's interrupt, which would otherwise leave nodes running.
        Thread.interrupted();
        killAll();
        if (security != null) security.close();
        for (Node node : nodes) node.printLog();
        Utils.delete(directory.toFile());
    }
}
