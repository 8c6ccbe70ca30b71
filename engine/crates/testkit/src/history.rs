//! The history of client requests and responses, which is the checker's input.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::Range;
use std::sync::LazyLock;
use std::time::Instant;

use walrus_client::ClientError;
use walrus_client::protocol::{ErrorCode, Retry};

/// Nanoseconds since a starting point shared by all threads of this process.
pub type Nanos = u64;

/// Returns the current time on the clock that all histories use.
pub fn now() -> Nanos {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed().as_nanos() as Nanos
}

/// Returns one line for each entry of a history, with its index.
pub(crate) fn numbered(entries: &[impl Debug]) -> impl Iterator<Item = String> {
    entries.iter().enumerate().map(|(index, entry)| format!("{index}: {entry:?}"))
}

/// Uniquely identifies a record. A producer never reuses an id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Id {
    pub producer: u32,
    pub sequence: u64,
}

/// The id of a record that was read, or `None` if no producer can have sent those bytes.
pub type Read = Option<Id>;

/// The outcome of a write, as seen by the producer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// `OK`, with the offset if the reply includes one.
    Acked(Option<u64>),
    /// An `ERR` that guarantees that nothing was stored.
    Rejected,
    /// No reply, or an error after which the record may or may not be stored.
    Unknown,
}

/// Returns what an error code implies about the write.
pub fn outcome_of(code: ErrorCode) -> Outcome {
    match code.retry() {
        Retry::MayRepeat => Outcome::Unknown,
        Retry::Safe | Retry::FailsAgain => Outcome::Rejected,
    }
}

/// One record, sent once.
#[derive(Debug, Clone, Copy)]
pub struct Sent {
    pub id: Id,
    /// Identifies the producer's connection. Order is guaranteed only within one.
    pub connection: u32,
    pub sent_at: Nanos,
    /// When the client learned the outcome.
    pub completed_at: Nanos,
    pub outcome: Outcome,
}

/// The result of a `FETCH`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FetchResult {
    /// Records starting at offset `first`. Empty if the reader is at the high watermark.
    Records { first: u64, records: Vec<Read> },
    /// The offset does not exist.
    OutOfRange,
}

/// One `FETCH` that was answered.
#[derive(Debug, Clone)]
pub struct Fetch {
    pub node: u64,
    pub sent_at: Nanos,
    pub completed_at: Nanos,
    /// The requested offset.
    pub from: u64,
    pub answer: FetchResult,
}

/// The result of one `GET` by the only consumer of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Delivery {
    Record(Read),
    /// `EMPTY`.
    Nothing {
        /// When the request was sent.
        sent_at: Nanos,
    },
    /// No reply: the cursor may have moved past one record.
    Unknown,
}

/// A topic's `STATE` after the load has stopped.
#[derive(Debug, Default, Clone)]
pub struct FinalState {
    /// The high watermark.
    pub next_offset: u64,
    /// The cursor offset of each group.
    pub cursors: BTreeMap<String, u64>,
    /// Offsets whose records are reported lost.
    pub lost: Vec<Range<u64>>,
}

/// Everything that clients observed about one topic.
#[derive(Debug, Default, Clone)]
pub struct History {
    pub sent: Vec<Sent>,
    pub fetches: Vec<Fetch>,
    /// The results of `GET`, by group and in order.
    pub deliveries: BTreeMap<String, Vec<Delivery>>,
    /// The final state. The default value reports no loss.
    pub final_state: FinalState,
    /// How often clients saw each error.
    pub errors: BTreeMap<String, u64>,
}

impl History {
    /// Adds the observations of another client.
    pub fn merge(&mut self, other: History) {
        self.sent.extend(other.sent);
        self.fetches.extend(other.fetches);
        self.deliveries.extend(other.deliveries);
        for (code, count) in other.errors {
            *self.errors.entry(code).or_default() += count;
        }
    }

    /// Counts an error that a client saw.
    pub fn error(&mut self, error: &ClientError) {
        let name = match error {
            ClientError::Rejected { code, text } => format!("{}: {text}", code.name()),
            ClientError::Refused { .. } | ClientError::Connect { .. } => "(connection refused)".to_owned(),
            ClientError::TimedOut { .. } => "(no reply)".to_owned(),
            ClientError::Closed { .. } | ClientError::Io { .. } => "(connection lost)".to_owned(),
            other => other.to_string(),
        };
        *self.errors.entry(name).or_default() += 1;
    }

    /// Returns the number of acknowledged records.
    pub fn acked(&self) -> usize {
        self.sent.iter().filter(|sent| matches!(sent.outcome, Outcome::Acked(_))).count()
    }

    /// Returns the longest interval between two consecutive acknowledgements, in milliseconds.
    pub fn longest_pause_ms(&self) -> u64 {
        let acked = self.sent.iter().filter(|sent| matches!(sent.outcome, Outcome::Acked(_)));
        let mut times: Vec<Nanos> = acked.map(|sent| sent.completed_at).collect();
        times.sort_unstable();
        times.windows(2).map(|pair| (pair[1] - pair[0]) / 1_000_000).max().unwrap_or(0)
    }
}

/// Returns the payload of a record: its id, followed by pseudorandom bytes whose length and content depend on the id.
pub fn encode(id: Id) -> Vec<u8> {
    let mut record = format!("{}.{}.", id.producer, id.sequence).into_bytes();
    let mut noise = (u64::from(id.producer) << 40 ^ id.sequence).wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let length = record.len() + (noise >> 32) as usize % 300;
    while record.len() < length {
        // xorshift64. Any generator that is seeded by the id would do.
        noise ^= noise << 13;
        noise ^= noise >> 7;
        noise ^= noise << 17;
        record.extend_from_slice(&noise.to_le_bytes());
    }
    record
}

/// Returns the id of a record if `bytes` is exactly its payload.
pub fn decode(bytes: &[u8]) -> Read {
    let mut parts = bytes.splitn(3, |&byte| byte == b'.');
    let mut number = || std::str::from_utf8(parts.next()?).ok()?.parse::<u64>().ok();
    let (producer, sequence) = (number()?, number()?);
    let id = Id { producer: u32::try_from(producer).ok()?, sequence };
    (encode(id) == bytes).then_some(id)
}

#[test]
fn decode_detects_an_altered_or_truncated_record() {
    for sequence in 0..200 {
        let id = Id { producer: 3, sequence };
        let record = encode(id);
        assert_eq!(decode(&record), Some(id));
        let mut flipped = record.clone();
        flipped[record.len() / 2] ^= 1;
        assert_ne!(decode(&flipped), Some(id));
        assert_ne!(decode(&record[..record.len() - 1]), Some(id));
    }
    assert_eq!(decode(b"something else"), None);
}
