//! The defaults that `--dev` changes. Each is an ordinary setting, which any other source overrides.

/// Values that suit a test, by flag.
pub(crate) const FOR_TESTS: &[(&str, &str)] = &[
    ("log", "warn,openraft=off"),
    ("temporary-data", "true"),
    // These save the fsyncs. A killed process loses nothing.
    ("default-durability", "page-cache"),
    ("internal-durability", "page-cache"),
    // Lets a test use the topic settings of production.
    ("any-replication-factor", "true"),
    ("raft-port", "0"),
    ("admin-port", "0"),
    ("auto-create", "true"),
    ("monitor-check-ms", "100"),
    ("clock-settle-ms", "0"),
    // Fits a limit of 4,096 open files without a warning.
    ("max-connections", "2000"),
    ("group-initial-rebalance-delay-ms", "0"),
    ("group-consumer-heartbeat-interval-ms", "100"),
    ("group-consumer-assignment-interval-ms", "0"),
    ("group-share-heartbeat-interval-ms", "100"),
];

/// Kafka 4.4's value of each setting whose default is more lenient in Walrus. Without these, a test could pass while
/// the same code fails on Kafka. The image that replaces Kafka's applies them too.
pub const KAFKAS_RULES: &[(&str, &str)] = &[
    // Topics.
    ("topic-default", "max.message.bytes=1048588"),
    ("topic-default", "retention.ms=604800000"),
    // Unless these two are set, Walrus shortens its segments so that retention can follow them more closely.
    ("topic-default", "segment.bytes=1073741824"),
    ("topic-default", "segment.ms=604800000"),
    // Kafka's controller writes at most 10,000 records for a request, and one of them is the topic's.
    ("max-partitions-per-request", "9999"),
    // Connections.
    ("socket-request-max-bytes", "104857600"),
    ("idle-timeout-ms", "600000"),
    // Transactions.
    ("transaction-timeout-fences", "true"),
    ("transaction-max-timeout-ms", "900000"),
    // Groups.
    ("group-retention-ms", "604800000"),
    ("group-empty-retention-ms", "600000"),
    ("group-extensions", "false"),
    ("group-share-min-heartbeat-interval-ms", "5000"),
    ("group-share-max-heartbeat-interval-ms", "15000"),
    ("group-share-min-session-timeout-ms", "45000"),
    ("group-share-max-session-timeout-ms", "60000"),
    ("group-share-min-record-lock-duration-ms", "15000"),
    ("group-share-max-record-lock-duration-ms", "60000"),
    ("group-share-max-delivery-count-limit", "10"),
    ("group-share-max-partition-max-record-locks", "4000"),
    ("group-share-max-size", "200"),
    ("errors-deadletterqueue-topic-name-prefix", "dlq."),
];

/// The other names under which a user can choose one of the topic defaults above: Kafka's broker settings, and flags.
const OTHER_NAMES: &[(&str, &str)] = &[
    ("max.message.bytes", "message.max.bytes"),
    ("max.message.bytes", "max-frame-bytes"),
    ("retention.ms", "log.retention.ms"),
    ("segment.bytes", "log.segment.bytes"),
    ("segment.bytes", "max-segment-bytes"),
    ("segment.ms", "log.roll.ms"),
];

/// Returns true if the user's flag or topic default `given` takes the place of the default of the topic setting `name`.
pub fn replaces(given: &str, name: &str) -> bool {
    given == name || OTHER_NAMES.contains(&(name, given))
}
