//! Translates Kafka's settings for topics, groups and transactions. The broker checks their ranges.

use walrus_client::protocol::CLIENT_FRAME_BYTES_MAX;

use super::Flag;
use super::environment::{Environment, refusal};
use crate::failure::Failure;

const MINUTE_MS: i64 = 60_000;
const HOUR_MS: i64 = 60 * MINUTE_MS;
/// Kafka's defaults, where a test that passes with those of Walrus could fail with Kafka, or fill the disk.
const DEFAULT_RETENTION_MS: i64 = 168 * HOUR_MS;
const DEFAULT_MESSAGE_BYTES: i64 = 1_048_588;
/// The default of `--monitor-check-ms`. The flag also paces compaction and the coordinators' upkeep, which the five
/// minutes in Kafka's sample configuration must not slow down.
const CHECK_INTERVAL_MS_MAX: i64 = 10_000;

/// Numbers that become flags.
const FLAGS: [(&str, &str); 5] = [
    ("KAFKA_NUM_PARTITIONS", "kafka-partitions"),
    ("KAFKA_GROUP_INITIAL_REBALANCE_DELAY_MS", "group-initial-rebalance-delay-ms"),
    ("KAFKA_GROUP_MAX_SESSION_TIMEOUT_MS", "group-max-session-timeout-ms"),
    ("KAFKA_GROUP_CONSUMER_SESSION_TIMEOUT_MS", "group-consumer-session-timeout-ms"),
    ("KAFKA_TRANSACTION_MAX_TIMEOUT_MS", "transaction-max-timeout-ms"),
];

/// Properties that `--topic-default` accepts under Kafka's names.
const TOPIC_DEFAULTS: [&str; 16] = [
    "compression.type",
    "compression.gzip.level",
    "compression.lz4.level",
    "compression.zstd.level",
    "log.retention.bytes",
    "log.segment.bytes",
    "log.cleanup.policy",
    "log.flush.interval.messages",
    "log.flush.interval.ms",
    "log.message.timestamp.type",
    "log.message.timestamp.before.max.ms",
    "log.message.timestamp.after.max.ms",
    "log.cleaner.delete.retention.ms",
    "log.cleaner.min.cleanable.ratio",
    "log.cleaner.min.compaction.lag.ms",
    "log.cleaner.max.compaction.lag.ms",
];

pub(super) fn translate(variables: &mut Environment) -> Result<Vec<Flag>, Failure> {
    let mut flags = Vec::new();
    for (name, flag) in FLAGS {
        flags.extend(variables.take_number(name)?.map(|number| (flag, number.to_string())));
    }
    if let Some(ms) = variables.take_number("KAFKA_GROUP_MIN_SESSION_TIMEOUT_MS")? {
        // Kafka accepts 0 for no minimum.
        flags.push(("group-min-session-timeout-ms", ms.max(1).to_string()));
    }
    if let Some(ms) = variables.take_number("KAFKA_LOG_RETENTION_CHECK_INTERVAL_MS")? {
        flags.push(("monitor-check-ms", ms.min(CHECK_INTERVAL_MS_MAX).to_string()));
    }
    if let Some(is_enabled) = variables.take_boolean("KAFKA_AUTO_CREATE_TOPICS_ENABLE")? {
        flags.push(("kafka-auto-create", is_enabled.to_string()));
    }
    if let Some(minutes) = variables.take_number("KAFKA_OFFSETS_RETENTION_MINUTES")? {
        flags.push(("group-retention-ms", minutes.saturating_mul(MINUTE_MS).to_string()));
    }
    flags.extend(topic_defaults(variables)?.into_iter().map(|default| ("topic-default", default)));
    Ok(flags)
}

fn topic_defaults(variables: &mut Environment) -> Result<Vec<String>, Failure> {
    let message_bytes = variables.take_number("KAFKA_MESSAGE_MAX_BYTES")?.unwrap_or(DEFAULT_MESSAGE_BYTES);
    if message_bytes > CLIENT_FRAME_BYTES_MAX as i64 {
        let problem = format!("Walrus accepts batches of up to {CLIENT_FRAME_BYTES_MAX} bytes; set at most that");
        return Err(refusal("KAFKA_MESSAGE_MAX_BYTES", &problem));
    }
    // In Kafka, any negative time means no limit.
    let retention_ms = take_millis(variables, "KAFKA_LOG_RETENTION")?.unwrap_or(DEFAULT_RETENTION_MS).max(-1);
    let mut defaults = vec![format!("message.max.bytes={message_bytes}"), format!("log.retention.ms={retention_ms}")];
    defaults.extend(take_millis(variables, "KAFKA_LOG_ROLL")?.map(|ms| format!("log.roll.ms={ms}")));
    for property in TOPIC_DEFAULTS {
        let items = variables.take_list(&format!("KAFKA_{}", property.to_uppercase().replace('.', "_")));
        if !items.is_empty() {
            defaults.push(format!("{property}={}", items.join(",")));
        }
    }
    Ok(defaults)
}

/// Reads a time that has one variable per unit. As in Kafka, the finest unit wins.
fn take_millis(variables: &mut Environment, prefix: &str) -> Result<Option<i64>, Failure> {
    for (unit, unit_ms) in [("MS", 1), ("MINUTES", MINUTE_MS), ("HOURS", HOUR_MS)] {
        if let Some(number) = variables.take_number(&format!("{prefix}_{unit}"))? {
            return Ok(Some(number.saturating_mul(unit_ms)));
        }
    }
    Ok(None)
}
