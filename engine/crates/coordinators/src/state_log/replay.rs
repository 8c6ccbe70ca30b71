//! Rebuilds the state from the log, when this node becomes the leader or no longer knows what the log contains.

use std::sync::Arc;

use tokio::time::Instant;
use walrus_common::records::kafka::{self, Entry};
use walrus_common::types::Offset;
use walrus_partitions::append::Accepted;
use walrus_partitions::partition::producer_state::Opened;
use walrus_partitions::partition::{LastSegment, Route};
use walrus_partitions::read::ReadRequest;

use super::checkpoint::encoded_bytes;
use super::{LastAppend, NotLeader, StateLog, StateMachine};

/// Number of bytes per read when the log is replayed.
const READ_BYTES: usize = 1 << 20;
/// Debug builds check a state after each step. One that is n times this size is checked only after every nth, or else
/// the time to build it would grow quadratically.
const CHECK_BYTES_PER_STEP: usize = 64 << 10;

/// The state as of offset `end`.
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(crate) struct Replayed<S> {
    pub(super) state: S,
    /// Number of the open segment for which the state is valid.
    pub(super) segment: u64,
    /// Number of the segment that was open during the replay. No other node has appended since.
    pub(super) first_segment: u64,
    /// The offset after the last applied event.
    pub(super) end: Offset,
    pub(super) last: Option<Arc<Accepted>>,
    /// Bytes that were replayed or appended since the last checkpoint began.
    pub(super) bytes: u64,
    /// Size of the state's events when it was last measured, or 0.
    pub(super) live_bytes: u64,
    /// Number of steps since the state was last checked.
    unchecked_steps: usize,
}

impl<S: StateMachine> Replayed<S> {
    /// Runs a step that may change the state.
    pub(super) fn run<R>(&mut self, step: impl FnOnce(&mut Self) -> R) -> R {
        let result = step(self);
        if cfg!(debug_assertions) {
            self.unchecked_steps += 1;
            if self.unchecked_steps > self.state.bytes() / CHECK_BYTES_PER_STEP {
                self.state.check();
                self.unchecked_steps = 0;
            }
        }
        result
    }

    /// Returns true if the state is valid for the open segment `open`. It carries over to the next segment only if that
    /// starts exactly where the state ends.
    pub(super) fn is_valid_for(&self, open: Opened) -> bool {
        let follows = open.number == self.segment + 1 && open.base_offset == self.end && !open.after_loss;
        follows || open.number == self.segment
    }

    /// Like [`Replayed::is_valid_for`], and carries the state over.
    pub(super) fn follow(&mut self, open: Opened) -> bool {
        let is_valid = self.is_valid_for(open);
        if is_valid {
            self.segment = open.number;
        }
        is_valid
    }

    pub(super) fn last_append(&self) -> LastAppend {
        LastAppend { append: self.last.clone(), first_segment: self.first_segment }
    }

    /// Invalidates the state, so that the log is replayed before the next request.
    pub(super) fn invalidate(&mut self) {
        // No segment can match these values: numbers start at 1, and no log reaches this offset.
        self.segment = 0;
        self.end = Offset(u64::MAX);
    }
}

impl<S: StateMachine> StateLog<S> {
    /// Rebuilds the state by replaying the whole log.
    pub(super) async fn replay(self: &Arc<Self>) -> Result<(), NotLeader> {
        let _reading = self.reading.lock().await;
        self.wait_writable().await?;
        let LastSegment { route: Route::Here, opened: open, replica: Some(segment) } = self.partition.last_segment()
        else {
            return Err(NotLeader);
        };
        if self.replayed.lock().as_mut().is_some_and(|replayed| replayed.follow(open)) {
            return Ok(());
        }

        let appended = segment.next_index();
        segment.wait_committed(appended).await.map_err(|_| NotLeader)?;
        let end = open.base_offset + appended;

        let mut state = (self.empty)();
        let mut offset = self.partition.offsets().log_start_offset;
        let now = Instant::now();
        let mut bytes = 0;
        let partition = &self.partition.name;
        while offset < end {
            let request = ReadRequest::batches(offset, u64::MAX, READ_BYTES);
            // If the read fails on corrupt events, give up for now. Repair either restores them or records a gap, and a
            // later replay then succeeds.
            let read = self.log.read(&self.partition, request).await.map_err(|_| NotLeader)?.records;
            // A read skips a gap at its start, and ends at the next one.
            let first = read.first_offset();
            if first > offset {
                tracing::error!(%partition, from = offset.0, to = first.0, "skipped a gap; changes may be lost");
                state.skip(offset..first);
            } else if read.count == 0 {
                // The remaining events are committed, but this node cannot read them now.
                return Err(NotLeader);
            }

            bytes += read.bytes() as u64;
            for (head, batch) in read.buffers().flat_map(|chunk| kafka::batches(chunk)) {
                // A malformed batch is reported like a record that cannot be decoded.
                let entries = kafka::entries(&head, batch).unwrap_or_else(|| vec![Entry::default()]);
                for (at, entry) in (head.base_offset as u64..).zip(entries) {
                    let Some(event) = S::decode(&entry) else {
                        tracing::warn!(%partition, offset = at, "failed to decode an event");
                        state.skip(Offset(at)..Offset(at + 1));
                        continue;
                    };
                    state.apply(event, now);
                }
            }
            offset = read.next_offset;
        }

        let keys = if bytes > self.checkpoint_after_bytes { state.keys() } else { Vec::new() };
        let live_bytes = keys.iter().map(|key| encoded_bytes::<S>(&state.events_of(key, now))).sum();
        let segment = open.number;
        let mut guard = self.replayed.lock();
        let replayed = guard.insert(Replayed {
            state,
            segment,
            first_segment: segment,
            end,
            last: None,
            bytes,
            live_bytes,
            unchecked_steps: 0,
        });
        // A checkpoint normally follows a rollover, but with frequent leader changes no segment ever fills up, so check
        // here too.
        if self.is_checkpoint_due(replayed) {
            self.start_checkpoint(replayed, open.base_offset);
        }
        Ok(())
    }
}
