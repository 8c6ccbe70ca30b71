import java.io.DataInputStream;
import java.io.IOException;
import java.lang.reflect.Field;
import java.lang.reflect.Modifier;
import java.net.Socket;
import java.nio.ByteBuffer;
import java.util.ArrayList;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.regex.Pattern;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.message.RequestHeaderData;
import org.apache.kafka.common.message.ShareFetchRequestData;
import org.apache.kafka.common.message.ShareGroupHeartbeatRequestData;
import org.apache.kafka.common.protocol.Message;
import org.apache.kafka.common.requests.AbstractRequest;
import org.apache.kafka.common.requests.AbstractResponse;
import org.apache.kafka.common.requests.ApiVersionsRequest;
import org.apache.kafka.common.requests.ApiVersionsResponse;
import org.apache.kafka.common.requests.RequestHeader;

/**
 * Sees every request and response of a test. Kafka's tests number their brokers from 0, and a node id is at least 1,
 * so broker n is node n + 1. Nothing else in a message is changed.
 */
public class Wire {
    private static final String FIXTURE = "fixture";
    private static final int MAX_LOGGED_CHARS = 3000;
    private static final Set<String> BROKER_IDS = Set.of("brokerId", "brokerIds", "controllerId", "isrNodes",
        "leaderId", "nodeId", "offlineReplicas", "preferredReadReplica", "replicaNodes", "replicas");
    private static final Pattern NAMES_BROKERS =
        Pattern.compile("(ApiVersions|CreateTopics|CreatePartitions|.*Configs|.*Reassignments)RequestData");
    private static final Map<Short, Short> HIGHEST_VERSIONS = new ConcurrentHashMap<>();
    private static final ThreadLocal<Boolean> LOGS_RESPONSE = ThreadLocal.withInitial(() -> false);

    /** Must precede the tests, because the number of invocations of some depends on the versions. */
    static void learnVersions() throws Exception {
        try (var cluster = new WalrusCluster(List.of(Map.of()), Map.of())) {
            cluster.start();
            ApiVersionsResponse served = cluster.any().ask(new ApiVersionsRequest.Builder().build((short) 0));
            served.data().apiKeys().forEach(api -> HIGHEST_VERSIONS.put(api.apiKey(), api.maxVersion()));
        }
    }

    /** Tests with handwritten requests try all versions. Like a client, they stop at the highest that is served. */
    public static short limitVersion(short api, short version) {
        return (short) Math.min(version, HIGHEST_VERSIONS.getOrDefault(api, version));
    }

    public static void logRequest(Message header, Message body) {
        if (!(header instanceof RequestHeaderData request)) return;
        LOGS_RESPONSE.set(!FIXTURE.equals(request.clientId()));
        if (LOGS_RESPONSE.get()) log("> v" + request.requestApiVersion() + " " + body);
    }

    /** Returns the request to send in place of this one. */
    public static Message toWalrus(Message request) {
        boolean logsResponse = LOGS_RESPONSE.get();
        WalrusCluster cluster = WalrusCluster.current();
        if (request instanceof ShareGroupHeartbeatRequestData data) cluster.useShareGroup(data.groupId());
        if (request instanceof ShareFetchRequestData data) cluster.useShareGroup(data.groupId());
        // The fixture's own requests in between have cleared it.
        LOGS_RESPONSE.set(logsResponse);
        if (!NAMES_BROKERS.matcher(request.getClass().getSimpleName()).matches()) return request;
        // A client sends the same object again when it retries, so change a copy.
        Message copy = request.duplicate();
        renumber(copy, 1);
        return copy;
    }

    public static void fromWalrus(Message response) {
        renumber(response, -1);
        if (LOGS_RESPONSE.get()) log("< " + response);
        LOGS_RESPONSE.set(false);
    }

    /** Sends a request of the fixture itself, and returns the response. */
    @SuppressWarnings("unchecked")
    static <T extends AbstractResponse> T exchange(Socket socket, AbstractRequest request) throws IOException {
        var header = new RequestHeader(request.apiKey(), request.version(), FIXTURE, 1);
        ByteBuffer body = request.serializeWithHeader(header);
        ByteBuffer frame = ByteBuffer.allocate(4 + body.remaining()).putInt(body.remaining()).put(body);
        socket.getOutputStream().write(frame.array());
        var in = new DataInputStream(socket.getInputStream());
        return (T) AbstractResponse.parseResponse(ByteBuffer.wrap(in.readNBytes(in.readInt())), header);
    }

    private static void log(String line) {
        Launcher.OUT.println(line.substring(0, Math.min(line.length(), MAX_LOGGED_CHARS)));
    }

    private static void renumber(Object value, int step) {
        if (value instanceof Collection<?> elements) {
            elements.forEach(element -> renumber(element, step));
        }
        if (!(value instanceof Message)) return;
        try {
            for (Field field : value.getClass().getDeclaredFields()) {
                if (Modifier.isStatic(field.getModifiers())) continue;
                field.setAccessible(true);
                Object content = field.get(value);
                if (BROKER_IDS.contains(field.getName())) {
                    field.set(value, shift(content, step));
                } else if (field.getName().equals("resourceName")) {
                    if (content instanceof String name && name.matches("\\d{1,9}") && namesBroker(value)) {
                        field.set(value, shift(Integer.valueOf(name), step).toString());
                    }
                } else {
                    renumber(content, step);
                }
            }
        } catch (ReflectiveOperationException error) {
            throw new IllegalStateException(error);
        }
    }

    private static boolean namesBroker(Object resource) throws ReflectiveOperationException {
        var type = ConfigResource.Type.forId((Byte) resource.getClass().getMethod("resourceType").invoke(resource));
        return resource.getClass().getName().contains("Config")
            && (type == ConfigResource.Type.BROKER || type == ConfigResource.Type.BROKER_LOGGER);
    }

    /** Leaves -1, which stands for no broker, and the 0 of a field that a response does not set. */
    private static Object shift(Object ids, int step) {
        if (ids instanceof List<?> list) return new ArrayList<>(list.stream().map(id -> shift(id, step)).toList());
        return ids instanceof Integer id && id >= 0 && id + step >= 0 ? (Object) (id + step) : ids;
    }
}
