//! The settings of Kafka's groups. Where Kafka has the same setting, the flag has its name.

use clap::Args;

use super::validate::require;
use super::{Config, ConfigError, GROUPS};

/// The longest lock in a share group, and the longest delay before a redelivery.
pub const SHARE_DELAY_MS_MAX: u64 = 12 * 3_600_000;

/// How long an offset or a cursor whose record has been deleted is kept by default.
const OUTDATED_RETENTION_MS: u64 = 7 * 24 * 3_600_000;

impl Config {
    /// Returns how long an offset or a cursor must have been unused before it expires, or 0 if none does.
    pub fn group_unused_ms(&self) -> u64 {
        self.group_retention_ms.unwrap_or(OUTDATED_RETENTION_MS)
    }

    /// Returns true if it must also lie before the start of its log. Deleting any other, even one at the end, would make
    /// its reader skip or repeat records.
    pub fn keeps_positions_in_log(&self) -> bool {
        self.group_retention_ms.is_none()
    }
}

/// The flags of groups. Use the same values on all nodes.
#[derive(Debug, Clone, Args)]
pub struct GroupConfig {
    /// Minimum session timeout that a Kafka consumer may request.
    #[arg(long = "group-min-session-timeout-ms", value_name = "MS", help_heading = GROUPS)]
    #[arg(default_value_t = GroupConfig::default().min_session_timeout_ms)]
    pub min_session_timeout_ms: u64,
    /// Maximum session timeout that a Kafka consumer may request.
    #[arg(long = "group-max-session-timeout-ms", value_name = "MS", help_heading = GROUPS)]
    #[arg(default_value_t = GroupConfig::default().max_session_timeout_ms)]
    pub max_session_timeout_ms: u64,
    /// How long an empty Kafka group waits for more members after the first, to avoid one rebalance per member.
    #[arg(long = "group-initial-rebalance-delay-ms", value_name = "MS", help_heading = GROUPS)]
    #[arg(default_value_t = GroupConfig::default().initial_rebalance_delay_ms)]
    pub initial_rebalance_delay_ms: u64,
    /// How long a Kafka group without members or offsets is kept. Kafka keeps it for up to
    /// `offsets.retention.check.interval.ms`.
    #[arg(long = "group-empty-retention-ms", value_name = "MS", help_heading = GROUPS)]
    #[arg(default_value_t = GroupConfig::default().empty_retention_ms)]
    pub empty_retention_ms: u64,
    /// Let share groups go beyond Kafka's where that protects records or throughput. docs/queues.md lists how.
    #[arg(long = "group-extensions", action = clap::ArgAction::Set, value_name = "BOOL", help_heading = GROUPS)]
    #[arg(default_value_t = GroupConfig::default().has_extensions)]
    pub has_extensions: bool,

    /// Session timeout of Kafka consumers with `group.protocol=consumer`, which cannot request one.
    #[arg(long = "group-consumer-session-timeout-ms", value_name = "MS", help_heading = GROUPS)]
    #[arg(default_value_t = GroupConfig::default().consumer_session_timeout_ms)]
    pub consumer_session_timeout_ms: u64,
    /// Time between the heartbeats of those consumers, which is also how long they take to learn of a change.
    #[arg(long = "group-consumer-heartbeat-interval-ms", value_name = "MS", help_heading = GROUPS)]
    #[arg(default_value_t = GroupConfig::default().consumer_heartbeat_interval_ms)]
    pub consumer_heartbeat_interval_ms: u64,
    /// Minimum time between two assignments in a group of those consumers.
    #[arg(long = "group-consumer-assignment-interval-ms", value_name = "MS", help_heading = GROUPS)]
    #[arg(default_value_t = GroupConfig::default().consumer_assignment_interval_ms)]
    pub consumer_assignment_interval_ms: u64,

    /// Default of a share group's `share.heartbeat.interval.ms`.
    #[arg(long = "group-share-heartbeat-interval-ms", value_name = "MS", help_heading = GROUPS)]
    #[arg(default_value_t = GroupConfig::default().share_heartbeat_interval_ms)]
    pub share_heartbeat_interval_ms: u64,
    /// Minimum `share.heartbeat.interval.ms` that may be set on a group.
    #[arg(long = "group-share-min-heartbeat-interval-ms", value_name = "MS", help_heading = GROUPS)]
    #[arg(default_value_t = GroupConfig::default().share_min_heartbeat_interval_ms)]
    pub share_min_heartbeat_interval_ms: u64,
    /// Maximum `share.heartbeat.interval.ms` that may be set on a group.
    #[arg(long = "group-share-max-heartbeat-interval-ms", value_name = "MS", help_heading = GROUPS)]
    #[arg(default_value_t = GroupConfig::default().share_max_heartbeat_interval_ms)]
    pub share_max_heartbeat_interval_ms: u64,
    /// Minimum `share.session.timeout.ms` that may be set on a group.
    #[arg(long = "group-share-min-session-timeout-ms", value_name = "MS", help_heading = GROUPS)]
    #[arg(default_value_t = GroupConfig::default().share_min_session_timeout_ms)]
    pub share_min_session_timeout_ms: u64,
    /// Maximum `share.session.timeout.ms` that may be set on a group.
    #[arg(long = "group-share-max-session-timeout-ms", value_name = "MS", help_heading = GROUPS)]
    #[arg(default_value_t = GroupConfig::default().share_max_session_timeout_ms)]
    pub share_max_session_timeout_ms: u64,
    /// Minimum `share.record.lock.duration.ms` that may be set on a group.
    #[arg(long = "group-share-min-record-lock-duration-ms", value_name = "MS", help_heading = GROUPS)]
    #[arg(default_value_t = GroupConfig::default().share_min_record_lock_duration_ms)]
    pub share_min_record_lock_duration_ms: u64,
    /// Maximum `share.record.lock.duration.ms` that may be set on a group.
    #[arg(long = "group-share-max-record-lock-duration-ms", value_name = "MS", help_heading = GROUPS)]
    #[arg(default_value_t = GroupConfig::default().share_max_record_lock_duration_ms)]
    pub share_max_record_lock_duration_ms: u64,
    /// Maximum `share.delivery.count.limit` that may be set on a group.
    #[arg(long = "group-share-max-delivery-count-limit", value_name = "COUNT", help_heading = GROUPS)]
    #[arg(default_value_t = GroupConfig::default().share_max_delivery_count_limit)]
    pub share_max_delivery_count_limit: u64,
    /// Maximum `share.partition.max.record.locks` that may be set on a group.
    #[arg(long = "group-share-max-partition-max-record-locks", value_name = "COUNT", help_heading = GROUPS)]
    #[arg(default_value_t = GroupConfig::default().share_max_partition_max_record_locks)]
    pub share_max_partition_max_record_locks: u64,
    /// Maximum number of members in a share group. Without it, only the memory limits them.
    #[arg(long = "group-share-max-size", value_name = "COUNT", help_heading = GROUPS)]
    pub share_max_size: Option<usize>,
    /// Text with which the name of a dead-letter topic must begin.
    #[arg(long = "errors-deadletterqueue-topic-name-prefix", value_name = "TEXT", help_heading = GROUPS)]
    pub dead_letter_prefix: Option<String>,
}

impl Default for GroupConfig {
    fn default() -> Self {
        GroupConfig {
            min_session_timeout_ms: 6_000,
            max_session_timeout_ms: 1_800_000,
            initial_rebalance_delay_ms: 300,
            empty_retention_ms: 0,
            has_extensions: true,
            consumer_session_timeout_ms: 45_000,
            consumer_heartbeat_interval_ms: 5_000,
            consumer_assignment_interval_ms: 1_000,
            share_heartbeat_interval_ms: 5_000,
            share_min_heartbeat_interval_ms: 100,
            share_max_heartbeat_interval_ms: 60_000,
            share_min_session_timeout_ms: 1_000,
            share_max_session_timeout_ms: 1_800_000,
            share_min_record_lock_duration_ms: 1_000,
            share_max_record_lock_duration_ms: SHARE_DELAY_MS_MAX,
            share_max_delivery_count_limit: 10_000,
            share_max_partition_max_record_locks: 10_000,
            share_max_size: None,
            dead_letter_prefix: None,
        }
    }
}

impl GroupConfig {
    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        require(
            (1..=self.max_session_timeout_ms).contains(&self.min_session_timeout_ms),
            "--group-min-session-timeout-ms",
            "must be at least 1 and at most --group-max-session-timeout-ms",
        )?;
        require(self.share_max_size != Some(0), "--group-share-max-size", "must be at least 1")?;

        // The limits for a group's settings must admit their defaults.
        let ranges = [
            ("--group-initial-rebalance-delay-ms", self.initial_rebalance_delay_ms, 0..=300_000),
            ("--group-consumer-session-timeout-ms", self.consumer_session_timeout_ms, 100..=3_600_000),
            ("--group-consumer-heartbeat-interval-ms", self.consumer_heartbeat_interval_ms, 10..=15_000),
            ("--group-consumer-assignment-interval-ms", self.consumer_assignment_interval_ms, 0..=15_000),
            ("--group-share-heartbeat-interval-ms", self.share_heartbeat_interval_ms, 10..=15_000),
            ("--group-share-min-heartbeat-interval-ms", self.share_min_heartbeat_interval_ms, 10..=15_000),
            ("--group-share-min-session-timeout-ms", self.share_min_session_timeout_ms, 100..=45_000),
            ("--group-share-max-heartbeat-interval-ms", self.share_max_heartbeat_interval_ms, 15_000..=60_000),
            ("--group-share-max-session-timeout-ms", self.share_max_session_timeout_ms, 45_000..=1_800_000),
            ("--group-share-min-record-lock-duration-ms", self.share_min_record_lock_duration_ms, 1_000..=30_000),
            (
                "--group-share-max-record-lock-duration-ms",
                self.share_max_record_lock_duration_ms,
                30_000..=SHARE_DELAY_MS_MAX,
            ),
            ("--group-share-max-delivery-count-limit", self.share_max_delivery_count_limit, 5..=10_000),
            ("--group-share-max-partition-max-record-locks", self.share_max_partition_max_record_locks, 2_000..=10_000),
        ];
        ranges.into_iter().try_for_each(|(flag, value, range)| {
            require(range.contains(&value), flag, &format!("must be from {} to {}", range.start(), range.end()))
        })
    }
}
