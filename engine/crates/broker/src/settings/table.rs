//! The table of Kafka's topic settings. It drives validation, the reported values and `docs/topic-settings.md`.
//!
//! The names, types and bounds are those of Kafka 4.4. Only those that begin with `walrus.` are unknown to Kafka.

use std::str::FromStr;

use walrus_common::types::{Durability, Rotation};
use walrus_config::{CLIENT_FRAME_BYTES_MAX, Config};
use walrus_metadata::state::{DURABILITY, LEADER_RACKS, REPLICATION_FACTOR, ROTATION, SEGMENT_BYTES, TopicConfig};

use super::kind::Kind;
use super::{Defaults, Source};

/// Kafka's value for "never" and "no limit" in settings that do not accept −1.
pub(super) const UNLIMITED: &str = "9223372036854775807";

const NO_EFFECT: &str = "None.";
const NO_INDEX_FILES: &str = "None. There are no index files, and a full index never ends a segment.";
const ALL_ARE_THROTTLED: &str = "None. The brokers' replication throttles apply to all replicas, listed or not.";

type Check = fn(&str, &Config) -> Result<(), String>;
type Derive = fn(&TopicConfig, &Defaults<'_>) -> Option<(String, Source)>;

/// One setting of a topic or a group.
pub(super) struct Setting {
    pub(super) name: &'static str,
    /// The broker setting that provides the default in Kafka, or "" if there is none.
    pub(super) broker_name: &'static str,
    pub(super) kind: Kind,
    pub(super) default: &'static str,
    /// What the setting does in Walrus.
    pub(super) effect: &'static str,
    /// Rejects a value of the right kind that is not usable.
    pub(super) check: Check,
    /// Returns the value of a topic that does not override the setting, if it may differ from `default`.
    pub(super) derive: Derive,
    /// The cluster cannot have a default for it.
    pub(super) is_only_per_topic: bool,
}

/// Declares a setting that is stored and reported, but has no effect.
pub(super) const fn setting(
    name: &'static str,
    broker_name: &'static str,
    kind: Kind,
    default: &'static str,
) -> Setting {
    let effect = NO_EFFECT;
    Setting {
        name,
        broker_name,
        kind,
        default,
        effect,
        check: |_, _| Ok(()),
        derive: |_, _| None,
        is_only_per_topic: false,
    }
}

impl Setting {
    pub(super) const fn effect(self, effect: &'static str) -> Self {
        Setting { effect, ..self }
    }

    pub(super) fn has_effect(&self) -> bool {
        !self.effect.starts_with(NO_EFFECT)
    }

    const fn only_per_topic(self) -> Self {
        Setting { is_only_per_topic: true, ..self }
    }

    pub(super) const fn check(self, check: Check) -> Self {
        Setting { check, ..self }
    }

    const fn derive(self, derive: Derive) -> Self {
        Setting { derive, ..self }
    }
}

const fn int(min: i32) -> Kind {
    Kind::Int(min, i32::MAX)
}

const CODECS: Kind = Kind::Word(&["producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"]);
const POLICIES: Kind = Kind::Words(&["compact", "delete"]);
const TIMESTAMP_TYPES: Kind = Kind::Word(&["CreateTime", "LogAppendTime"]);

/// The replication factor is not a topic setting in Kafka, but it has a default like one.
pub(super) static REPLICAS: Setting =
    setting(REPLICATION_FACTOR, "default.replication.factor", Kind::Int(1, i16::MAX as i32), "3")
        .effect("Replicas of a new topic's partitions, at most one per node.");

/// The settings that have an effect, then the rest. [`TopicConfig::set`] gives them their effects.
pub(super) static SETTINGS: &[Setting] = &[
    setting("cleanup.policy", "log.cleanup.policy", POLICIES, "delete")
        .effect("`delete` applies the retention limits. `compact` keeps the last record of each key.")
        .derive(|topic, _| registered(topic.ignores_retention.then_some("compact"))),
    setting("retention.ms", "log.retention.ms", Kind::Long(-1), "-1")
        .effect("Deletes a segment once all its records are this old. -1 keeps them forever.")
        .derive(|topic, _| registered(topic.retention_ms)),
    setting("retention.bytes", "log.retention.bytes", Kind::Long(i64::MIN), "-1")
        .effect("Deletes the oldest segments while this much remains in the partition.")
        .derive(|topic, _| registered(topic.retention_bytes)),
    setting(SEGMENT_BYTES, "log.segment.bytes", int(1 << 20), "1073741824")
        .effect("Size of a segment. Unless set, at most an eighth of `retention.bytes` and of `local.retention.bytes`.")
        .derive(|topic, defaults| Some(segment_bytes(topic, defaults.node))),
    setting("segment.ms", "log.roll.ms", Kind::Long(1), UNLIMITED)
        .effect(
            "Age at which a segment rolls over. Unless set, an eighth of `retention.ms` or `local.retention.ms`; at \
             most 7 days with `compact`, and an hour with tiering.",
        )
        .derive(|topic, _| Some((topic.effective_segment_ms()?.to_string(), Source::Default))),
    setting(DURABILITY, "", Kind::Word(&["synced", "page-cache"]), "synced")
        .effect(
            "With `page-cache`, writes are acknowledged before their fsync, and a power cut can take them. Only a new \
             topic can choose it. Defaults to `--default-durability`.",
        )
        // As with the next setting, tools must not copy it to Kafka.
        .derive(|topic, _| Some((topic.effective_durability().to_string(), Source::Default)))
        .only_per_topic(),
    setting(ROTATION, "", Kind::Word(&["load", "always", "never"]), "load")
        .effect(
            "When a partition moves: under pressure, also at every rollover, or only if a node fails or leaves. A topic \
             that is created with one replica defaults to `never`.",
        )
        // Tools copy the settings whose source is the topic, and Kafka would reject this one. So a value
        // with which the topic was created counts as one of them only if it is no default of any request.
        .derive(|topic, _| match topic.rotation {
            Rotation::Never if topic.replicas > 1 => registered(Some(topic.rotation)),
            rotation => Some((rotation.to_string(), Source::Default)),
        })
        .only_per_topic(),
    setting(LEADER_RACKS, "", Kind::Racks, "")
        .effect("Leaders go to the first of these racks that has a running node. Empty allows all racks."),
    setting("min.insync.replicas", "min.insync.replicas", int(1), "2")
        .effect("Replicas that must store an `acks=all` write. A majority always must.")
        .derive(|topic, defaults| {
            let majority = defaults.members.min(topic.replicas as usize) / 2 + 1;
            Some((majority.to_string(), Source::Default))
        }),
    setting("flush.messages", "log.flush.interval.messages", Kind::Long(1), UNLIMITED)
        .effect("Any other value makes the topic `synced`: every write is fsynced.")
        .derive(|topic, _| (topic.durability == Durability::Synced).then(|| ("1".to_owned(), Source::Broker))),
    setting("flush.ms", "log.flush.interval.ms", Kind::Long(0), UNLIMITED)
        .effect("Any other value makes the topic `synced`: every write is fsynced."),
    setting("max.message.bytes", "message.max.bytes", int(0), "8388608")
        .effect("Rejects larger batches. Defaults to `--max-frame-bytes`, and may exceed it.")
        .check(fits_in_memory)
        .derive(|_, defaults| Some((defaults.node.max_frame_bytes.to_string(), Source::Broker))),
    setting(
        "max.decompressed.message.bytes",
        "max.decompressed.message.bytes",
        Kind::Int(1, i32::MAX - 8),
        "2147483639",
    )
    .effect("Rejects a compressed batch that contains a larger record."),
    setting("message.timestamp.type", "log.message.timestamp.type", TIMESTAMP_TYPES, "CreateTime")
        .effect("With `LogAppendTime`, the leader's clock replaces the producer's timestamps."),
    setting("message.timestamp.before.max.ms", "log.message.timestamp.before.max.ms", Kind::Long(0), UNLIMITED)
        .effect("Rejects a batch with a `CreateTime` that is further behind the leader's clock."),
    setting("message.timestamp.after.max.ms", "log.message.timestamp.after.max.ms", Kind::Long(0), "3600000")
        .effect("Rejects a batch with a `CreateTime` that is further ahead of the leader's clock."),
    setting("delete.retention.ms", "log.cleaner.delete.retention.ms", Kind::Long(0), "86400000")
        .effect("With `compact`: how long a tombstone stays after it is first compacted."),
    setting("max.compaction.lag.ms", "log.cleaner.max.compaction.lag.ms", Kind::Long(1), UNLIMITED)
        .effect("With `compact`: age at which a record is compacted, whatever the ratio."),
    setting("min.cleanable.dirty.ratio", "log.cleaner.min.cleanable.ratio", Kind::Ratio, "0.5")
        .effect("With `compact`: share of new data at which a partition is compacted."),
    setting("min.compaction.lag.ms", "log.cleaner.min.compaction.lag.ms", Kind::Long(0), "0")
        .effect("With `compact`: how long a sealed segment stays untouched."),
    setting("remote.storage.enable", "", Kind::Boolean, "false")
        .effect("Turns on tiering: sealed segments are offloaded to the bucket of `--remote-storage`.")
        .check(has_bucket),
    setting("local.retention.ms", "log.local.retention.ms", Kind::Long(-2), "-2")
        .effect("With tiering: evicts a segment once all its records are this old. -2 stands for `retention.ms`."),
    setting("local.retention.bytes", "log.local.retention.bytes", Kind::Long(-2), "-2")
        .effect("With tiering: evicts segments while this much remains on disk. -2 stands for `retention.bytes`."),
    setting("remote.log.copy.disable", "", Kind::Boolean, "false")
        .effect("With tiering: stops offloading and evicting. The records in the bucket stay readable.")
        .only_per_topic(),
    setting("remote.log.delete.on.disable", "", Kind::Boolean, "false")
        .effect("Allows turning tiering off, which deletes the evicted records.")
        .only_per_topic(),
    setting("errors.deadletterqueue.group.enable", "", Kind::Boolean, "false")
        .effect("Allows share groups to name the topic as their dead-letter topic."),
    setting("compression.gzip.level", "compression.gzip.level", Kind::Int(-1, 9), "-1")
        .effect("With `gzip`: up to 6 selects level 6, and above that level 8.")
        .check(|value, _| if value == "0" { Err("expected 1 to 9, or -1 for the default".into()) } else { Ok(()) }),
    setting("compression.lz4.level", "compression.lz4.level", Kind::Int(1, 17), "9")
        .effect("With `lz4`: above 9 selects blocks of up to 4 MiB, which compress slightly more."),
    setting("compression.type", "compression.type", CODECS, "producer")
        .effect("Unless `producer`, the leader converts each Kafka producer's batch to this codec."),
    setting("compression.zstd.level", "compression.zstd.level", Kind::Int(-131_072, 22), "3")
        .effect("With `zstd`: up to 3 selects level 3, and above that level 9."),
    setting("file.delete.delay.ms", "log.segment.delete.delay.ms", Kind::Long(0), "60000")
        .effect("None. A reader keeps its file open, so no deletion has to wait for it."),
    setting("follower.replication.throttled.replicas", "", Kind::Replicas, "").effect(ALL_ARE_THROTTLED),
    setting("index.interval.bytes", "log.index.interval.bytes", int(0), "4096").effect(NO_INDEX_FILES),
    setting("leader.replication.throttled.replicas", "", Kind::Replicas, "").effect(ALL_ARE_THROTTLED),
    setting("preallocate", "log.preallocate", Kind::Boolean, "false")
        .effect("None. The store reserves space as a segment grows."),
    setting("remote.copy.lag.bytes", "log.remote.copy.lag.bytes", Kind::Long(-1), "-1")
        .effect("None. With tiering, other values are rejected."),
    setting("remote.copy.lag.ms", "log.remote.copy.lag.ms", Kind::Long(-1), "0")
        .effect("None. With tiering, other values are rejected."),
    setting("segment.index.bytes", "log.index.size.max.bytes", int(4), "10485760").effect(NO_INDEX_FILES),
    setting("segment.jitter.ms", "log.roll.jitter.ms", Kind::Long(0), "0")
        .effect("None. Segments roll over at `segment.ms`, which every jitter allows."),
    setting("unclean.leader.election.enable", "unclean.leader.election.enable", Kind::Boolean, "false")
        .effect("None. Recovery waits for the replicas, and reports any possible loss."),
];

/// Parses a validated number. A negative one means no limit, and gives `None` for an unsigned type.
pub(super) fn number<T: FromStr>(value: Option<&str>) -> Option<T> {
    value?.parse().ok()
}

/// Reports a value that `REGISTER` has stored without an override.
fn registered(value: Option<impl ToString>) -> Option<(String, Source)> {
    value.map(|value| (value.to_string(), Source::Topic))
}

fn segment_bytes(topic: &TopicConfig, node: &Config) -> (String, Source) {
    let effective = topic.effective_segment_bytes();
    let source = if effective < topic.segment_bytes {
        Source::Default
    } else if effective == node.segment_bytes {
        Source::Broker
    } else {
        Source::Topic
    };
    (effective.to_string(), source)
}

fn has_bucket(value: &str, node: &Config) -> Result<(), String> {
    if value == "true" && !node.has_tiering() {
        return Err(walrus_common::NO_TIERING.into());
    }
    if value == "true" && node.remote_storage.is_none() {
        return Err("this node has no bucket; start all nodes with --remote-storage, or leave the setting out".into());
    }
    Ok(())
}

fn fits_in_memory(value: &str, node: &Config) -> Result<(), String> {
    let limit = node.batch_bytes_max();
    match number::<usize>(Some(value)) {
        Some(bytes) if bytes <= limit => Ok(()),
        Some(bytes) if bytes <= CLIENT_FRAME_BYTES_MAX => Err(format!(
            "the broker has memory for at most {limit} bytes; lower the value, or start all nodes with \
             --topic-default max.message.bytes={bytes}, for which they need {} and this one has {}",
            Config::memory_for_batches(bytes),
            node.budgets.limit
        )),
        _ => Err(format!("a batch can have at most {CLIENT_FRAME_BYTES_MAX} bytes; lower the value")),
    }
}
