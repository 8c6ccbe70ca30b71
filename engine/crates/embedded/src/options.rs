//! The settings of a log.

use std::path::Path;
use std::time::Duration;

use walrus_store::StoreConfig;

use crate::{Durability, Error};

const SEGMENT_RECORDS_MAX: u64 = 1 << 30;
const WRITE_BUFFER_BYTES_MAX: u64 = 1 << 32;
/// The most records that a segment can hold. Its last batch may pass the limit, and fills at most half of the write
/// buffer with records of at least 4 bytes.
pub(crate) const SEGMENT_OFFSETS_MAX: u64 = SEGMENT_RECORDS_MAX + WRITE_BUFFER_BYTES_MAX / 8;

/// The settings of a [`Log`](crate::Log).
///
/// ```
/// use walrus_embedded::{Durability, Options};
///
/// let options = Options { durability: Durability::Synced, retention_bytes: Some(10 << 30), ..Options::default() };
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Options {
    /// When a record is acknowledged. Default: [`Durability::Synced`].
    pub durability: Durability,
    /// Size in bytes at which a topic rolls over to a new segment file. Default 1 GiB.
    pub segment_bytes: u64,
    /// Number of records at which a topic rolls over, up to 2³⁰. Default 1,000,000.
    pub segment_records: u64,
    /// A topic's oldest segment is deleted once the later ones hold this many bytes, so a topic can exceed this size by
    /// one segment. Default: no limit.
    pub retention_bytes: Option<u64>,
    /// A segment is deleted once its newest record is this old. A topic also rolls over when its open segment has had
    /// records for this long, so a record stays for up to about twice this time. Default: no limit.
    pub retention_age: Option<Duration>,
    /// Memory in bytes for records that are not yet written, from 64 KiB to 4 GiB. Appends wait while it is full, and
    /// one append must be at least 8 KiB smaller than half of it. Default 64 MiB.
    pub write_buffer_bytes: usize,
    /// Maximum time until the background fsync of page-cache records starts, from 10 ms to a day. Default 5 s.
    pub flush_interval: Duration,
    /// Whether writes that wait for the device use io_uring, if available, instead of a pool of threads. Default true.
    pub io_uring: bool,
}

impl Default for Options {
    fn default() -> Self {
        let store = StoreConfig::new("");
        Options {
            durability: Durability::Synced,
            segment_bytes: 1 << 30,
            segment_records: 1_000_000,
            retention_bytes: None,
            retention_age: None,
            write_buffer_bytes: store.pool_bytes,
            flush_interval: Duration::from_millis(store.flush_interval_ms),
            io_uring: !store.disable_io_uring,
        }
    }
}

impl Options {
    pub(crate) fn check(&self) -> Result<(), Error> {
        let flush_intervals = Duration::from_millis(10)..=Duration::from_hours(24);
        let problem = if self.segment_bytes == 0 {
            "segment_bytes must be at least 1"
        } else if !(1..=SEGMENT_RECORDS_MAX).contains(&self.segment_records) {
            "segment_records must be from 1 to 2^30"
        } else if !(64 << 10..=WRITE_BUFFER_BYTES_MAX).contains(&(self.write_buffer_bytes as u64)) {
            "write_buffer_bytes must be from 64 KiB to 4 GiB"
        } else if !flush_intervals.contains(&self.flush_interval) {
            "flush_interval must be from 10 ms to a day"
        } else {
            return Ok(());
        };
        Err(Error::Invalid(format!("invalid options: {problem}")))
    }

    pub(crate) fn store_config(&self, dir: &Path) -> StoreConfig {
        StoreConfig {
            disable_io_uring: !self.io_uring,
            pool_bytes: self.write_buffer_bytes,
            flush_interval_ms: self.flush_interval.as_millis() as u64,
            ..StoreConfig::new(dir)
        }
    }
}
