//! Keeps the log short. A checkpoint appends the current state again, interleaved with new events, and then trims the
//! older records.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use walrus_common::records::kafka::Entry;
use walrus_common::types::Offset;
use walrus_context::jobs::{BoxFuture, JobKind, JobResult, Outcome, Subject};
use walrus_metadata::state::Command;

use super::{NotLeader, Replayed, StateLog, StateMachine, after_error};

/// A checkpoint appends at most this many entries at once.
const CHECKPOINT_KEYS_MAX: usize = 1000;
/// A checkpoint adds no further entry to an append of this size.
const CHECKPOINT_BYTES_MAX: u64 = 1 << 20;

impl<S: StateMachine> StateLog<S> {
    /// Returns true if the log has grown by about a segment, and is twice as large as the state.
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(super) fn is_checkpoint_due(&self, replayed: &Replayed<S>) -> bool {
        let records = replayed.end.since(self.partition.offsets().log_start_offset);
        replayed.bytes > self.checkpoint_after_bytes.max(2 * replayed.live_bytes)
            || records >= self.partition.config().segment_entries.max(2 * replayed.state.event_count())
    }

    pub(super) fn start_checkpoint(self: &Arc<Self>, replayed: &mut Replayed<S>, upto: Offset) {
        replayed.bytes = 0;
        // Rewriting a large state can fill a segment. That rollover must not ask for another checkpoint, or they would
        // follow each other forever.
        if !self.is_checkpointing.swap(true, Ordering::Relaxed) {
            let subject = Subject::Partition(self.partition.id);
            self.context.jobs.submit(JobKind::Checkpoint, subject, (Arc::clone(self), upto), Self::checkpoint);
        }
    }

    /// Appends each entry's current state, and then trims the log before `upto`.
    fn checkpoint((log, upto): (Arc<Self>, Offset)) -> BoxFuture<'static, JobResult> {
        Box::pin(async move {
            let outcome = if log.rewrite().await.is_ok() {
                let trim = Command::Trim { partition_id: log.partition.id, upto, configured: None };
                log.context.metadata.propose(trim).await?;
                Outcome::Done
            } else {
                after_error(&log.partition)?
            };
            log.is_checkpointing.store(outcome == Outcome::Postponed, Ordering::Relaxed);
            Ok(outcome)
        })
    }

    /// Appends the current state of all entries.
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    pub(super) async fn rewrite(self: &Arc<Self>) -> Result<(), S::Error> {
        let check = |state: &S| if state.is_damaged() { Err(NotLeader) } else { Ok(()) };
        let keys = self.with(|state, _| Ok(check(state).map(|()| state.keys())?)).await?;

        let mut remaining = keys.as_slice();
        let mut live_bytes = 0;
        while !remaining.is_empty() {
            let appended = self.change(|state, now| {
                check(state)?;
                let mut events = Vec::new();
                let mut count = 0;
                let mut bytes = 0;
                while count < remaining.len().min(CHECKPOINT_KEYS_MAX) && bytes < CHECKPOINT_BYTES_MAX {
                    let of_key = state.events_of(&remaining[count], now);
                    count += 1;
                    bytes += encoded_bytes::<S>(&of_key);
                    events.extend(of_key);
                }
                Ok((events, (count, bytes)))
            });
            let (count, bytes) = appended.await?;
            remaining = &remaining[count..];
            live_bytes += bytes;
        }

        if let Some(replayed) = self.replayed.lock().as_mut() {
            replayed.live_bytes = live_bytes;
        }
        Ok(())
    }
}

/// Returns the approximate size of the records that store `events`.
pub(super) fn encoded_bytes<S: StateMachine>(events: &[S::Event]) -> u64 {
    /// The lengths, attributes and deltas of a record.
    const OVERHEAD_BYTES: usize = 8;
    let bytes = |entry: Entry| {
        let headers = entry.headers.iter().flat_map(|(name, value)| [name, value]);
        OVERHEAD_BYTES + entry.key.iter().chain(&entry.value).chain(headers).map(Vec::len).sum::<usize>()
    };
    events.iter().map(S::encode).map(bytes).sum::<usize>() as u64
}
