//! Applies a topic's [`AppendRules`] to an append: size limits, keys, timestamps, and the minimum number of replicas.
//!
//! **Invariant:** a batch that was first appended under `min.insync.replicas` is acknowledged only if that many
//! replicas have stored it. A client can learn its offsets in three ways, and each has a guard:
//!
//! | the record is | guard |
//! |---|---|
//! | committed by the leader | the commit quorum includes the minimum, or else [`check_available`] rejects it |
//! | kept by a recovery, which needs only a majority | [`check_sealed`] |
//! | a producer's retry of a batch in a sealed segment | [`check_sealed`] |
//!
//! The write quorum stays a majority, so recovery and reads continue while the minimum cannot be met.

use walrus_common::records::kafka::{Contents, RecordBatch, TIME_AHEAD_MS_MAX};
use walrus_common::types::Offset;
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_metadata::state::{AppendRules, Phase};
use walrus_store::{Segment, SplitPolicy};

use crate::Log;
use crate::partition::Partition;

/// Rejects a batch, or a single record, that exceeds `max.message.bytes`.
pub(super) fn check_size(rules: &AppendRules, bytes: usize) -> Result<(), BrokerError> {
    match rules.max_batch_bytes {
        Some(limit) if bytes > limit as usize => {
            let text = format!("{bytes} bytes exceed the topic's max.message.bytes of {limit}; nothing was stored");
            Err(BrokerError::new(ErrorKind::MessageTooLarge, text))
        }
        _ => Ok(()),
    }
}

/// Returns the leading records that are within `max.message.bytes`, or fails if there are none. Records that are
/// appended atomically count as one batch. Otherwise the error concerns only the first record.
pub fn admit_records<'a>(
    rules: &AppendRules,
    records: &'a [&'a [u8]],
    take: SplitPolicy,
) -> Result<&'a [&'a [u8]], BrokerError> {
    let Some(limit) = rules.max_batch_bytes else { return Ok(records) };
    if take == SplitPolicy::AllOrNone {
        return check_size(rules, records.iter().map(|record| record.len()).sum()).map(|()| records);
    }
    check_size(rules, records.first().map_or(0, |first| first.len()))?;
    Ok(&records[..records.iter().take_while(|record| record.len() <= limit as usize).count()])
}

/// Returns the error for a record without a key, in a topic whose policy has `compact`.
#[cold]
pub(super) fn keyless(is_text: bool) -> BrokerError {
    let text = if is_text {
        "a compacted topic needs a key in every record, and text records have none; nothing was stored. Use \
         `walrus-cli produce` or a Kafka client"
    } else {
        "a compacted topic needs a key in every record; nothing was stored. Give each record a key, or remove \
         `compact` from the topic's cleanup.policy"
    };
    BrokerError::new(ErrorKind::InvalidRecord, text)
}

/// Checks the size and the timestamps of a producer's batch.
pub(super) fn check_batch(rules: &AppendRules, batch: &RecordBatch<'_>, now_ms: u64) -> Result<(), BrokerError> {
    check_size(rules, batch.total_bytes())?;
    let largest = batch.contents.largest_bytes;
    if let Some(limit) = rules.max_decompressed_bytes.filter(|limit| batch.is_compressed() && largest > *limit) {
        let text = format!("a record of {largest} bytes exceeds the topic's max.decompressed.message.bytes of {limit}");
        return Err(BrokerError::new(ErrorKind::InvalidRecord, text));
    }

    if rules.log_append_time {
        return Ok(());
    }

    let (from, to) = allowed_times(rules, now_ms);
    let earliest = batch.contents.earliest_ms;
    let latest = batch.contents.latest_ms.max(batch.times.about_ms());
    if earliest >= from && latest <= to {
        return Ok(());
    }

    let (time_ms, side) = if earliest < from { (earliest, "before") } else { (latest, "after") };
    let text =
        format!("timestamp {time_ms} exceeds message.timestamp.{side}.max.ms; the broker's clock is at {now_ms}");
    Err(BrokerError::new(ErrorKind::InvalidTimestamp, text))
}

/// Returns the lowest and the highest timestamp that a producer may send.
fn allowed_times(rules: &AppendRules, now_ms: u64) -> (i64, i64) {
    let now_ms = now_ms as i64;
    let from = rules.max_behind_ms.map_or(i64::MIN, |limit| now_ms.saturating_sub_unsigned(limit));
    (from, now_ms.saturating_add_unsigned(rules.max_ahead_ms.unwrap_or(TIME_AHEAD_MS_MAX as u64)))
}

/// Returns why a single record makes its batch fail with [`ErrorKind::InvalidTimestamp`], if it does.
pub fn timestamp_problem(rules: &AppendRules, record: &Contents, now_ms: u64) -> Option<&'static str> {
    let (from, to) = allowed_times(rules, now_ms);
    if record.earliest_ms < from {
        return Some("the record's timestamp exceeds message.timestamp.before.max.ms");
    }
    (record.latest_ms > to).then_some("the record's timestamp exceeds message.timestamp.after.max.ms")
}

/// Returns why a single record makes its batch fail with [`ErrorKind::InvalidRecord`], if it does.
pub fn record_problem(rules: &AppendRules, record: &Contents, is_compressed: bool) -> Option<&'static str> {
    if rules.requires_keys && !record.has_keys {
        return Some("a compacted topic needs a key in every record");
    }
    let is_too_large = is_compressed && rules.max_decompressed_bytes.is_some_and(|limit| record.largest_bytes > limit);
    is_too_large.then_some("the record exceeds the topic's max.decompressed.message.bytes")
}

/// Rejects an append if fewer than `minimum` replicas can store it. The open `segment` has `replicas` of them.
pub(super) fn check_available(log: &Log, segment: &Segment, replicas: u32, minimum: u32) -> Result<(), BrokerError> {
    // The connections matter only if the minimum exceeds a majority. Otherwise the write quorum already guarantees the
    // minimum, and a segment that cannot reach its write quorum is soon sealed by a recovery.
    let led = if minimum > replicas / 2 + 1 { log.led.get(segment.spec().uid) } else { None };
    let available = led.map_or(replicas, |(_, leading)| leading.connected_replicas());
    if available >= minimum {
        return Ok(());
    }
    let text = format!(
        "the topic's min.insync.replicas is {minimum}, but the partition has only {available}; nothing was stored. \
         Start the missing nodes, or lower the setting"
    );
    Err(BrokerError::new(ErrorKind::NotEnoughReplicas, text))
}

/// Fails unless at least `minimum` replicas are known to hold the sealed segment that contains `offset`.
#[cold]
pub(super) fn check_sealed(log: &Log, partition: &Partition, offset: Offset, minimum: u32) -> Result<(), BrokerError> {
    let holders = log.context.metadata.view(|state| {
        let segments = &state.partition_by_id(partition.id)?.segments;
        let segment = segments.iter().rfind(|segment| segment.base_offset <= offset)?;
        let complete = segment.replicas.iter().filter(|replica| !segment.incomplete.contains(&replica.node_id));
        let known = if matches!(segment.phase, Phase::Sealed { .. }) { complete.count() as u32 } else { 0 };
        Some(known.max(segment.write_quorum))
    });
    // Records that retention has deleted need no replicas.
    let Some(holders) = holders.filter(|holders| *holders < minimum) else { return Ok(()) };
    let text = format!("the topic's min.insync.replicas is {minimum}, but only {holders} have stored the records");
    Err(BrokerError::new(ErrorKind::NotEnoughReplicasAfterAppend, text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_compressed_record_above_the_limit_is_too_large() {
        let rules = AppendRules { max_decompressed_bytes: Some(10), ..AppendRules::default() };
        let is_too_large = |largest_bytes, is_compressed| {
            let record = Contents { bytes: 0, largest_bytes, earliest_ms: 0, latest_ms: 0, has_keys: true };
            record_problem(&rules, &record, is_compressed).is_some()
        };
        assert_eq!([is_too_large(10, true), is_too_large(11, true), is_too_large(11, false)], [false, true, false]);
    }
}
