//! RocksDB as a log: one key per record, in order of topic, producer and sequence.
//!
//! Variants: `vanilla` (configured like the original Walrus's benchmark, one `Put` per record), `put` (tuned) and
//! `batch` (tuned, one `WriteBatch` for many records). Settings use the names of RocksDB's options files, except for
//! those in [`OWN_SETTINGS`].
//!
//! Durability: `memory` buffers the write-ahead log in the process (`manual_wal_flush`), `page-cache` writes it without
//! an fsync, and `synced` fsyncs it before each acknowledgement (`sync`).
//!
//! Retention: each topic is then a column family with FIFO compaction, which RocksDB offers for event logs. It deletes
//! the oldest file and never rewrites one. A memtable has the size of a segment.

mod keys;
mod session;
mod version;

use crate::{Deployment, DriverError, Durability, Server, Session, Setup, System, Tools};

/// Settings that are not RocksDB options:
///
/// - `batch_bytes`: size at which a `WriteBatch` is written
/// - `fetch_bytes`: bytes per fetch
/// - `optimize_level_style_compaction`: memory budget for the function of that name
/// - `wal_sync_interval_ms`: interval of background fsyncs of the write-ahead log; 0 disables them
/// - `text_keys`: decimal `topic:producer:sequence` keys instead of binary ones
pub const OWN_SETTINGS: [&str; 5] =
    ["batch_bytes", "fetch_bytes", "optimize_level_style_compaction", "wal_sync_interval_ms", "text_keys"];

pub use version::rocksdb_version;

/// RocksDB in process.
#[derive(Debug, Default)]
pub struct RocksDb;

impl System for RocksDb {
    fn name(&self) -> &'static str {
        "rocksdb"
    }

    fn deployment(&self) -> Deployment {
        Deployment::Embedded
    }

    fn version(&self, _tools: &Tools) -> String {
        version::described()
    }

    fn check(&self, _tools: &Tools) -> Result<(), DriverError> {
        Ok(())
    }

    fn offers(&self, _durability: Durability) -> bool {
        true
    }

    fn has_retention(&self) -> bool {
        true
    }

    fn check_settings(&self, setup: &Setup) -> Result<(), DriverError> {
        session::options(setup).map(drop)
    }

    fn start(&self, _setup: &Setup) -> Result<Option<Box<dyn Server>>, DriverError> {
        Ok(None)
    }

    fn open(&self, setup: &Setup) -> Result<Box<dyn Session>, DriverError> {
        Ok(Box::new(session::RocksSession::open(setup)?))
    }
}
