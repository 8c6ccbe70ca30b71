//! The events in `__transaction_state`, and their effect on the state.

use std::ops::Range;
use std::sync::Arc;

use tokio::time::Instant;
use walrus_common::collections::CollectOrdered;
use walrus_common::records::kafka::Entry;
use walrus_common::types::Offset;

use super::{State, bytes_of};
use crate::state_log::StateMachine;
use crate::transactions::{Phase, Record, TransactionError};

/// The key of [`Event::LossAccepted`]. No transactional id is empty.
const LOSS_KEY: &str = "";

/// A change of the state. The key of its record is the transactional id, and the value is JSON.
#[derive(Debug, Clone, PartialEq, Eq)]
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(in crate::transactions) enum Event {
    /// Replaces or deletes the record of a transactional id.
    Set(String, Option<Record>),
    /// An operator has accepted the loss of these offsets of the log.
    LossAccepted(Vec<Range<Offset>>),
}

impl StateMachine for State {
    type Event = Event;
    type Key = String;
    type Error = TransactionError;

    fn encode(event: &Event) -> Entry {
        let (key, value) = match event {
            Event::Set(id, record) => (id.as_str(), record.as_ref().map(serde_json::to_vec)),
            Event::LossAccepted(offsets) => (LOSS_KEY, Some(serde_json::to_vec(offsets))),
        };
        Entry { key: Some(key.into()), value: value.map(|json| json.expect("is plain data")), headers: Vec::new() }
    }

    fn decode(entry: &Entry) -> Option<Event> {
        let event = match (str::from_utf8(entry.key.as_ref()?).ok()?, entry.value.as_deref()) {
            (LOSS_KEY, value) => Event::LossAccepted(serde_json::from_slice(value?).ok()?),
            (id, value) => Event::Set(id.to_owned(), value.map(serde_json::from_slice).transpose().ok()?),
        };
        Some(event)
    }

    fn apply(&mut self, event: Event, now: Instant) {
        match event {
            Event::Set(id, None) => drop(self.remove(&id)),
            Event::Set(id, Some(record)) => match self.by_id.get_mut(&id) {
                // A checkpoint repeats the current record. Keep the existing entry, because `set` would schedule a
                // decided transaction's markers again.
                Some(known) if known.record == record => known.is_unrecorded = false,
                _ => _ = self.set(id, record, now),
            },
            Event::LossAccepted(accepted) => {
                let is_accepted = |lost: &Range<Offset>| {
                    accepted.iter().any(|accepted| accepted.start <= lost.start && lost.end <= accepted.end)
                };
                self.is_damaged = !self.skipped.iter().all(is_accepted);
                self.accepted = accepted;
                self.has_work.notify_one();
            }
        }
    }

    fn keys(&self) -> Vec<String> {
        self.by_id.keys().cloned().chain([LOSS_KEY.to_owned()]).collect()
    }

    fn event_count(&self) -> u64 {
        self.by_id.len() as u64 + 1
    }

    fn events_of(&mut self, key: &String, _: Instant) -> Vec<Event> {
        let event = if key == LOSS_KEY {
            // Carry the accepted losses over. A gap may remain in the log after the checkpoint has trimmed it, and the
            // next replay would otherwise treat that gap as a new loss.
            (!self.accepted.is_empty()).then(|| Event::LossAccepted(self.accepted.clone()))
        } else {
            self.by_id.get(key).map(|known| Event::Set(key.to_owned(), Some(known.record.clone())))
        };
        event.into_iter().collect()
    }

    fn skip(&mut self, offsets: Range<Offset>) {
        let mut skipped = std::mem::take(&mut self.skipped);
        match skipped.last_mut() {
            Some(last) if last.end == offsets.start => last.end = offsets.end,
            _ => skipped.push(offsets),
        }
        let empty =
            State::new(self.bytes_max, self.owners.emptied(), self.first_connection, Arc::clone(&self.has_work));
        *self = State { skipped, is_damaged: true, ..empty };
    }

    fn is_damaged(&self) -> bool {
        self.is_damaged
    }

    fn bytes(&self) -> usize {
        self.bytes
    }

    fn check(&self) {
        for (id, known) in &self.by_id {
            let record = &known.record;
            assert!(!record.is_idle() || record.participants.is_empty(), "{id} is idle with participants");
            assert_eq!(known.deadline.is_some(), record.phase == Phase::Ongoing, "the deadline of {id}");
            assert_eq!(known.completion.is_some(), record.marker().is_some(), "the completion of {id}");
            assert!(!known.is_unrecorded || matches!(record.phase, Phase::Completed(_)), "{id} is not completed");
        }
        let deadlines = self.by_id.iter().filter_map(|(id, known)| Some((known.deadline?, id.clone())));
        assert_eq!(self.deadlines, deadlines.collect_ordered());
        for (timeout_ms, id) in &self.inherited {
            let record = &self.by_id[id].record;
            assert_eq!((record.phase, record.timeout_ms), (Phase::Ongoing, *timeout_ms), "{id} is inherited");
        }
        assert!(self.decided.iter().all(|id| self.by_id[id].record.marker().is_some()));
        assert_eq!(self.bytes, self.by_id.iter().map(|(id, known)| bytes_of(id, &known.record)).sum::<usize>());
        let records = self.by_id.iter().map(|(id, known)| (id, &known.record));
        self.owners.check(records.filter_map(|(id, record)| Some((record.owner.as_deref()?, bytes_of(id, record)))));
    }

    fn check_event(&self, event: &Event) {
        let Event::Set(id, next) = event else { return };
        assert!(!self.is_damaged, "{id} has changed although the log has lost records");
        let record = self.by_id.get(id).map(|known| &known.record);
        let is_legal = match (record, next) {
            (Some(record), Some(next)) => record == next || record.may_become(next),
            (None, Some(next)) => next.phase == Phase::Empty,
            (record, None) => record.is_some_and(Record::is_idle),
        };
        assert!(is_legal, "{id} must not go from {record:?} to {next:?}");
    }
}
