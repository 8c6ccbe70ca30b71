//! The two record formats, which are the same on the wire and on disk: plain lists and Kafka record batches.

pub mod kafka;
mod plain;

use serde::{Deserialize, Serialize};

pub use self::plain::{BadRecords, PREFIX_BYTES, RecordIter, Records, put_prefix, put_record};

/// The encoding of a sequence of records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum RecordFormat {
    /// Payloads, each encoded as `[u32 little-endian length][bytes]`.
    #[default]
    Plain,
    /// Concatenated Kafka record batches. See [`kafka`].
    Kafka,
}
