package example;

import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import org.junit.jupiter.api.extension.AfterEachCallback;
import org.junit.jupiter.api.extension.BeforeEachCallback;
import org.junit.jupiter.api.extension.ExtensionContext;

/** Runs an empty Walrus as a Kafka broker for each test. Copy this file into your tests. */
public final class WalrusExtension implements BeforeEachCallback, AfterEachCallback {
    private static final Pattern BOOTSTRAP = Pattern.compile("\"bootstrap\":\"([^\"]+)\"");
    private static final long START_TIMEOUT_SECONDS = 30;

    private final List<String> command = new ArrayList<>();
    private Process broker;
    private String bootstrapServers;

    /** Takes additional flags for the broker, such as {@code "--kafka-partitions", "3"}. */
    public WalrusExtension(String... flags) {
        command.addAll(List.of(System.getenv().getOrDefault("WALRUS_BIN", "walrus"), "--dev", "--client-port", "0"));
        command.addAll(List.of(flags));
    }

    /** Returns the value for {@code bootstrap.servers}. */
    public String bootstrapServers() {
        return bootstrapServers;
    }

    @Override
    public void beforeEach(ExtensionContext context) throws Exception {
        broker = new ProcessBuilder(command).redirectError(ProcessBuilder.Redirect.INHERIT).start();
        FutureTask<String> line = new FutureTask<>(broker.inputReader()::readLine);
        new Thread(line).start();
        Matcher ready = BOOTSTRAP.matcher(String.valueOf(line.get(START_TIMEOUT_SECONDS, TimeUnit.SECONDS)));
        if (!ready.find()) {
            throw new IOException("walrus did not start; see its stderr");
        }
        bootstrapServers = ready.group(1);
    }

    @Override
    public void afterEach(ExtensionContext context) throws InterruptedException {
        if (broker != null) {
            broker.destroy();
            broker.waitFor();
        }
    }
}
