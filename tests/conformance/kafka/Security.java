import java.io.IOException;
import java.net.HttpURLConnection;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.KeyStore;
import java.security.cert.CertificateFactory;
import java.util.ArrayList;
import java.util.Base64;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import java.util.TreeMap;
import javax.net.ssl.HttpsURLConnection;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManagerFactory;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.ScramCredentialInfo;
import org.apache.kafka.clients.admin.ScramMechanism;
import org.apache.kafka.clients.admin.UserScramCredentialUpsertion;
import org.apache.kafka.common.acl.AccessControlEntry;
import org.apache.kafka.common.acl.AclBinding;
import org.apache.kafka.common.acl.AclOperation;
import org.apache.kafka.common.acl.AclPermissionType;
import org.apache.kafka.common.message.SaslAuthenticateRequestData;
import org.apache.kafka.common.message.SaslHandshakeRequestData;
import org.apache.kafka.common.requests.SaslAuthenticateRequest;
import org.apache.kafka.common.requests.SaslAuthenticateResponse;
import org.apache.kafka.common.requests.SaslHandshakeRequest;
import org.apache.kafka.common.resource.PatternType;
import org.apache.kafka.common.resource.Resource;
import org.apache.kafka.common.resource.ResourcePattern;
import org.apache.kafka.common.resource.ResourceType;
import org.apache.kafka.common.security.auth.KafkaPrincipal;
import org.apache.kafka.common.security.auth.KafkaPrincipalBuilder;
import org.apache.kafka.common.security.auth.PlaintextAuthenticationContext;
import org.apache.kafka.common.utils.Utils;
import org.opentest4j.TestAbortedException;

/**
 * Runs the nodes in secure mode, for a test with logins or ACLs.
 *
 * <p>Many of those tests use no login. They load a class into the broker that names the user after the listener.
 * Such a listener becomes a relay here, which logs in as that user and then passes all bytes on unchanged.
 */
class Security implements AutoCloseable {
    static final String ADMIN = "admin";
    private static final String STANDARD_AUTHORIZER = "org.apache.kafka.metadata.authorizer.StandardAuthorizer";

    private final Settings settings;
    private final Path directory;
    private final Map<String, String> passwords;
    /** The user of each listener, or null if its clients log in themselves. */
    private final Map<String, String> listeners = new TreeMap<>();
    private final Map<Node, List<String>> flags = new HashMap<>();
    private final List<ServerSocket> relays = new ArrayList<>();
    private final SSLContext tls;

    static boolean isNeeded(Settings settings) {
        String authorizer = settings.get("authorizer.class.name");
        if (!authorizer.isEmpty() && !authorizer.equals(STANDARD_AUTHORIZER)) {
            Findings.current().useInternals("authorizer.class.name");
            throw new TestAbortedException("loads a plugin into the broker");
        }
        var protocols = protocols(settings).values();
        if (protocols.stream().anyMatch(protocol -> protocol.endsWith("SSL"))) {
            throw new TestAbortedException("the fixture serves no TLS");
        }
        return Launcher.managesUsers || !authorizer.isEmpty() || protocols.contains("SASL_PLAINTEXT");
    }

    /** Returns the security protocol of each listener. */
    private static Map<String, String> protocols(Settings settings) {
        Map<String, String> known = Utils.parseMap(settings.get("listener.security.protocol.map"), ":", ",");
        Map<String, String> protocols = new TreeMap<>();
        Utils.parseMap(settings.get("listeners"), "://", ",").keySet()
            .forEach(name -> protocols.put(name, known.getOrDefault(name, name)));
        return protocols;
    }

    Security(Settings settings, Map<String, String> users, Path directory) throws Exception {
        this.settings = settings;
        this.directory = directory;
        // The nodes share one certificate, which names only the host.
        cert("ca");
        cert("node", "any", "--host", Node.HOST + ",localhost");
        passwords = new HashMap<>(users);
        passwords.put(ADMIN, Files.readString(directory.resolve("admin.password")).strip());
        for (var listener : protocols(settings).entrySet()) {
            String user = listener.getValue().equals("PLAINTEXT") ? userOf(listener.getKey()) : null;
            listeners.put(listener.getKey(), user);
            if (user != null && !isAnonymous(user)) passwords.putIfAbsent(user, "password-of-" + user);
        }
        KeyStore trusted = KeyStore.getInstance(KeyStore.getDefaultType());
        trusted.load(null, null);
        try (var ca = Files.newInputStream(directory.resolve("ca.pem"))) {
            trusted.setCertificateEntry("ca", CertificateFactory.getInstance("X.509").generateCertificate(ca));
        }
        var trust = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
        trust.init(trusted);
        tls = SSLContext.getInstance("TLS");
        tls.init(null, trust.getTrustManagers(), null);
    }

    private void cert(String... arguments) throws IOException, InterruptedException {
        List<String> command = new ArrayList<>(List.of(System.getProperty("walrus-cli"), "cert"));
        command.addAll(List.of(arguments));
        command.addAll(List.of("--dir", directory.toString()));
        Process process = new ProcessBuilder(command).redirectErrorStream(true).start();
        String output = new String(process.getInputStream().readAllBytes(), StandardCharsets.UTF_8);
        if (process.waitFor() != 0) throw new IOException("failed to create a certificate: " + output);
    }

    private String userOf(String listener) throws ClassNotFoundException {
        String builder = settings.get("principal.builder.class");
        KafkaPrincipal principal = builder.isEmpty() ? KafkaPrincipal.ANONYMOUS
            : Utils.newInstance(builder, KafkaPrincipalBuilder.class)
                .build(new PlaintextAuthenticationContext(InetAddress.getLoopbackAddress(), listener));
        List<String> superusers = List.of(settings.get("super.users").split(";"));
        return superusers.contains(principal.toString()) ? ADMIN : principal.getName();
    }

    private static boolean isAnonymous(String user) {
        return KafkaPrincipal.ANONYMOUS.getName().equals(user);
    }

    /** Returns the node's flags. The first call opens its relays. */
    List<String> flags(Node node) throws IOException {
        if (flags.containsKey(node)) return flags.get(node);
        List<String> own = new ArrayList<>(List.of("--security-dir=" + directory.resolve("nodes/any"),
            "--listener=fixture=" + Node.HOST + ":" + node.port + ",plaintext"));
        for (var listener : listeners.entrySet()) {
            String user = listener.getValue();
            int port = Node.freePort();
            int advertised = user == null || isAnonymous(user) ? port : openRelay(port, user);
            node.listeners.put(listener.getKey(), advertised);
            own.add("--listener=" + listener.getKey().toLowerCase().replace('_', '-') + "=" + Node.HOST + ":" + port
                + ",plaintext,advertise=localhost:" + advertised + (isAnonymous(user) ? ",auth=none" : ""));
        }
        flags.put(node, own);
        return own;
    }

    /** Creates the users. Without an authorizer, Kafka allows everything, so then an ACL does. */
    void createUsers(WalrusCluster cluster) throws Exception {
        try (Admin admin = admin(cluster.any())) {
            for (var user : passwords.entrySet()) {
                if (user.getKey().equals(ADMIN)) continue;
                for (var mechanism : List.of(ScramMechanism.SCRAM_SHA_256, ScramMechanism.SCRAM_SHA_512)) {
                    var credential = new ScramCredentialInfo(mechanism, 4096);
                    var change = new UserScramCredentialUpsertion(user.getKey(), credential, user.getValue());
                    admin.alterUserScramCredentials(List.of(change)).all().get();
                }
            }
            if (settings.get("authorizer.class.name").isEmpty()) allowAll(admin);
        }
        cluster.awaitMetadata();
    }

    private static void allowAll(Admin admin) throws Exception {
        var entry = new AccessControlEntry("User:*", "*", AclOperation.ALL, AclPermissionType.ALLOW);
        var types =
            List.of(ResourceType.CLUSTER, ResourceType.TOPIC, ResourceType.GROUP, ResourceType.TRANSACTIONAL_ID);
        admin.createAcls(types.stream().map(type -> new AclBinding(
            new ResourcePattern(type, type == ResourceType.CLUSTER ? Resource.CLUSTER_NAME : "*", PatternType.LITERAL),
            entry)).toList()).all().get();
    }

    private Admin admin(Node node) {
        var properties = new Properties();
        properties.putAll(Map.of("bootstrap.servers", Node.HOST + ":" + node.port,
            "security.protocol", "SASL_PLAINTEXT", "sasl.mechanism", "PLAIN",
            "sasl.jaas.config", "org.apache.kafka.common.security.plain.PlainLoginModule "
                + "required username=\"admin\" password=\"" + passwords.get(ADMIN) + "\";"));
        return Admin.create(properties);
    }

    void authorize(HttpURLConnection connection) {
        ((HttpsURLConnection) connection).setSSLSocketFactory(tls.getSocketFactory());
        byte[] credentials = (ADMIN + ":" + passwords.get(ADMIN)).getBytes(StandardCharsets.UTF_8);
        connection.setRequestProperty("Authorization", "Basic " + Base64.getEncoder().encodeToString(credentials));
    }

    void logIn(Socket socket, String user) throws IOException {
        var handshake = new SaslHandshakeRequestData().setMechanism("PLAIN");
        Wire.exchange(socket, new SaslHandshakeRequest(handshake, (short) 1));
        byte[] token = ("\0" + user + "\0" + passwords.get(user)).getBytes(StandardCharsets.UTF_8);
        SaslAuthenticateResponse response = Wire.exchange(socket,
            new SaslAuthenticateRequest(new SaslAuthenticateRequestData().setAuthBytes(token), (short) 1));
        if (response.data().errorCode() != 0) throw new IOException("failed to log in as " + user + ": " + response);
    }

    /** Returns the port of a new relay to the node's port `target`. */
    private int openRelay(int target, String user) throws IOException {
        var relay = new ServerSocket(Node.freePort(), 50, InetAddress.getLoopbackAddress());
        relays.add(relay);
        spawn(() -> {
            while (true) {
                Socket client = relay.accept();
                spawn(() -> {
                    try (client; var node = new Socket(Node.HOST, target)) {
                        logIn(node, user);
                        spawn(() -> copy(node, client));
                        copy(client, node);
                    }
                });
            }
        });
        return relay.getLocalPort();
    }

    private static void copy(Socket from, Socket to) throws IOException {
        try (to) {
            to.setTcpNoDelay(true);
            from.getInputStream().transferTo(to.getOutputStream());
        }
    }

    private interface SocketTask {
        void run() throws IOException;
    }

    /** Runs a task until one of its sockets is closed. Kafka's check for leaked threads ignores this name. */
    private static void spawn(SocketTask task) {
        var thread = new Thread(() -> {
            try {
                task.run();
            } catch (IOException closed) {
                // The task has closed its other socket, so the client notices.
            }
        }, "junit-relay");
        thread.setDaemon(true);
        thread.start();
    }

    @Override
    public void close() throws IOException {
        for (ServerSocket relay : relays) relay.close();
    }
}
