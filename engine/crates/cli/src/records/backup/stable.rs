//! Waits for the transactions that were open when a backup started.
//!
//! A backup ends at the high watermarks, which it reads after the groups' offsets. Everything that was committed with
//! such an offset therefore lies before those ends. It can be read only once all earlier transactions are over, also
//! those of other producers. Ending at the last stable offset instead would keep the offset and omit its results.

use std::time::{Duration, Instant};

use super::Progress;
use crate::admin::transaction::load;
use crate::failure::Failure;
use crate::kafka::{Cluster, KafkaError, LATEST};
use crate::output;
use crate::records::reader::Ranges;
use crate::units::show_duration;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of transactions that an error names.
const NAMED_MAX: usize = 10;

/// Waits until no open transaction has a record before the end of one of `ranges`. Fails after `max_wait`.
pub(super) fn wait(
    cluster: &mut Cluster,
    topic: &str,
    ranges: &Ranges,
    max_wait: Duration,
    progress: &Progress<'_>,
) -> Result<(), Failure> {
    let started = Instant::now();
    let mut unstable = ranges.clone();
    retain_unstable(cluster, topic, &mut unstable)?;
    if !unstable.is_empty() {
        let note = format!("waiting for the open transactions in `{topic}` to end");
        progress.note(&note);
    }
    while !unstable.is_empty() {
        if started.elapsed() >= max_wait {
            return Err(Failure::Refused(format!(
                "after {}, open transactions still hold back records: {}. Let them end, or abort them with \
                 `transaction abort`",
                show_duration(max_wait),
                name_transactions(cluster, topic, &unstable)
            )));
        }
        std::thread::sleep(POLL_INTERVAL);
        progress.advance(0)?;
        retain_unstable(cluster, topic, &mut unstable)?;
    }
    Ok(())
}

/// Removes the partitions that are stable up to the end of their range.
fn retain_unstable(cluster: &mut Cluster, topic: &str, ranges: &mut Ranges) -> Result<(), KafkaError> {
    if ranges.is_empty() {
        return Ok(());
    }
    let partitions: Vec<i32> = ranges.keys().copied().collect();
    let stable = cluster.stable_offsets(topic, &partitions)?;
    // The high watermark moves back if the cluster loses records, and the old end might then never be reached.
    let high_watermarks = cluster.offsets(topic, &partitions, LATEST)?;
    for ((partition, stable), high_watermark) in partitions.iter().zip(stable).zip(high_watermarks) {
        if stable >= ranges[partition].end.min(high_watermark) {
            ranges.remove(partition);
        }
    }
    Ok(())
}

/// Lists the transactions that begin before the ends of `ranges`, as far as the user may describe them.
fn name_transactions(cluster: &mut Cluster, topic: &str, ranges: &Ranges) -> String {
    let partitions: Vec<i32> = ranges.keys().copied().collect();
    let open = load::open_in(cluster, topic, &partitions).unwrap_or_default();
    let known = load::transactions(cluster, false).unwrap_or_default();
    let mut names = Vec::new();
    for (partition, range) in ranges {
        let holders = open.iter().filter(|open| open.partition == *partition && open.first_offset < range.end);
        let mut holders: Vec<String> = holders.map(|open| open.holder(&known)).collect();
        if holders.is_empty() {
            holders.push("one".to_owned());
        }
        names.extend(holders.iter().map(|holder| format!("{holder} in {topic}/{partition}")));
    }
    if names.len() > NAMED_MAX {
        let rest = names.split_off(NAMED_MAX);
        names.push(format!("and {}", output::count(rest.len() as u64, "other")));
    }
    names.join(", ")
}
