import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.net.HttpURLConnection;
import java.net.InetAddress;
import java.net.Proxy;
import java.net.ServerSocket;
import java.net.Socket;
import java.net.URI;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.TreeMap;
import java.util.concurrent.TimeUnit;
import org.apache.kafka.common.message.MetadataResponseData.MetadataResponseTopic;
import org.apache.kafka.common.requests.AbstractRequest;
import org.apache.kafka.common.requests.AbstractResponse;
import org.apache.kafka.common.requests.MetadataRequest;
import org.apache.kafka.common.requests.MetadataResponse;

/** The `walrus` process that takes the place of one of Kafka's brokers. */
class Node {
    static final String HOST = "127.0.0.1";
    private static final int TIMEOUT_MS = 30_000;
    /** Below the ephemeral ports, one of which a client could take between the probe and the node's start. */
    private static final int FIRST_PORT = 21_000;
    private static final int PORTS = 7_000;
    private static int lastPort = new Random().nextInt(PORTS);

    final int brokerId;
    final int port = freePort();
    final int peerPort = freePort();
    /** The ports of a secure node's listeners. In open mode, `port` serves all names. */
    final Map<String, Integer> listeners = new TreeMap<>();
    Settings settings;
    private final int adminPort = freePort();
    private final Path directory;
    private final Security security;
    private volatile Process process;

    /** `security` is null in open mode. */
    Node(int brokerId, Settings settings, Path directory, Security security) {
        this.brokerId = brokerId;
        this.settings = settings;
        this.directory = directory;
        this.security = security;
    }

    boolean runs() {
        Process running = process;
        return running != null && running.isAlive();
    }

    int port(String listener) {
        return listeners.getOrDefault(listener, port);
    }

    void start(List<String> clusterFlags) throws IOException {
        if (process != null) return;
        List<String> command = new ArrayList<>(List.of(System.getProperty("walrus"), "--node-id=" + (brokerId + 1),
            "--data-dir=" + directory.resolve("data"), "--raft-port=" + peerPort, "--admin-port=" + adminPort,
            "--log=warn,openraft=off", "--max-connections=1000"));
        // The tests expect the host that Kafka's brokers advertise.
        command.addAll(security != null ? security.flags(this)
            : List.of("--client-port=" + port, "--client-advertise-host=localhost"));
        command.addAll(clusterFlags);
        command.addAll(settings.flags());
        Files.createDirectories(directory);
        process = new ProcessBuilder(command).redirectErrorStream(true)
            .redirectOutput(ProcessBuilder.Redirect.appendTo(directory.resolve("log").toFile())).start();
    }

    /** Stops the node, after a handover if `gracefully`. If it has exited by itself, the test fails. */
    void stop(boolean gracefully) throws InterruptedException {
        Process running = process;
        if (running == null) return;
        process = null;
        if (!running.isAlive()) Findings.current().nodeExited(brokerId + 1);
        if (gracefully) running.destroy();
        if (!gracefully || !running.waitFor(TIMEOUT_MS, TimeUnit.MILLISECONDS)) running.destroyForcibly().waitFor();
    }

    void printLog() throws IOException {
        Path log = directory.resolve("log");
        if (!Files.exists(log)) return;
        Files.readAllLines(log).stream().limit(50)
            .forEach(line -> Launcher.OUT.println("node " + (brokerId + 1) + ": " + line));
    }

    boolean isReady() {
        return get("/readyz") != null;
    }

    /** Returns the index of the last Raft entry that this node has applied, or -1 if it does not answer. */
    long appliedIndex() throws IOException {
        byte[] status = get("/status.json");
        if (status == null) return -1;
        return new ObjectMapper().readTree(status).required("raft").required("last_applied").asLong();
    }

    /** Returns the body of an admin page, or null on any failure. */
    private byte[] get(String path) {
        try {
            var url = URI.create((security == null ? "http://" : "https://") + HOST + ":" + adminPort + path).toURL();
            var connection = (HttpURLConnection) url.openConnection(Proxy.NO_PROXY);
            if (security != null) security.authorize(connection);
            // A connection that is kept alive has a thread, which Kafka's tests would report as leaked.
            connection.setRequestProperty("Connection", "close");
            connection.setReadTimeout(TIMEOUT_MS);
            try (var body = connection.getInputStream()) {
                return body.readAllBytes();
            }
        } catch (IOException notReady) {
            return null;
        }
    }

    /** Sends a request, as `admin` in secure mode, and returns the response. */
    <T extends AbstractResponse> T ask(AbstractRequest request) {
        try (var socket = new Socket(HOST, port)) {
            socket.setSoTimeout(TIMEOUT_MS);
            if (security != null) security.logIn(socket, Security.ADMIN);
            return Wire.exchange(socket, request);
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    /** Describes these topics, or all if `topics` is null. It creates none. */
    MetadataResponse metadata(List<String> topics) {
        return ask(new MetadataRequest.Builder(topics, topics == null).build((short) 12));
    }

    MetadataResponseTopic topic(String name) {
        return metadata(List.of(name)).data().topics().iterator().next();
    }

    static synchronized int freePort() {
        for (int attempt = 0; attempt < PORTS; attempt++) {
            lastPort = (lastPort + 1) % PORTS;
            try (var probe = new ServerSocket(FIRST_PORT + lastPort, 1, InetAddress.getLoopbackAddress())) {
                return probe.getLocalPort();
            } catch (IOException taken) {
                continue;
            }
        }
        throw new IllegalStateException("no port is free");
    }
}
