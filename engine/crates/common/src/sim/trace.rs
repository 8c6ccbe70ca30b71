//! The event trace of a simulation. Every message, disk write and client response is folded into one hash, so that two
//! runs of a seed can be compared. The most recent notable events are also kept as text.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fmt;
use std::time::Duration;

use super::elapsed;
use super::random::mix;

/// Maximum number of notes. Older ones are dropped.
const NOTES_MAX: usize = 400;

/// A human-readable event.
#[derive(Debug, Clone)]
pub struct Note {
    /// Time since the start of the simulation.
    pub at: Duration,
    /// The node or component that caused the event.
    pub place: String,
    pub what: String,
}

impl fmt::Display for Note {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:>9.3} s  {:<8}  {}", self.at.as_secs_f64(), self.place, self.what)
    }
}

#[derive(Default)]
struct Trace {
    hash: u64,
    events: u64,
    notes: VecDeque<Note>,
    print: bool,
}

thread_local! {
    static TRACE: RefCell<Trace> = RefCell::default();
}

/// Resets the trace. With `print`, every event is also written to standard output.
pub fn start(print: bool) {
    TRACE.replace(Trace { print, ..Trace::default() });
}

/// Returns the hash of all events so far, and their number.
pub fn digest() -> (u64, u64) {
    TRACE.with_borrow(|trace| (trace.hash, trace.events))
}

/// Returns the most recent notes.
pub fn notes() -> Vec<Note> {
    TRACE.with_borrow(|trace| trace.notes.iter().cloned().collect())
}

/// Adds an event to the hash. `what` is only a label for printing and is not hashed.
pub fn event(what: &str, numbers: &[u64], bytes: &[u8]) {
    let crc = crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, bytes);
    TRACE.with_borrow_mut(|trace| {
        let now = elapsed();
        let words = [now.as_nanos() as u64, bytes.len() as u64, crc];
        for word in words.iter().chain(numbers) {
            trace.hash = mix(trace.hash.rotate_left(5) ^ word);
        }
        trace.events += 1;
        if trace.print {
            println!("{:>9.3} s  {what} {numbers:x?} {} bytes, CRC {crc:08x}", now.as_secs_f64(), bytes.len());
        }
    });
}

/// Like [`event`], but also keeps the text for failure reports.
pub fn note(place: impl Into<String>, what: impl Into<String>) {
    let place = place.into();
    let what = what.into();
    event("note", &[], format!("{place} {what}").as_bytes());
    TRACE.with_borrow_mut(|trace| {
        let note = Note { at: elapsed(), place, what };
        if trace.print {
            println!("{note}");
        }
        if trace.notes.len() == NOTES_MAX {
            trace.notes.pop_front();
        }
        trace.notes.push_back(note);
    });
}
