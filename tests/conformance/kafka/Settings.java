import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.TreeMap;
import java.util.regex.Pattern;

/** Translates the settings of one of Kafka's brokers, and reports those that it cannot translate. */
class Settings {
    private static final Set<String> SAME_NAME = Set.of("group.consumer.session.timeout.ms",
        "group.initial.rebalance.delay.ms", "group.max.session.timeout.ms", "group.min.session.timeout.ms",
        "transaction.max.timeout.ms");
    private static final Map<String, String> RENAMED = Map.of(
        "auto.create.topics.enable", "--kafka-auto-create=",
        "broker.rack", "--rack=",
        "connections.max.idle.ms", "--idle-timeout-ms=",
        "default.replication.factor", "--topic-default=replication.factor=",
        "log.retention.check.interval.ms", "--retention-check-ms=",
        "num.partitions", "--kafka-partitions=");
    private static final Pattern TOPIC_DEFAULT = Pattern.compile("message.max.bytes|min.insync.replicas"
        + "|log.(retention.ms|retention.bytes|segment.bytes|cleanup.policy|message.timestamp.*)");
    /** Kafka has these for all share groups. Walrus has them for each, without the prefix `group.`. */
    private static final Pattern SHARE = Pattern.compile("group.share.(record.lock.duration.ms"
        + "|partition.max.record.locks|delivery.count.limit|heartbeat.interval.ms|session.timeout.ms)");
    /** The fixture serves these with its own ids, directories, listeners and users. */
    private static final Pattern REPLACED = Pattern.compile("(broker|node).id|process.roles|(metadata.)?log.dir"
        + "|(advertised.)?listeners|listener.security.protocol.map|controller.(listener.names|quorum.voters)"
        + "|inter.broker.listener.name|security.inter.broker.protocol|sasl.mechanism.inter.broker.protocol"
        + "|authorizer.class.name|principal.builder.class|super.users");
    /** Kafka's defaults, where those of Walrus differ. */
    private static final Map<String, String> DEFAULTS = Map.of("default.replication.factor", "1",
        "group.initial.rebalance.delay.ms", "0", "message.max.bytes", "1048588",
        "transaction.max.timeout.ms", "900000");

    private final Map<String, String> values = new TreeMap<>(DEFAULTS);

    Settings(Map<String, String> broker) {
        values.putAll(broker);
    }

    String get(String name) {
        return values.getOrDefault(name, "");
    }

    Map<String, String> all() {
        return values;
    }

    /** Returns the node's flags, and adds the settings that have no effect to the test's findings. */
    List<String> flags() {
        List<String> flags = new ArrayList<>();
        values.forEach((name, value) -> {
            if (SAME_NAME.contains(name)) {
                flags.add("--" + name.replace('.', '-') + "=" + value);
            } else if (RENAMED.containsKey(name)) {
                flags.add(RENAMED.get(name) + value);
            } else if (TOPIC_DEFAULT.matcher(name).matches()) {
                flags.add("--topic-default=" + name + "=" + value);
            } else if (!SHARE.matcher(name).matches() && !REPLACED.matcher(name).matches()) {
                Findings.current().ignoreSetting(name.equals("log.dirs") ? name : name + "=" + value);
            }
        });
        return flags;
    }

    /** Returns the settings that each share group gets. */
    Map<String, String> ofShareGroups() {
        Map<String, String> settings = new TreeMap<>();
        values.forEach((name, value) -> {
            if (SHARE.matcher(name).matches()) settings.put(name.substring("group.".length()), value);
        });
        return settings;
    }
}
