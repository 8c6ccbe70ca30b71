//! Tries the failed reads and writes again, to learn whether they still fail, and finds the writes that hang.
//!
//! The broker cannot rely on clients for this: a client may give up after its first error, and successful requests are
//! not recorded.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use tokio::time::Instant;
use walrus_common::injected_bugs::{self, Bug};
use walrus_common::types::{Offset, PartitionId};

use super::{Attempt, Failures, LASTING};
use crate::partition::activity::Watcher;
use crate::read::{Isolation, ReadRequest};
use crate::{Log, watchdog};

/// The time between two checks of a failure is a quarter of its age, within these limits. Old failures are checked less
/// often because a check can be expensive: a read may download a chunk from the bucket.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_secs(30);
/// Maximum number of checks at once. Each may wait for the timeout of a node or of the bucket.
const CHECKS_MAX: usize = 8;

/// Runs until the broker stops.
pub async fn run(log: Arc<Log>) {
    let checking = async {
        loop {
            tokio::time::sleep(INTERVAL_MIN).await;
            let due = stream::iter(log.failures.take_due());
            due.for_each_concurrent(CHECKS_MAX, |(id, attempt)| check(&log, id, attempt)).await;
        }
    };
    tokio::select! {
        biased;
        () = log.context.shutdown.stopping() => {}
        () = checking => {}
        () = watch_commits(&log) => {}
    }
}

/// Records a failure for each partition whose uncommitted records have made no progress for a whole round.
///
/// Nothing else would report this. A write to a stalled disk hangs without returning an error, and in a cluster of one
/// node, no other node takes the partition over.
async fn watch_commits(log: &Log) {
    // The high watermarks of the partitions that had uncommitted records in the last round.
    let mut pending = BTreeMap::<PartitionId, Offset>::new();
    loop {
        tokio::time::sleep(INTERVAL_MIN).await;
        let before = std::mem::take(&mut pending);
        let written = log.partitions.activities().take(Watcher::HangingWrites);
        for partition in written.iter().chain(before.keys()).filter_map(|id| log.partitions.by_id(*id)) {
            let high_watermark = partition.offsets().high_watermark;
            if let Some(open) = partition.led_segment().filter(|open| open.next_index() > open.committed()) {
                pending.insert(partition.id, high_watermark);
                if before.get(&partition.id) == Some(&high_watermark) && !watchdog::is_progressing(log, &open) {
                    let attempt = Attempt::Write { high_watermark: Some(high_watermark) };
                    log.failures.record(
                        &partition,
                        attempt,
                        &"its records wait for a disk or a replica that is stalled",
                    );
                }
            }
        }
    }
}

/// Repeats a failed read, or the checks of a failed append, and discards the result. If the attempt fails again, the
/// read or append path records that as it would for a client.
async fn check(log: &Arc<Log>, id: PartitionId, attempt: Attempt) {
    let Some(partition) = log.partitions.by_id(id) else { return log.failures.end(id, &attempt) };
    match attempt {
        Attempt::Read { offset, format, reads_committed } => {
            let isolation = if reads_committed { Isolation::ReadCommitted } else { Isolation::ReadUncommitted };
            let reply_bytes_max = log.context.config.readable_bytes_max();
            let batches = ReadRequest::batches(offset, 1, 1);
            let request = ReadRequest { reply_bytes_max, format, isolation, stops_at_loss: true, ..batches };
            drop(log.read(&partition, request).await.and_then(|read| log.require_sendable(&partition, request, read)));
        }
        Attempt::Write { high_watermark } => log.check_writable(&partition, high_watermark.is_none()),
    }
    log.failures.end_if_quiet(id, &attempt);
}

impl Failures {
    /// Returns the attempts whose next check is due.
    pub(super) fn take_due(&self) -> Vec<(PartitionId, Attempt)> {
        let now = Instant::now();
        let mut all = self.0.lock();
        let due = all.values_mut().flatten().filter_map(|((_, id), failure)| {
            let interval = ((now - failure.first_at) / 4).clamp(INTERVAL_MIN, INTERVAL_MAX);
            (now >= failure.checked_at + interval).then(|| {
                failure.checked_at = now;
                (*id, failure.attempt.clone())
            })
        });
        due.collect()
    }

    /// Ends a failure if neither a check nor a client has run into it for `LASTING`. One successful check is not
    /// enough, because a check writes nothing and so also passes on a disk that fails every append.
    pub(super) fn end_if_quiet(&self, id: PartitionId, attempt: &Attempt) {
        self.end_if(id, attempt, |failure| {
            failure.last_at.elapsed() >= LASTING && !injected_bugs::is_on(Bug::FailureNeverEnds)
        });
    }
}
