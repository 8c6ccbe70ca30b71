//! Records as they travel and as they lie: a list of payloads, or record batches of Kafka.

pub mod kafka;
mod plain;

use serde::{Deserialize, Serialize};

pub use self::plain::{BadRecords, PREFIX_BYTES, RecordIter, Records, put_prefix, put_record};

/// How consecutive records are written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum RecordFormat {
    /// Their payloads, each `[u32 little-endian: length][bytes]`.
    #[default]
    Plain,
    /// Whole record batches of Kafka, one behind the other: see [`kafka`].
    Kafka,
}
