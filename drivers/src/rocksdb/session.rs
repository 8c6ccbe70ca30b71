//! An open database, its producers and its readers.

use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rocksdb::{
    ColumnFamily, DB, DBCompactionStyle, DBRawIterator, DEFAULT_COLUMN_FAMILY_NAME, FifoCompactOptions, Options,
    ReadOptions, WaitForCompactOptions, WriteBatch, WriteOptions,
};

use super::OWN_SETTINGS;
use super::keys::{KeyForm, KeySpace};
use crate::process::io_error;
use crate::sequence_ranges::SequenceRanges;
use crate::settings::Settings;
use crate::{Ack, Consumer, DriverError, Durability, Producer, Session, Setup};

/// Memtables per topic with retention: one is written, one flushed, and one waits.
const MEMTABLES_PER_TOPIC: u64 = 3;
/// RocksDB's default size of a memtable.
const MEMTABLE_BYTES: u64 = 64 << 20;

pub(super) struct RocksSession {
    db: Arc<DB>,
    topics: Vec<String>,
    /// Whether each topic has a column family of its own.
    has_families: bool,
    producers: u32,
    key_form: KeyForm,
    sync: bool,
    /// 0 means one `Put` per record.
    batch_bytes: usize,
    fetch_bytes: usize,
    syncer: Option<WalSyncer>,
}

impl RocksSession {
    pub(super) fn open(setup: &Setup) -> Result<RocksSession, DriverError> {
        let settings = Settings::any(setup);
        let mut options = options(setup)?;
        let wal_dir = setup.data_dir.join("wal");
        std::fs::create_dir_all(&wal_dir)
            .map_err(|source| io_error(&format!("creating {}", wal_dir.display()), source))?;
        options.set_wal_dir(&wal_dir);

        let has_families = setup.retention_bytes.is_some();
        let own_families = setup.topics.iter().map(String::as_str).filter(|_| has_families);
        let families = own_families.chain([DEFAULT_COLUMN_FAMILY_NAME]).map(|name| (name, options.clone()));
        let db = Arc::new(DB::open_cf_with_opts(&options, setup.data_dir.join("db"), families).map_err(failed)?);

        let has = |word: &str| setup.variant.iter().any(|variant| variant == word);
        let batch_bytes = settings.size("batch_bytes", 256 << 10)?;
        let interval_ms = settings.number("wal_sync_interval_ms", 0)?;
        let syncer = (interval_ms > 0 && setup.durability == Durability::PageCache)
            .then(|| WalSyncer::start(Arc::clone(&db), Duration::from_millis(interval_ms)));
        Ok(RocksSession {
            db,
            topics: setup.topics.clone(),
            has_families,
            producers: setup.producers,
            key_form: if settings.flag("text_keys", false)? { KeyForm::Text } else { KeyForm::Binary },
            sync: setup.durability == Durability::Synced,
            batch_bytes: if has("batch") && !setup.one_in_flight { batch_bytes } else { 0 },
            fetch_bytes: settings.size("fetch_bytes", 1 << 20)?,
            syncer,
        })
    }

    fn family(&self, topic: usize) -> &ColumnFamily {
        let name = if self.has_families { &self.topics[topic] } else { DEFAULT_COLUMN_FAMILY_NAME };
        self.db.cf_handle(name).expect("`open` has created all column families")
    }

    fn key_space(&self, topic: usize, producer: u32) -> KeySpace {
        KeySpace::new(self.key_form, topic, &self.topics[topic], producer)
    }

    /// Returns the first unused sequence number of the key space.
    fn end_of(&self, topic: usize, space: &mut KeySpace) -> Result<u64, DriverError> {
        let mut entries = self.db.raw_iterator_cf(self.family(topic));
        entries.seek_for_prev(space.key(999_999_999_999));
        entries.status().map_err(failed)?;
        Ok(entries.key().and_then(|key| space.sequence(key)).map_or(0, |last| last + 1))
    }
}

pub(super) fn options(setup: &Setup) -> Result<Options, DriverError> {
    let settings = Settings::any(setup);
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    let budget = settings.size("optimize_level_style_compaction", 0)?;
    if budget > 0 {
        options.optimize_level_style_compaction(budget);
    }
    options.set_manual_wal_flush(setup.durability == Durability::Memory);
    let mut options = options.get_options_from_string(options_text(&setup.settings)).map_err(failed)?;

    if let Some(bytes) = setup.segment_bytes {
        options.set_write_buffer_size(bytes as usize);
    }
    if let Some(retention_bytes) = setup.retention_bytes {
        let memtable_bytes = setup.segment_bytes.unwrap_or(settings.number("write_buffer_size", MEMTABLE_BYTES)?);
        // RocksDB deletes files until the topic is below this size, and one file can hold all memtables. Without room
        // for such a file, less than the retention would remain.
        let mut fifo = FifoCompactOptions::default();
        fifo.set_max_table_files_size(retention_bytes + MEMTABLES_PER_TOPIC * memtable_bytes);
        options.set_compaction_style(DBCompactionStyle::Fifo);
        options.set_fifo_compaction_options(&fifo);
        options.set_max_write_buffer_number(MEMTABLES_PER_TOPIC as i32);
        // Blob files only save the work of rewriting values.
        options.set_enable_blob_files(false);
        // A quiet topic keeps all write-ahead logs until this size forces its flush.
        options.set_max_total_wal_size(MEMTABLES_PER_TOPIC * memtable_bytes * setup.topics.len() as u64);
    }
    Ok(options)
}

/// Renders the settings as a RocksDB options string: `name=value;…`.
fn options_text(table: &toml::Table) -> String {
    let own = |name: &&String| !OWN_SETTINGS.contains(&name.as_str());
    let text = |value: &toml::Value| match value {
        toml::Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    let names = table.keys().filter(own);
    names.map(|name| format!("{name}={};", text(&table[name]))).collect()
}

impl Session for RocksSession {
    fn create_topics(&self) -> Result<(), DriverError> {
        Ok(())
    }

    fn producer(&self, id: u32) -> Result<Box<dyn Producer + '_>, DriverError> {
        let mut write_options = WriteOptions::default();
        write_options.set_sync(self.sync);
        // A batch's keys increase within each topic, so the previous insert position is a good hint for the next.
        write_options.set_memtable_insert_hint_per_batch(true);
        Ok(Box::new(RocksProducer {
            session: self,
            id,
            write_options,
            spaces: self.topics.iter().map(|_| None).collect(),
            batch: WriteBatch::default(),
            batch_bytes: 0,
            batched: SequenceRanges::default(),
            written: SequenceRanges::default(),
            acks: Vec::new(),
        }))
    }

    fn consumer(&self, topic: usize, at_end: bool) -> Result<Box<dyn Consumer + '_>, DriverError> {
        let mut positions = Vec::new();
        for producer in 0..self.producers {
            let mut space = self.key_space(topic, producer);
            let next = if at_end { self.end_of(topic, &mut space)? } else { 0 };
            positions.push((space, next));
        }
        Ok(Box::new(RocksConsumer { session: self, topic, positions, turn: 0, entries: None }))
    }

    /// Returns the number of deleted records, as the log start offset of a broker does.
    fn start_offset(&self, topic: usize) -> Result<u64, DriverError> {
        let mut entries = self.db.raw_iterator_cf(self.family(topic));
        let mut deleted = 0;
        for producer in 0..self.producers {
            let mut space = self.key_space(topic, producer);
            entries.seek(space.key(0));
            entries.status().map_err(failed)?;
            deleted += entries.key().and_then(|key| space.sequence(key)).unwrap_or(0);
        }
        Ok(deleted)
    }

    fn settle(&self) -> Result<(), DriverError> {
        let mut options = WaitForCompactOptions::default();
        options.set_flush(true);
        self.db.wait_for_compact(&options).map_err(failed)
    }
}

struct RocksProducer<'s> {
    session: &'s RocksSession,
    id: u32,
    write_options: WriteOptions,
    /// Column family, key space and next sequence of each topic that was written to.
    spaces: Vec<Option<(&'s ColumnFamily, KeySpace, u64)>>,
    batch: WriteBatch,
    batch_bytes: usize,
    batched: SequenceRanges,
    written: SequenceRanges,
    acks: Vec<Ack>,
}

impl RocksProducer<'_> {
    fn write_batch(&mut self) -> Result<(), DriverError> {
        if self.batch_bytes == 0 {
            return Ok(());
        }
        let fresh = WriteBatch::with_capacity_bytes(self.session.batch_bytes + (64 << 10));
        let batch = std::mem::replace(&mut self.batch, fresh);
        self.batch_bytes = 0;
        self.session.db.write_opt(batch, &self.write_options).map_err(failed)?;
        self.batched.complete(true, &mut self.acks);
        Ok(())
    }
}

impl Producer for RocksProducer<'_> {
    fn send(&mut self, topic: usize, sequence_number: u64, record: &[u8]) -> Result<(), DriverError> {
        let session = self.session;
        let (family, space, next) = match &mut self.spaces[topic] {
            Some(space) => space,
            empty => {
                let mut space = session.key_space(topic, self.id);
                let next = session.end_of(topic, &mut space)?;
                empty.insert((session.family(topic), space, next))
            }
        };
        let key = space.key(*next);
        *next += 1;
        if session.batch_bytes == 0 {
            session.db.put_cf_opt(family, key, record, &self.write_options).map_err(failed)?;
            self.written.push(sequence_number);
            return Ok(());
        }
        self.batch.put_cf(family, key, record);
        self.batched.push(sequence_number);
        self.batch_bytes += key.len() + record.len();
        if self.batch_bytes >= session.batch_bytes { self.write_batch() } else { Ok(()) }
    }

    fn poll(&mut self, wait: Duration, acks: &mut Vec<Ack>) -> Result<(), DriverError> {
        self.written.complete(true, &mut self.acks);
        if self.acks.is_empty() && !wait.is_zero() {
            self.write_batch()?;
        }
        acks.append(&mut self.acks);
        Ok(())
    }

    fn has_acks(&self) -> bool {
        !self.written.is_empty() || !self.acks.is_empty()
    }

    fn flush(&mut self) -> Result<(), DriverError> {
        self.write_batch()
    }
}

struct RocksConsumer<'s> {
    session: &'s RocksSession,
    topic: usize,
    /// Each producer's key space and the next sequence to read.
    positions: Vec<(KeySpace, u64)>,
    /// Index of the producer whose records are being read.
    turn: usize,
    /// The iterator of the last fetch. It sees a snapshot from the time of its creation.
    entries: Option<DBRawIterator<'s>>,
}

impl<'s> RocksConsumer<'s> {
    /// Reads the next records of the current producer.
    fn read(&mut self, sink: &mut dyn FnMut(&[u8])) -> Result<usize, DriverError> {
        if let Some(entries) = self.entries.take() {
            let count = self.read_from(entries, sink)?;
            if count > 0 {
                return Ok(count);
            }
        }
        let mut options = ReadOptions::default();
        options.set_readahead_size(self.session.fetch_bytes);
        let mut entries = self.session.db.raw_iterator_cf_opt(self.session.family(self.topic), options);
        let (space, next) = &mut self.positions[self.turn];
        entries.seek(space.key(*next));
        self.read_from(entries, sink)
    }

    /// Reads up to `fetch_bytes`, and keeps the iterator if there may be more.
    fn read_from(&mut self, mut entries: DBRawIterator<'s>, sink: &mut dyn FnMut(&[u8])) -> Result<usize, DriverError> {
        let (space, next) = &mut self.positions[self.turn];
        let mut count = 0;
        let mut bytes = 0;
        while let Some((key, record)) = entries.item() {
            let Some(sequence) = space.sequence(key) else {
                break;
            };
            sink(record);
            *next = sequence + 1;
            count += 1;
            bytes += record.len();
            entries.next();
            if bytes >= self.session.fetch_bytes {
                self.entries = Some(entries);
                return Ok(count);
            }
        }
        entries.status().map_err(failed)?;
        Ok(count)
    }
}

impl Consumer for RocksConsumer<'_> {
    fn fetch(&mut self, wait: Duration, sink: &mut dyn FnMut(&[u8])) -> Result<usize, DriverError> {
        let deadline = Instant::now() + wait;
        loop {
            for _ in 0..self.positions.len() {
                let count = self.read(sink)?;
                if count > 0 {
                    return Ok(count);
                }
                self.turn = (self.turn + 1) % self.positions.len();
            }
            if Instant::now() >= deadline {
                return Ok(0);
            }
            // RocksDB has no blocking read, so poll.
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Fsyncs the write-ahead log periodically, as the original Walrus's benchmark does.
struct WalSyncer {
    stop: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl WalSyncer {
    fn start(db: Arc<DB>, interval: Duration) -> WalSyncer {
        let (stop, stopped) = channel();
        let thread = std::thread::spawn(move || {
            while stopped.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                if let Err(error) = db.flush_wal(true) {
                    // Page-cache durability does not depend on this fsync, and writers see their own errors.
                    eprintln!("rocksdb: failed to fsync the write-ahead log: {error}");
                }
            }
        });
        WalSyncer { stop: Some(stop), thread: Some(thread) }
    }
}

impl Drop for RocksSession {
    fn drop(&mut self) {
        if let Some(mut syncer) = self.syncer.take() {
            syncer.stop.take();
            if let Some(thread) = syncer.thread.take() {
                // A panic there has already shown its message.
                let _ = thread.join();
            }
        }
    }
}

#[expect(clippy::needless_pass_by_value, reason = "fits `map_err`")]
fn failed(error: rocksdb::Error) -> DriverError {
    DriverError::System(format!("rocksdb: {error}"))
}
