//! A topic's settings, and the values that follow from them.
//!
//! The broker validates Kafka's settings and translates them into these fields before it proposes a change. The state
//! machine translates only the [cluster's defaults](super::TopicDefaults). All nodes must do that alike, so a default
//! for a further setting needs a new feature level.

use std::str::FromStr;

use serde::{Deserialize, Serialize};
use walrus_common::level::is_default;
use walrus_common::records::kafka::Compression;
use walrus_common::types::{AckPolicy, Durability, Rotation};
use walrus_store::format::DATA_START;

use super::SettingValues;

/// The key in [`TopicConfig::overrides`] that marks the segment size as the user's choice.
pub const SEGMENT_BYTES: &str = "segment.bytes";

/// The name under which `IncrementalAlterConfigs` changes [`TopicConfig::owner`].
pub const OWNER: &str = "walrus.owner";

/// The topic setting that overrides [`TopicConfig::rotation`].
pub const ROTATION: &str = "walrus.rotation";
/// The setting with which a Kafka client chooses [`TopicConfig::durability`]. It is never among the overrides.
pub const DURABILITY: &str = "walrus.durability";

/// The topic setting that lists the racks in which the leaders belong. See [`State::leader_racks`](super::State::leader_racks).
pub const LEADER_RACKS: &str = "walrus.leader.racks";

/// Retention deletes whole segments. Unless a topic chooses their size and age, it has at least this many.
const SEGMENTS_KEPT_MIN: u64 = 8;
/// Compaction never reaches the open segment. Unless a topic chooses an age, that rolls over after a week, as in Kafka.
const COMPACTED_SEGMENT_MS: u64 = 7 * 24 * 3_600_000;
/// Only sealed segments are offloaded. Unless a topic chooses an age, the bucket lacks about this much of a quiet one.
const TIERED_SEGMENT_MS: u64 = 3_600_000;

/// Settings of a topic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TopicConfig {
    /// Number of partitions.
    pub partitions: u32,
    /// The rotation with which the topic was created. See [`TopicConfig::effective_rotation`].
    pub rotation: Rotation,
    /// True if the cleanup policy lacks `delete`, so that the retention limits do not apply. Whether it has `compact`
    /// is a separate matter; see [`TopicConfig::compaction`].
    pub ignores_retention: bool,
    /// Replication factor. It is capped at the number of nodes when a segment is opened.
    pub replicas: u32,
    /// The durability with which the topic was created. It never changes, because existing segments depend on it. See
    /// [`TopicConfig::effective_durability`].
    pub durability: Durability,
    /// How many replicas an acknowledgement waits for.
    pub acks: AckPolicy,
    /// The user whose limits the topic counts against. It grants no access.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// Number of records at which a segment rolls over.
    pub segment_entries: u64,
    /// Size in bytes, including batch headers, at which a segment rolls over. See
    /// [`TopicConfig::effective_segment_bytes`].
    pub segment_bytes: u64,
    /// The oldest sealed segments are deleted while a partition is larger than this. `None`: no limit.
    pub retention_bytes: Option<u64>,
    /// Sealed segments whose records are older than this are deleted. `None`: no limit.
    pub retention_ms: Option<u64>,
    /// Age at which a segment rolls over. See [`TopicConfig::effective_segment_ms`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub segment_ms: Option<u64>,
    /// True if new segments are synced regardless of `durability`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub flush: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub append: AppendRules,
    /// The Kafka settings that are set on the topic, by name. The fields above already reflect them, apart from
    /// those of [`Compaction`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub overrides: SettingValues,
    /// The cluster's defaults for the settings that are not set on the topic. The fields above reflect them like
    /// `overrides`, apart from `segment_bytes`, which applies again if that default is removed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub inherited: SettingValues,
    /// Present if the topic was created as a mirror. See [`TopicConfig::is_mirror`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mirror: Option<Box<Mirror>>,
}

/// The origin of a topic that was created as a copy of another log, with the same offsets. See `docs/decisions/029`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Mirror {
    /// Identifies the log, so that a copy is never continued from another one. The client chooses the text.
    pub source: String,
    /// The copy is complete, and the topic is an ordinary one. This is final.
    pub promoted: bool,
}

/// The settings that the leader applies to each append. `None` selects the default.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AppendRules {
    /// Number of replicas that must store a record before it is acknowledged, even if a majority is fewer.
    pub min_replicas: Option<u32>,
    /// Maximum size of a batch as it is sent.
    pub max_batch_bytes: Option<u32>,
    /// Maximum size of one record of a compressed batch, after decompression.
    pub max_decompressed_bytes: Option<u32>,
    /// True if the leader replaces the producer's timestamps with the time of the append.
    pub log_append_time: bool,
    /// Maximum time by which a producer's timestamp may be behind the leader's clock.
    pub max_behind_ms: Option<u64>,
    /// Maximum time by which a producer's timestamp may be ahead of the leader's clock.
    pub max_ahead_ms: Option<u64>,
    /// True if the cleanup policy has `compact`. Only [`TopicConfig::effective_rules`] sets it.
    #[serde(skip)]
    pub requires_keys: bool,
    /// See [`TopicConfig::is_mirror`]. Only [`TopicConfig::effective_rules`] sets it.
    #[serde(skip)]
    pub is_mirror: bool,
    /// The codec to which producers' batches are converted. Only [`TopicConfig::effective_rules`] sets it.
    #[serde(skip)]
    pub compression: Option<Compression>,
}

/// The settings of a topic that is compacted.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Compaction {
    /// How long a tombstone stays after the first pass that has seen it.
    pub delete_retention_ms: u64,
    /// The share of the sealed bytes, from 0 to 1, that must be new since the last pass before another one starts.
    pub min_dirty_ratio: f64,
    /// How long a segment stays untouched after it is sealed.
    pub min_lag_ms: u64,
    /// The age of a record at which a pass starts regardless of the ratio. `None`: no limit.
    pub max_lag_ms: Option<u64>,
}

/// The settings of a topic whose sealed segments are offloaded to the bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tiering {
    /// Offloaded segments whose records are older than this are evicted. `None`: no limit.
    pub local_retention_ms: Option<u64>,
    /// The oldest offloaded segments are evicted while the chain is larger than this. `None`: no limit.
    pub local_retention_bytes: Option<u64>,
}

impl TopicConfig {
    /// The size below which a user's segments are limited. It is the lowest `segment.bytes` that Kafka allows.
    pub const SMALL_SEGMENT_BYTES: u64 = 1 << 20;

    /// Sets a Kafka setting to a validated value, or removes it. After a removal, call [`TopicConfig::inherit`].
    pub fn set(&mut self, name: &str, value: Option<&str>) {
        self.inherited.remove(name);
        match value {
            Some(value) => self.overrides.insert(name.to_owned(), value.to_owned()),
            None => self.overrides.remove(name),
        };
        self.translate(name);
    }

    /// Gives the settings that are not set on the topic their values in `defaults`, in place of any earlier ones.
    pub fn inherit(&mut self, defaults: &SettingValues) {
        for name in std::mem::take(&mut self.inherited).keys() {
            self.translate(name);
        }
        for (name, value) in defaults {
            // `REGISTER` sets these fields without an entry in `overrides`.
            let has_field = match name.as_str() {
                "cleanup.policy" => self.ignores_retention,
                "retention.ms" => self.retention_ms.is_some(),
                "retention.bytes" => self.retention_bytes.is_some(),
                _ => false,
            };
            if !has_field && !self.overrides.contains_key(name) {
                self.inherited.insert(name.clone(), value.clone());
                self.translate(name);
            }
        }
    }

    /// Updates the field that follows from a setting. A negative number means no limit, and parses to `None`.
    fn translate(&mut self, name: &str) {
        match name {
            "cleanup.policy" => {
                let lacks_delete = |policy: &str| policy.split(',').all(|item| item != "delete");
                self.ignores_retention = self.value(name).is_some_and(lacks_delete);
            }
            "retention.ms" => self.retention_ms = self.parsed(name),
            "retention.bytes" => self.retention_bytes = self.parsed(name),
            "segment.ms" => self.segment_ms = self.parsed(name),
            "min.insync.replicas" => self.append.min_replicas = self.parsed(name),
            // Syncing every write satisfies any interval. Concurrent writes share an fsync, so counting them would gain
            // little.
            "flush.messages" | "flush.ms" => {
                let is_limited = |name| self.parsed::<i64>(name).is_some_and(|limit| limit < i64::MAX);
                self.flush = is_limited("flush.messages") || is_limited("flush.ms");
            }
            "max.message.bytes" => self.append.max_batch_bytes = self.parsed(name),
            "max.decompressed.message.bytes" => self.append.max_decompressed_bytes = self.parsed(name),
            "message.timestamp.type" => self.append.log_append_time = self.value(name) == Some("LogAppendTime"),
            "message.timestamp.before.max.ms" => self.append.max_behind_ms = self.parsed(name),
            "message.timestamp.after.max.ms" => self.append.max_ahead_ms = self.parsed(name),
            _ => {}
        }
    }

    /// Returns true if the topic accepts only copies of its source's batches. It is then synced, and its retention limits
    /// do not apply.
    pub fn is_mirror(&self) -> bool {
        self.mirror.as_ref().is_some_and(|mirror| !mirror.promoted)
    }

    /// Returns when the topic's partitions move.
    pub fn effective_rotation(&self) -> Rotation {
        self.parsed(ROTATION).unwrap_or(self.rotation)
    }

    /// Returns the durability of new segments.
    pub fn effective_durability(&self) -> Durability {
        if self.flush || self.is_mirror() { Durability::Synced } else { self.durability }
    }

    /// Returns the retention time, or `None` if no records expire by age.
    pub fn effective_retention_ms(&self) -> Option<u64> {
        self.retention_ms.filter(|_| !self.ignores_retention)
    }

    /// Returns the retention size in bytes, or `None` if no records expire by size.
    pub fn effective_retention_bytes(&self) -> Option<u64> {
        self.retention_bytes.filter(|_| !self.ignores_retention)
    }

    /// Returns the compaction settings, or `None` if the topic is not compacted.
    pub fn compaction(&self) -> Option<Compaction> {
        self.has_compact_policy().then(|| Compaction {
            delete_retention_ms: self.parsed("delete.retention.ms").unwrap_or(24 * 3_600_000),
            min_dirty_ratio: self.parsed("min.cleanable.dirty.ratio").unwrap_or(0.5),
            min_lag_ms: self.parsed("min.compaction.lag.ms").unwrap_or(0),
            max_lag_ms: self.parsed("max.compaction.lag.ms").filter(|lag_ms| *lag_ms < i64::MAX as u64),
        })
    }

    /// Returns the tiering settings, or `None` if no segments are offloaded or evicted. Those that are in the bucket
    /// stay readable all the same.
    pub fn tiering(&self) -> Option<Tiering> {
        // A negative limit parses to `None`. That is right for −2 too: what the total limit deletes needs no eviction.
        let limit = |name| self.parsed(name).filter(|_| !self.has_compact_policy());
        (self.has_remote_storage() && !self.is_true("remote.log.copy.disable")).then(|| Tiering {
            local_retention_ms: limit("local.retention.ms"),
            local_retention_bytes: limit("local.retention.bytes"),
        })
    }

    /// Returns true if tiering is on, even if `remote.log.copy.disable` has paused it.
    pub fn has_remote_storage(&self) -> bool {
        self.is_true("remote.storage.enable")
    }

    /// Returns true if tiering is off, and the user has agreed that this deletes what is in the bucket.
    pub fn discards_offloaded(&self) -> bool {
        !self.has_remote_storage() && self.is_true("remote.log.delete.on.disable")
    }

    /// Returns true if share groups may name the topic as their dead-letter topic.
    pub fn takes_dead_letters(&self) -> bool {
        self.is_true("errors.deadletterqueue.group.enable")
    }

    fn is_true(&self, name: &str) -> bool {
        self.value(name) == Some("true")
    }

    /// Returns true if the cleanup policy has `compact`.
    pub fn has_compact_policy(&self) -> bool {
        self.value("cleanup.policy").is_some_and(|policy| policy.split(',').any(|item| item == "compact"))
    }

    fn value(&self, name: &str) -> Option<&str> {
        self.overrides.get(name).or(self.inherited.get(name)).map(String::as_str)
    }

    fn parsed<T: FromStr>(&self, name: &str) -> Option<T> {
        self.value(name)?.parse().ok()
    }

    /// Returns the size at which a segment rolls over. A size that comes from `--max-segment-bytes` shrinks to a
    /// fraction of the size that stays on disk.
    pub fn effective_segment_bytes(&self) -> u64 {
        if let Some(bytes) = self.inherited.get(SEGMENT_BYTES).and_then(|bytes| bytes.parse().ok()) {
            return bytes;
        }
        let local = self.tiering().and_then(|tiering| tiering.local_retention_bytes);
        match local.into_iter().chain(self.effective_retention_bytes()).min() {
            Some(kept) if !self.overrides.contains_key(SEGMENT_BYTES) => {
                // Otherwise a user could make each of its batches cost a rollover and a trim.
                let floor = if self.owner.is_some() { Self::SMALL_SEGMENT_BYTES } else { 1 };
                self.segment_bytes.min(DATA_START + (kept / SEGMENTS_KEPT_MIN).max(floor))
            }
            _ => self.segment_bytes,
        }
    }

    /// Returns `segment.bytes`, if the topic or the cluster's defaults set it.
    pub fn chosen_segment_bytes(&self) -> Option<u64> {
        self.parsed(SEGMENT_BYTES)
    }

    /// Returns the age at which a segment rolls over. The default is a fraction of the time that records stay on disk,
    /// at most a week with the policy `compact`, and at most an hour with tiering.
    pub fn effective_segment_ms(&self) -> Option<u64> {
        let for_compaction = || self.has_compact_policy().then_some(COMPACTED_SEGMENT_MS);
        let for_tiering = || {
            let kept_ms = self.tiering()?.local_retention_ms.unwrap_or(u64::MAX);
            Some((kept_ms / SEGMENTS_KEPT_MIN).clamp(1, TIERED_SEGMENT_MS))
        };
        self.segment_ms
            .or_else(|| [self.retention_step_ms(), for_compaction(), for_tiering()].into_iter().flatten().min())
    }

    /// Returns how much time a segment may span without delaying the deletion of its first records too long, or `None`
    /// if no records expire by age.
    pub fn retention_step_ms(&self) -> Option<u64> {
        self.effective_retention_ms().map(|kept_ms| (kept_ms / SEGMENTS_KEPT_MIN).max(1))
    }

    /// Returns the settings as they are shown to an operator: with the values in effect for new segments.
    #[must_use]
    pub fn effective(&self) -> TopicConfig {
        TopicConfig {
            rotation: self.effective_rotation(),
            durability: self.effective_durability(),
            segment_bytes: self.effective_segment_bytes(),
            ..self.clone()
        }
    }

    /// Returns the rules for appends. As in Kafka, the minimum number of replicas is at most the replication factor.
    pub fn effective_rules(&self) -> AppendRules {
        let min_replicas = self.append.min_replicas.map(|minimum| minimum.min(self.replicas));
        AppendRules {
            min_replicas,
            requires_keys: self.has_compact_policy(),
            is_mirror: self.is_mirror(),
            compression: self
                .value("compression.type")
                .and_then(|name| Compression::new(name, self.parsed(&format!("compression.{name}.level")))),
            ..self.append
        }
    }

    /// Returns the number of replicas that must store a record before it is committed, in a segment with this write
    /// quorum and number of replicas. A minimum that the segment cannot reach is left out: the leader rejects the
    /// writes that depend on it, and the others must still commit.
    pub fn commit_quorum(&self, write_quorum: usize, replicas: usize) -> usize {
        let minimum = self.effective_rules().min_replicas.unwrap_or(0) as usize;
        self.acks.needed(write_quorum, replicas).max(if minimum <= replicas { minimum } else { 0 })
    }
}

#[cfg(test)]
mod tests {
    use crate::state::fixtures::topic_config;

    #[test]
    fn a_segment_spans_an_eighth_of_the_retention_time_unless_the_topic_chooses() {
        let mut config = topic_config(1);
        assert_eq!(config.effective_segment_ms(), None);
        config.set("retention.ms", Some("800"));
        assert_eq!(config.effective_segment_ms(), Some(100));
        config.set("segment.ms", Some("500"));
        assert_eq!(config.effective_segment_ms(), Some(500));
    }
}
