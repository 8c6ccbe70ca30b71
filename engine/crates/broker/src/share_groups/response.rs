//! Turns the locks of a step into records for the client, before the locks can expire.
//!
//! A lock that expires counts as a delivery, and a read can take any time, for example from a bucket that hangs. The
//! reads of a step therefore have a deadline, at which the remaining locks are *returned*: they are undone without
//! counting a delivery. The slow read goes on without them, and the next step uses its result if it locks the same
//! records again.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt};
use tokio::time::{Instant, timeout_at};
use walrus_common::injected_bugs::{self, Bug};
use walrus_common::records::RecordFormat;
use walrus_common::types::{Offset, PartitionId};
use walrus_context::error::ErrorKind;
use walrus_coordinators::groups::share::{AckError, Acquired, PartitionStep, StepReply};
use walrus_partitions::partition::Partition;

use super::read::{Found, Size, read, within};
use super::session::Wanted;
use crate::Broker;

/// The reads of a step may take the lock duration divided by this. The rest of the time is left for the worker to
/// process the records, or for the node to return the locks.
pub(super) const READ_SHARE_OF_LOCK: u32 = 4;
/// Upper bound on the time for the reads of a step, however long the locks last. If the node died while it held the
/// locks, they would expire and count as a delivery although no client has seen the records.
const READ_TIME_MAX: Duration = Duration::from_millis(500);

/// What a client gets from one partition.
pub struct Outcome {
    pub partition: Arc<Partition>,
    pub ack_error: Option<AckError>,
    pub found: Found,
    /// The session holds a lock in the partition.
    pub has_locks: bool,
}

#[derive(Default)]
pub struct Exchange {
    /// Only members acquire records.
    pub is_member: bool,
    pub lock_duration: Duration,
    /// A result without records does not show that there are none, for example because a partition has no leader.
    pub is_inconclusive: bool,
    /// The exchange has taken so long that the client may have given up.
    pub is_late: bool,
    /// In the order of the step.
    pub outcomes: Vec<Outcome>,
}

impl Exchange {
    /// Returns the size of the records.
    pub fn bytes(&self) -> usize {
        self.outcomes.iter().map(|outcome| outcome.found.bytes).sum()
    }
}

/// A read that has missed its deadline.
pub(super) struct SlowRead {
    pub(super) partition_id: PartitionId,
    max_bytes: usize,
    locked: Vec<Acquired>,
    reads_committed: bool,
    reading: BoxFuture<'static, Found>,
}

impl SlowRead {
    pub(super) async fn finish(self) -> ReadAhead {
        let SlowRead { partition_id, max_bytes, locked, reads_committed, reading } = self;
        ReadAhead { partition_id, max_bytes, locked, reads_committed, found: reading.await }
    }
}

/// The result of a [`SlowRead`].
pub(super) struct ReadAhead {
    pub(super) partition_id: PartitionId,
    max_bytes: usize,
    locked: Vec<Acquired>,
    reads_committed: bool,
    pub(super) found: Found,
}

impl ReadAhead {
    /// Returns true if reading `locked` could have had this result.
    fn is_valid_for(&self, id: PartitionId, locked: &[Acquired], reads_committed: bool, max_bytes: usize) -> bool {
        let read = Offset(0)..self.found.end;
        (self.partition_id, self.reads_committed) == (id, reads_committed)
            && self.max_bytes <= max_bytes
            && within(&self.locked, read.clone()).eq(within(locked, read))
    }
}

/// The result of reading what a step has locked.
pub(super) struct Response {
    pub(super) exchange: Exchange,
    /// The partitions in which some locked offsets are not sent to the client. A further step must return or skip those
    /// offsets.
    pub(super) corrections: Vec<(PartitionId, PartitionStep)>,
    pub(super) slow_read: Option<SlowRead>,
}

impl Response {
    /// Reads about `size` of the offsets in `reply`, whose partitions `wanted` has in the same order.
    pub(super) async fn read(
        broker: &Arc<Broker>,
        format: RecordFormat,
        wanted: &[Wanted],
        reply: StepReply,
        size: Size,
        mut ahead: Option<ReadAhead>,
    ) -> Self {
        let StepReply { is_member, lock_duration, reads_committed, partitions } = reply;
        let max_bytes = size.bytes;
        let deadline = Instant::now() + (lock_duration / READ_SHARE_OF_LOCK).min(READ_TIME_MAX);

        let mut outcomes = Vec::with_capacity(wanted.len());
        let mut corrections = Vec::new();
        let mut slow_read = None;
        let mut bytes = 0;
        let mut records_left = size.records;
        for (Wanted { partition, .. }, reply) in wanted.iter().zip(partitions) {
            let bytes_left = max_bytes.saturating_sub(bytes);
            let mut found = Found::default();
            if let Some(ahead) =
                ahead.take_if(|it| it.is_valid_for(partition.id, &reply.acquired, reads_committed, max_bytes))
            {
                found = ahead.found;
            } else if !reply.acquired.is_empty() && slow_read.is_none() {
                let left = Size { bytes: bytes_left, records: records_left };
                let mut reading = start_read(broker, partition, &reply.acquired, format, reads_committed, left);
                match timeout_at(deadline, &mut reading).await {
                    Ok(read) => found = read,
                    Err(_) => {
                        slow_read = Some(SlowRead {
                            partition_id: partition.id,
                            max_bytes,
                            locked: reply.acquired.clone(),
                            reads_committed,
                            reading,
                        });
                    }
                }
            }

            // Drop the records if they exceed the space that is left and the response already has others. A client that
            // cannot receive more than it asked for would fail on every such response, and use up the deliveries of
            // these records.
            if bytes > 0 && found.bytes > bytes_left {
                found = Found::default();
            }

            if let Some(ErrorKind::OffsetOutOfRange { log_start_offset, .. }) = found.error.as_ref().map(|it| it.kind) {
                found.skipped.push(Offset(0)..log_start_offset);
            }
            let keeps_locks = found.error.is_some() && injected_bugs::is_on(Bug::UnsentRecordsStayLocked);
            if found.acquired != reply.acquired && !keeps_locks {
                let skipped = std::mem::take(&mut found.skipped);
                corrections.push((partition.id, PartitionStep { sent_end: found.end, skipped, ..Default::default() }));
            }

            bytes += found.bytes;
            records_left = records_left.saturating_sub(found.count());
            let partition = Arc::clone(partition);
            outcomes.push(Outcome { partition, ack_error: reply.ack_error, found, has_locks: reply.has_locks });
        }

        let exchange = Exchange { is_member, lock_duration, outcomes, ..Exchange::default() };
        Response { exchange, corrections, slow_read }
    }
}

/// Like [`read`], but the future can outlive the step.
fn start_read(
    broker: &Arc<Broker>,
    partition: &Arc<Partition>,
    locked: &[Acquired],
    format: RecordFormat,
    reads_committed: bool,
    size: Size,
) -> BoxFuture<'static, Found> {
    let broker = Arc::clone(broker);
    let partition = Arc::clone(partition);
    let locked = locked.to_vec();
    async move { read(&broker, &partition, &locked, format, reads_committed, size).await }.boxed()
}
