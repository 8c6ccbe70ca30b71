//! Counts the records that a command would delete, and asks for confirmation.
//!
//! Only a count of zero skips the question. A count that fails is reported in the question.

use kafka_protocol::messages::describe_configs_response::DescribeConfigsResourceResult;
use serde::Deserialize;
use walrus_client::protocol::status::{Condition, PartitionRow};
use walrus_common::types::Offset;

use super::settings::{CLEANUP_POLICY, Changes, RETENTION_BYTES, RETENTION_MS};
use crate::admin::partitions::Partitions;
use crate::admin::position::{Position, Selection};
use crate::admin::{count, parse_reply};
use crate::failure::Failure;
use crate::kafka::Cluster;
use crate::kafka::settings::{TOPIC_RESOURCE, default_of, describe_resource};
use crate::records::count_obsolete;
use crate::session::Session;
use crate::units::{now_ms, show_size, spell_ms};

/// The settings of a topic that decide which records it keeps.
#[derive(Debug, Clone, Copy)]
struct Policy {
    retention_ms: Option<u64>,
    retention_bytes: Option<u64>,
    /// `None` unless the topic is compacted.
    compaction: Option<Compaction>,
    is_tiered: bool,
}

#[derive(Debug, Clone, Copy)]
struct Compaction {
    lag_ms: Option<u64>,
    tombstone_ms: Option<u64>,
}

/// Why a change of settings deletes records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cause {
    OlderThan(u64),
    LargerThan(u64),
    Compaction,
    /// Compaction removes tombstones sooner than before.
    Tombstones,
    TieringOff,
}

impl Policy {
    /// Returns the policy of a topic with `settings` after `changes`.
    fn of(settings: &[DescribeConfigsResourceResult], changes: &Changes) -> Self {
        let value = |name: &str| {
            let setting = settings.iter().find(|it| it.name.as_str() == name)?;
            let text = match changes.get(name) {
                Some(Some(new)) => new.as_str(),
                Some(None) => default_of(setting)?,
                None => setting.value.as_deref()?,
            };
            Some(text.trim().to_ascii_lowercase())
        };
        let limit = |name: &str| value(name)?.parse::<u64>().ok();

        let cleanup = value(CLEANUP_POLICY).unwrap_or_else(|| "delete".into());
        let retention = |name: &str| if cleanup.contains("delete") { limit(name) } else { None };
        let compaction =
            Compaction { lag_ms: limit("min.compaction.lag.ms"), tombstone_ms: limit("delete.retention.ms") };
        Policy {
            retention_ms: retention(RETENTION_MS),
            retention_bytes: retention(RETENTION_BYTES),
            compaction: cleanup.contains("compact").then_some(compaction),
            is_tiered: value("remote.storage.enable").is_some_and(|it| it == "true"),
        }
    }

    /// Returns the ways in which `new` keeps less than this policy.
    fn causes(self, new: Policy) -> Vec<Cause> {
        let lowered = |old: Option<u64>, new: Option<u64>| new.filter(|new| old.is_none_or(|old| *new < old));
        let mut causes = Vec::new();
        causes.extend(lowered(self.retention_ms, new.retention_ms).map(Cause::OlderThan));
        causes.extend(lowered(self.retention_bytes, new.retention_bytes).map(Cause::LargerThan));
        match (self.compaction, new.compaction) {
            (None, Some(_)) => causes.push(Cause::Compaction),
            (Some(old), Some(new)) if lowered(old.lag_ms, new.lag_ms).is_some() => causes.push(Cause::Compaction),
            (Some(old), Some(new)) if lowered(old.tombstone_ms, new.tombstone_ms).is_some() => {
                causes.push(Cause::Tombstones);
            }
            _ => {}
        }
        if self.is_tiered && !new.is_tiered {
            causes.push(Cause::TieringOff);
        }
        causes
    }
}

impl Cause {
    /// Says which records go, given their number if it is known.
    fn describe(self, records: Option<u64>) -> String {
        let number =
            |prefix: &str| records.map_or("the records".into(), |it| format!("{prefix}{}", count(it, "record")));
        match self {
            Cause::OlderThan(ms) => format!("{} older than {}", number(""), spell_ms(ms)),
            Cause::LargerThan(bytes) => format!("{} beyond {} per partition", number("about "), show_size(bytes)),
            Cause::Compaction => format!("{} with a key that was written again or deleted", number("up to ")),
            Cause::Tombstones => format!("{} marking the deletion of a key", number("up to ")),
            Cause::TieringOff => format!("{} that only the bucket has", number("")),
        }
    }

    fn count(self, session: &mut Session, cluster: &mut Cluster, topic: &str) -> Result<u64, Failure> {
        let partitions = Partitions::load(session)?;
        let rows = available(&partitions, topic)?;
        let mut records = 0;
        match self {
            Cause::OlderThan(ms) => {
                let time = Position::Time(now_ms().saturating_sub_unsigned(ms).max(0));
                let ends = Selection { topic: topic.into(), partition: None }.resolve(cluster, time, "--retention")?;
                for (row, (_, end)) in rows.iter().zip(ends) {
                    records += row.records_in(Offset(0)..Offset(end));
                }
            }
            Cause::LargerThan(limit) => {
                for row in rows {
                    let state = State::load(session, row)?;
                    let bytes = state.bytes + state.evicted(row).map_or(0, |remote| remote.bytes);
                    let stored = u128::from(row.records_in(Offset(0)..state.next_offset));
                    // The broker reports no sizes of segments, so this takes all records to be of the same size.
                    records += (stored * u128::from(bytes.saturating_sub(limit))).div_ceil(bytes.max(1).into()) as u64;
                }
            }
            Cause::Compaction => records = count_obsolete(session, cluster, topic)?.total(),
            Cause::Tombstones => records = count_obsolete(session, cluster, topic)?.tombstones,
            Cause::TieringOff => {
                for row in rows {
                    let state = State::load(session, row)?;
                    records += state.evicted(row).map_or(0, |it| row.records_in(Offset(0)..it.first_local_offset));
                }
            }
        }
        Ok(records)
    }
}

/// The fields of `STATE` that say where a partition's bytes are.
#[derive(Deserialize)]
struct State {
    next_offset: Offset,
    bytes: u64,
    remote: Option<Remote>,
}

#[derive(Deserialize)]
struct Remote {
    first_local_offset: Offset,
    bytes: u64,
}

impl State {
    fn load(session: &mut Session, row: &PartitionRow) -> Result<Self, Failure> {
        parse_reply(session.client()?.state(&row.name)?)
    }

    /// Returns the part in the bucket if some of its records are nowhere else.
    fn evicted(&self, row: &PartitionRow) -> Option<&Remote> {
        self.remote.as_ref().filter(|remote| remote.first_local_offset > row.first_offset)
    }
}

/// Returns the partitions of a topic in order. Fails if the figures of one of them may be too low.
fn available<'a>(partitions: &'a Partitions, topic: &str) -> Result<Vec<&'a PartitionRow>, Failure> {
    let rows: Vec<&PartitionRow> = partitions.of(topic).map(|(_, row)| row).collect();
    if rows.is_empty() {
        return Err(Failure::Refused("the node does not list the topic".into()));
    }
    match rows.iter().find(|row| row.condition() == Condition::Unavailable) {
        Some(row) => Err(Failure::Refused(format!("the partition `{}` is unavailable", row.name))),
        None => Ok(rows),
    }
}

/// Asks for confirmation if `changes` would delete records that the topic has.
pub(super) fn confirm_changes(
    session: &mut Session,
    cluster: &mut Cluster,
    topic: &str,
    changes: &Changes,
) -> Result<(), Failure> {
    if !session.needs_confirmation || changes.is_empty() {
        return Ok(());
    }
    let settings = describe_resource(cluster, TOPIC_RESOURCE, topic)?;
    let causes = Policy::of(&settings, &Changes::new()).causes(Policy::of(&settings, changes));

    let mut doomed = Vec::new();
    for cause in causes {
        match cause.count(session, cluster, topic) {
            Ok(0) => {}
            Ok(records) => doomed.push(cause.describe(Some(records))),
            Err(failure) => doomed.push(format!("{} (they cannot be counted: {failure})", cause.describe(None))),
        }
    }
    if doomed.is_empty() {
        return Ok(());
    }
    session.confirm(&format!("From `{topic}`, this deletes {}. Continue?", doomed.join(", and ")))
}

/// Asks for confirmation before a topic is deleted. Even an empty one has settings and offsets to lose.
pub(super) fn confirm_topic(session: &mut Session, topic: &str) -> Result<(), Failure> {
    if !session.needs_confirmation {
        return Ok(());
    }
    let partitions = Partitions::load(session)?;
    let records = match available(&partitions, topic) {
        Ok(rows) => count(rows.iter().map(|row| row.records).sum(), "record"),
        Err(failure) => format!("records (they cannot be counted: {failure})"),
    };
    session.confirm(&format!("Delete the topic `{topic}` and its {records}?"))
}
