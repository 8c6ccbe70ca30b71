//! An embedded, append-only log: the storage engine of Walrus, without a server.
//!
//! A [`Log`] is a directory of named [`Topic`]s. A topic is a sequence of records, which are byte strings, and each
//! record has an offset. All calls block, all handles can be used from several threads, and no async runtime is needed.
//!
//! ```
//! use walrus_embedded::{Log, Options};
//!
//! # let temporary = tempfile::tempdir()?;
//! # let dir = temporary.path();
//! let log = Log::open(dir, Options::default())?;
//! let orders = log.create_topic("orders")?;
//!
//! assert_eq!(orders.append(b"first")?, 0);
//! assert_eq!(orders.append_batch(&[b"second", b"third"])?, 1..3);
//!
//! let records = orders.read(1, 1 << 20)?;
//! for (offset, record) in records.iter() {
//!     println!("{offset}: {}", String::from_utf8_lossy(record));
//! }
//! assert_eq!(records.next_offset(), 3);
//! log.close()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! For throughput, append batches or use an [`Appender`]. To follow a topic, call [`Topic::wait_for`] between reads.
//!
//! # Guarantees
//!
//! A record is *acknowledged* once it is stored with the log's [`Durability`]. [`Topic::append`] returns only then.
//!
//! 1. An acknowledged record survives a crash of the process. It survives a power failure with the default,
//!    [`Durability::Synced`], or if [`Log::sync`] or [`Log::close`] has succeeded since.
//! 2. A read returns only acknowledged records, in order and unchanged. Damage is reported as [`Error::Corrupt`].
//! 3. A batch gets consecutive offsets, and a crash keeps either all of it or none.
//! 4. The offset of an acknowledged record is never given to another record of the topic. Offsets are consecutive,
//!    except where records may have been lost. The topic then continues at a higher offset and lists the range in
//!    [`Topic::gaps`].
//! 5. Creating a topic, deleting one and retention are atomic and durable. Deleted records do not reappear.
//! 6. A directory is open in at most one [`Log`] at a time.
//!
//! After a failed write or fsync, for example on a full disk, the topic rejects appends until the log is opened again.
//! Reads, retention and deletion still work.
//!
//! The bytes of deleted records can stay in the directory for some minutes, although they cannot be read. A busy topic
//! overwrites the files of deleted segments, which take at most a quarter of the free space meanwhile, and small writes
//! are copied to a journal so that they share an fsync.
#![warn(missing_docs, clippy::missing_errors_doc)]

mod appender;
mod chain;
mod error;
mod manifest;
mod options;
mod recovery;
mod retention;
mod topic;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
pub use walrus_common::types::Durability;
use walrus_store::Store;

pub use self::appender::Appender;
pub use self::error::Error;
use self::manifest::ManifestFile;
pub use self::options::Options;
pub use self::topic::{Records, Topic};

/// Maximum length of a topic's name in bytes, as in Kafka.
const NAME_BYTES_MAX: usize = 249;

/// An open directory of topics. Keep it for as long as its topics are in use: dropping it closes it, like
/// [`Log::close`] but without returning the errors.
#[derive(Debug)]
pub struct Log {
    shared: Arc<Shared>,
    retention: Option<retention::Thread>,
    is_closed: bool,
}

/// The state that a log shares with its retention thread.
///
/// Locks are taken in this order: `changing`, `topics`, a topic's chain, the manifest.
#[derive(Debug)]
struct Shared {
    store: Store,
    options: Options,
    manifest: Arc<ManifestFile>,
    /// Serializes creation, deletion and retention, so that lookups in `topics` do not wait for their I/O.
    changing: Mutex<()>,
    topics: Mutex<BTreeMap<String, Topic>>,
}

impl Shared {
    fn all_topics(&self) -> Vec<Topic> {
        self.topics.lock().values().cloned().collect()
    }
}

impl Log {
    /// Opens the log in `dir`, which is created if necessary, and recovers it after a crash. `options` apply to all
    /// topics, and may differ from those of the last time.
    ///
    /// # Errors
    /// [`Error::Invalid`] if an option is out of range or the files have an unknown format, [`Error::InUse`] if the
    /// directory is already open, [`Error::BrokerDirectory`] if it belongs to a broker, [`Error::Mismatch`] if its
    /// files do not belong together, and [`Error::DiskFull`] or [`Error::Storage`] if I/O fails.
    pub fn open(dir: impl AsRef<Path>, options: Options) -> Result<Log, Error> {
        options.check()?;
        let shared = Arc::new(recovery::open(dir.as_ref(), options)?);
        let retention = retention::Thread::start(&shared)?;
        Ok(Log { shared, retention, is_closed: false })
    }

    /// Returns the topic, and durably creates it first if it does not exist.
    ///
    /// # Errors
    /// [`Error::Invalid`] unless the name has 1 to 249 bytes, and [`Error::DiskFull`] or [`Error::Storage`] if the list
    /// of topics cannot be written.
    pub fn create_topic(&self, name: &str) -> Result<Topic, Error> {
        Ok(self.create_topics(&[name])?.remove(0))
    }

    /// Like [`Log::create_topic`], for many topics at the cost of one. Returns them in the order of `names`.
    ///
    /// # Errors
    /// Those of [`Log::create_topic`]. One invalid name keeps all topics from being created.
    pub fn create_topics(&self, names: &[impl AsRef<str>]) -> Result<Vec<Topic>, Error> {
        let shared = &*self.shared;
        let names = || names.iter().map(AsRef::as_ref);
        if let Some(name) = names().find(|name| !(1..=NAME_BYTES_MAX).contains(&name.len())) {
            return Err(Error::Invalid(format!("invalid topic name {name:?}; use 1 to {NAME_BYTES_MAX} bytes")));
        }
        let _changing = shared.changing.lock();
        let missing: BTreeSet<&str> = names().filter(|name| self.topic(name).is_none()).collect();
        if !missing.is_empty() {
            let entries: Vec<_> =
                shared.manifest.update(|manifest| missing.iter().map(|name| manifest.add_topic(name)).collect())?;
            for (name, entry) in missing.into_iter().zip(entries) {
                let topic = Topic::new(shared, name, entry, Vec::new());
                shared.topics.lock().insert(name.to_owned(), topic);
            }
        }
        let topics: Vec<Topic> = names().filter_map(|name| self.topic(name)).collect();
        // Creating a file can be slow, and would otherwise delay the first append.
        for topic in &topics {
            topic.open_segment()?.segment.make_file_ahead();
        }
        Ok(topics)
    }

    /// Returns the topic if it exists.
    pub fn topic(&self, name: &str) -> Option<Topic> {
        self.shared.topics.lock().get(name).cloned()
    }

    /// Returns all topics, sorted by name.
    pub fn topics(&self) -> Vec<Topic> {
        self.shared.all_topics()
    }

    /// Durably deletes a topic and its records, and returns false if there is no such topic. Its handles then fail with
    /// [`Error::Deleted`]. A new topic of the same name starts at offset 0.
    ///
    /// # Errors
    /// [`Error::DiskFull`] or [`Error::Storage`] if the list of topics cannot be written or a file cannot be removed.
    /// The topic then may or may not exist when the log is next opened.
    pub fn delete_topic(&self, name: &str) -> Result<bool, Error> {
        let shared = &*self.shared;
        let _changing = shared.changing.lock();
        let Some(topic) = self.topic(name) else { return Ok(false) };
        shared.manifest.update(|manifest| manifest.topics.remove(name))?;
        shared.topics.lock().remove(name);
        let segments = topic.chain().abandon();
        segments.into_iter().try_for_each(|uid| shared.store.remove(uid)).map_err(Error::from_store)?;
        Ok(true)
    }

    /// Makes every record that was appended or enqueued before this call survive a power failure.
    ///
    /// # Errors
    /// [`Error::DiskFull`] or [`Error::Storage`] if a write or fsync of any topic has failed, now or earlier.
    pub fn sync(&self) -> Result<(), Error> {
        topic::sync(&self.shared.store, &self.topics())
    }

    /// Deletes the segments that exceed the retention limits now. A background thread also does this once per second.
    ///
    /// # Errors
    /// [`Error::DiskFull`] or [`Error::Storage`] if a topic cannot roll over, the new start offsets cannot be written,
    /// or a file cannot be removed.
    pub fn apply_retention(&self) -> Result<(), Error> {
        retention::apply(&self.shared)
    }

    /// Writes and fsyncs all records, stops the log's threads and unlocks the directory, even if it returns an error.
    /// Remaining handles then fail with [`Error::Closed`].
    ///
    /// # Errors
    /// Those of [`Log::sync`], which also occur if the topics' end offsets cannot be written.
    pub fn close(mut self) -> Result<(), Error> {
        self.close_once()
    }

    fn close_once(&mut self) -> Result<(), Error> {
        if std::mem::replace(&mut self.is_closed, true) {
            return Ok(());
        }
        drop(self.retention.take());
        let shared = &*self.shared;
        let topics = self.topics();
        // An error here leaves the segment failed, so the sync reports it.
        let ends: Vec<u64> = topics.iter().map(|topic| topic.chain().close()).collect();
        let synced = self.sync();
        shared.store.shutdown();
        // With the ends persisted, the next open notices if a failed fsync or a deleted file has shortened a topic.
        let recorded = shared.manifest.update(|manifest| {
            topics.iter().zip(ends).for_each(|(topic, end)| manifest.entry(topic.name()).end_offset = end);
        });
        synced.and(recorded)
    }
}

impl Drop for Log {
    fn drop(&mut self) {
        if let Err(error) = self.close_once() {
            tracing::error!(%error, "failed to close the log");
        }
    }
}
