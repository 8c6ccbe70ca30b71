//! What a [`StateLog`](super::StateLog) needs from the state that it stores.

use std::ops::Range;

use tokio::time::Instant;
use walrus_common::records::kafka::Entry;
use walrus_common::types::Offset;

use super::NotLeader;

/// A set of entries, each identified by a key.
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(crate) trait StateMachine: Send + 'static {
    /// A durable change, stored as one record. A checkpoint repeats events, so those that
    /// [`StateMachine::events_of`] returns must carry values, not deltas.
    type Event: Send;
    /// Identifies an entry.
    type Key: Send + Sync;
    /// The error of an operation on the state.
    type Error: From<NotLeader> + Send;

    /// Returns the record that stores an event. It must have a key.
    fn encode(event: &Self::Event) -> Entry;
    /// Returns the event in a record, or `None` if it cannot be decoded.
    fn decode(entry: &Entry) -> Option<Self::Event>;
    /// Applies an event that was appended or replayed.
    fn apply(&mut self, event: Self::Event, now: Instant);
    /// Returns the keys of all entries.
    fn keys(&self) -> Vec<Self::Key>;
    /// Returns the number of events that recreate all entries.
    fn event_count(&self) -> u64;
    /// Returns the events that recreate an entry, or none if it no longer exists. They are appended in one batch.
    fn events_of(&mut self, key: &Self::Key, now: Instant) -> Vec<Self::Event>;
    /// Tells the state that a replay has skipped these offsets, because their records are lost, corrupt or unknown.
    fn skip(&mut self, _offsets: Range<Offset>) {}
    /// Returns true if the state must not be used because of skipped offsets. The log is then not checkpointed, because
    /// trimming it would remove the gap, and the next replay would accept the incomplete state.
    fn is_damaged(&self) -> bool {
        false
    }
    /// Returns the memory that the state is charged for.
    fn bytes(&self) -> usize;
    /// Panics if the state is inconsistent. It must hold for whatever a replay can produce, also after a loss.
    fn check(&self);
    /// Panics if this node should not have appended the event to the current state. Replayed events are exempt, because
    /// the events before them may have been trimmed or lost.
    fn check_event(&self, event: &Self::Event);
}
