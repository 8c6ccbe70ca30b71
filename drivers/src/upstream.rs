//! The original Walrus: crate `walrus-rust` 0.2, in process.
//!
//! Variants: `append` (`append_for_topic`) or `batch` (`batch_append_for_topic`, at most 2,000 records per call, always
//! followed by an fsync), on the `fd` or `mmap` backend. The crate's directory, backend and fsync schedule are
//! process-wide, so a process opens only one session.

use std::collections::HashSet;
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use walrus_rust::{FsyncSchedule, ReadConsistency, Walrus};

use crate::process::io_error;
use crate::sequence_ranges::SequenceRanges;
use crate::settings::Settings;
use crate::{Ack, Consumer, Deployment, DriverError, Durability, Producer, Server, Session, Setup, System, Tools};

/// The crate rejects larger batches.
const BATCH_RECORDS_MAX: usize = 2000;
/// Subdirectory that the crate makes below its data directory.
const NAMESPACE: &str = "bench";

/// The crate `walrus-rust`.
#[derive(Debug, Default)]
pub struct Upstream;

impl System for Upstream {
    fn name(&self) -> &'static str {
        "upstream"
    }

    fn deployment(&self) -> Deployment {
        Deployment::Embedded
    }

    fn version(&self, _tools: &Tools) -> String {
        "walrus-rust 0.2.0".to_owned()
    }

    fn check(&self, _tools: &Tools) -> Result<(), DriverError> {
        Ok(())
    }

    fn start(&self, _setup: &Setup) -> Result<Option<Box<dyn Server>>, DriverError> {
        Ok(None)
    }

    fn open(&self, setup: &Setup) -> Result<Box<dyn Session>, DriverError> {
        Ok(Box::new(UpstreamSession::open(setup)?))
    }
}

struct UpstreamSession {
    wal: Walrus,
    topics: Vec<String>,
    /// One lock per topic, because the crate rejects concurrent batches on a topic.
    batch_locks: Vec<Mutex<()>>,
    batch_records: usize,
    batch_bytes: usize,
}

impl UpstreamSession {
    fn open(setup: &Setup) -> Result<UpstreamSession, DriverError> {
        let settings = Settings::new(setup, &["backend", "batch_records", "batch_bytes", "fsync_interval_ms"])?;
        let words: HashSet<&str> = setup.variant.iter().map(String::as_str).collect();
        let default_backend = if words.contains("mmap") { "mmap" } else { "fd" };
        match settings.word("backend", default_backend, &["fd", "mmap"])? {
            "mmap" => walrus_rust::disable_fd_backend(),
            _ => walrus_rust::enable_fd_backend(),
        }
        let schedule = match (setup.durability, settings.number("fsync_interval_ms", 0)?) {
            (Durability::Memory, _) => return Err(no_memory_durability()),
            (Durability::Synced, _) => FsyncSchedule::SyncEach,
            (Durability::PageCache, 0) => FsyncSchedule::NoFsync,
            (Durability::PageCache, interval_ms) => FsyncSchedule::Milliseconds(interval_ms),
        };
        let is_batch = words.contains("batch") && !setup.one_in_flight;
        let batch_records = settings.size("batch_records", BATCH_RECORDS_MAX)?.min(BATCH_RECORDS_MAX);
        Ok(UpstreamSession {
            wal: open_wal(&setup.data_dir, schedule)?,
            topics: setup.topics.clone(),
            batch_locks: setup.topics.iter().map(|_| Mutex::new(())).collect(),
            batch_records: if is_batch { batch_records } else { 1 },
            batch_bytes: settings.size("batch_bytes", usize::MAX >> 1)?,
        })
    }
}

fn open_wal(data_dir: &Path, schedule: FsyncSchedule) -> Result<Walrus, DriverError> {
    // Remove the stored read positions, so that consumers start at the beginning.
    let positions = data_dir.join(NAMESPACE).join("read_offset_idx_index.db");
    if positions.exists() {
        std::fs::remove_file(&positions)
            .map_err(|source| io_error(&format!("removing {}", positions.display()), source))?;
    }
    // SAFETY: a worker opens its session before it starts threads, and only Rust code, which goes
    // through the same lock, reads the environment here.
    unsafe {
        std::env::set_var("WALRUS_DATA_DIR", data_dir);
        std::env::set_var("WALRUS_QUIET", "1");
    }
    let consistency = ReadConsistency::AtLeastOnce { persist_every: u32::MAX };
    Walrus::with_consistency_and_schedule_for_key(NAMESPACE, consistency, schedule)
        .map_err(|source| io_error("opening walrus-rust", source))
}

fn no_memory_durability() -> DriverError {
    DriverError::Unavailable {
        cause: "walrus-rust does not offer memory durability: every append reaches the kernel".into(),
        remedy: "use page-cache or synced durability".into(),
    }
}

impl Session for UpstreamSession {
    fn create_topics(&self) -> Result<(), DriverError> {
        Ok(())
    }

    fn producer(&self, _id: u32) -> Result<Box<dyn Producer + '_>, DriverError> {
        Ok(Box::new(UpstreamProducer {
            session: self,
            batches: self.topics.iter().map(|_| TopicBatch::default()).collect(),
            waiting: Vec::new(),
            appended: SequenceRanges::default(),
            acks: Vec::new(),
        }))
    }

    fn consumer(&self, topic: usize, at_end: bool) -> Result<Box<dyn Consumer + '_>, DriverError> {
        let mut consumer = UpstreamConsumer { wal: &self.wal, topic: &self.topics[topic], method: ReadMethod::Unknown };
        if at_end {
            while consumer.read(&mut |_| ())? > 0 {}
        }
        Ok(Box::new(consumer))
    }
}

struct UpstreamProducer<'s> {
    session: &'s UpstreamSession,
    batches: Vec<TopicBatch>,
    /// Topics whose batch holds something.
    waiting: Vec<usize>,
    /// Single appends that have returned.
    appended: SequenceRanges,
    acks: Vec<Ack>,
}

impl UpstreamProducer<'_> {
    fn write_batch(&mut self, topic: usize) -> Result<(), DriverError> {
        let batch = &mut self.batches[topic];
        if batch.is_empty() {
            return Ok(());
        }
        let records: Vec<&[u8]> = batch.records().collect();
        let guard = self.session.batch_locks[topic].lock().unwrap_or_else(PoisonError::into_inner);
        self.session
            .wal
            .batch_append_for_topic(&self.session.topics[topic], &records)
            .map_err(|source| io_error("batch_append_for_topic", source))?;
        drop(guard);
        batch.complete(true, &mut self.acks);
        Ok(())
    }
}

impl Producer for UpstreamProducer<'_> {
    fn send(&mut self, topic: usize, sequence_number: u64, record: &[u8]) -> Result<(), DriverError> {
        if self.session.batch_records == 1 {
            self.session
                .wal
                .append_for_topic(&self.session.topics[topic], record)
                .map_err(|source| io_error("append_for_topic", source))?;
            self.appended.push(sequence_number);
            return Ok(());
        }
        if self.batches[topic].is_empty() {
            self.waiting.push(topic);
        }
        self.batches[topic].push(sequence_number, record);
        let batch = &self.batches[topic];
        if batch.len() < self.session.batch_records && batch.bytes() < self.session.batch_bytes {
            return Ok(());
        }
        self.waiting.retain(|&waiting| waiting != topic);
        self.write_batch(topic)
    }

    fn poll(&mut self, wait: Duration, acks: &mut Vec<Ack>) -> Result<(), DriverError> {
        self.appended.complete(true, &mut self.acks);
        if self.acks.is_empty() && !wait.is_zero() {
            self.flush()?;
        }
        acks.append(&mut self.acks);
        Ok(())
    }

    fn has_acks(&self) -> bool {
        !self.appended.is_empty() || !self.acks.is_empty()
    }

    fn flush(&mut self) -> Result<(), DriverError> {
        for topic in std::mem::take(&mut self.waiting) {
            self.write_batch(topic)?;
        }
        Ok(())
    }
}

/// How to read a topic.
enum ReadMethod {
    /// No record has been read yet, so the record size is unknown.
    Unknown,
    /// `batch_read_for_topic` with this budget.
    Batches { max_bytes: usize },
    /// `read_next`.
    Single,
}

/// Largest record size that is read in batches. `batch_read_for_topic` returns at most 2,000 records. If its byte
/// budget runs out within a topic's last full block, it skips the rest of that block, so the budget must be large
/// enough for 2,000 records. Above this size such a budget takes too much memory, and `read_next` is used instead.
const BATCHES_RECORD_BYTES_MAX: usize = 32 << 10;
/// The crate's header in front of each record.
const HEADER_BYTES: usize = 64;

struct UpstreamConsumer<'s> {
    wal: &'s Walrus,
    topic: &'s str,
    method: ReadMethod,
}

impl UpstreamConsumer<'_> {
    fn read(&mut self, sink: &mut dyn FnMut(&[u8])) -> Result<usize, DriverError> {
        if let ReadMethod::Batches { max_bytes } = self.method {
            let entries = self
                .wal
                .batch_read_for_topic(self.topic, max_bytes, true)
                .map_err(|source| io_error("batch_read_for_topic", source))?;
            for entry in &entries {
                sink(&entry.data);
            }
            return Ok(entries.len());
        }
        let next = self.wal.read_next(self.topic, true).map_err(|source| io_error("read_next", source))?;
        let Some(entry) = next else { return Ok(0) };
        if matches!(self.method, ReadMethod::Unknown) {
            self.method = Self::method_for(entry.data.len());
        }
        sink(&entry.data);
        Ok(1)
    }

    /// Picks the read method. Record sizes in a topic vary by at most about 2x, so a budget of 3x leaves a margin.
    fn method_for(record_bytes: usize) -> ReadMethod {
        if record_bytes > BATCHES_RECORD_BYTES_MAX {
            return ReadMethod::Single;
        }
        ReadMethod::Batches { max_bytes: BATCH_RECORDS_MAX * 3 * (record_bytes + HEADER_BYTES) }
    }
}

impl Consumer for UpstreamConsumer<'_> {
    fn fetch(&mut self, wait: Duration, sink: &mut dyn FnMut(&[u8])) -> Result<usize, DriverError> {
        let deadline = Instant::now() + wait;
        loop {
            let count = self.read(sink)?;
            if count > 0 || Instant::now() >= deadline {
                return Ok(count);
            }
            // The crate has no blocking read, so poll.
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// The records of one topic for a batch call, stored contiguously, with their sequence numbers.
#[derive(Debug, Default)]
struct TopicBatch {
    bytes: Vec<u8>,
    ends: Vec<usize>,
    sequences: SequenceRanges,
}

impl TopicBatch {
    fn push(&mut self, sequence_number: u64, record: &[u8]) {
        self.bytes.extend_from_slice(record);
        self.ends.push(self.bytes.len());
        self.sequences.push(sequence_number);
    }

    fn records(&self) -> impl Iterator<Item = &[u8]> + Clone {
        let starts = std::iter::once(0).chain(self.ends.iter().copied());
        starts.zip(&self.ends).map(|(start, &end)| &self.bytes[start..end])
    }

    fn len(&self) -> usize {
        self.ends.len()
    }

    fn bytes(&self) -> usize {
        self.bytes.len()
    }

    fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// Reports the batch's outcome in `acks` and empties it, keeping its memory.
    fn complete(&mut self, ok: bool, acks: &mut Vec<Ack>) {
        self.bytes.clear();
        self.ends.clear();
        self.sequences.complete(ok, acks);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_returns_its_records_and_acknowledges_them_as_ranges() {
        let mut batch = TopicBatch::default();
        for (sequence_number, record) in [(3, &b"a"[..]), (4, b""), (7, b"ccc")] {
            batch.push(sequence_number, record);
        }
        assert_eq!(batch.records().collect::<Vec<_>>(), [&b"a"[..], b"", b"ccc"]);
        let mut acks = Vec::new();
        batch.complete(true, &mut acks);
        let runs: Vec<_> = acks.iter().map(|ack| (ack.first_sequence, ack.count)).collect();
        assert_eq!(runs, [(3, 2), (7, 1)]);
        assert!(batch.is_empty());
    }
}
