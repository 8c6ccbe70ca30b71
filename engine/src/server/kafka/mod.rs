//! Kafka's protocol, as far as `docs/kafka.md` says.
//!
//! ```text
//! frames ──▶ connection ─┬─▶ produce (taken without waiting for one another) ──▶ log
//!    ▲                   └─▶ all others, once earlier records are settled: versions · metadata · topics · offsets · fetch
//!                                 producers · groups · commits · configs · records
//!    └──── replies, in the order of the requests ◀── produce::Produced ◀── committed tails
//! ```
//! `wire` reads and writes the primitives. The messages are few, small, and mostly in their oldest versions that today's
//! clients speak, so each is read where it is answered.

mod configs;
mod connection;
mod errors;
mod fetch;
mod groups;
mod init_producer_id;
mod leader_wait;
mod list_offsets;
mod metadata;
mod offset_commit;
mod partition_admin;
mod produce;
mod topics;
mod validation;
mod versions;
mod wire;

use walrus_common::types::partition_name;

pub(super) use self::connection::Connection;
use crate::config::Config;

/// The name of a partition within the broker. `None`: there can be none.
fn partition(topic: &str, index: i32) -> Option<String> {
    let number = u32::try_from(index).ok().filter(|_| !topic.contains('/'))?;
    Some(partition_name(topic, number))
}

/// The shortest request: its key, its version, its number.
const FRAME_BYTES_MIN: usize = 8;

/// The largest request. Some clients (franz-go, Sarama) send up to 100 MiB where nothing is configured, if they write to
/// many partitions at once; cut off, franz-go would send the same again for ever.
pub(super) fn frame_bytes_max(config: &Config) -> usize {
    config.connection_bytes
}

/// The length that stands before a request, if it can be one.
pub(super) fn frame_bytes(prefix: [u8; 4], bytes_max: usize) -> Option<usize> {
    let bytes = u32::from_be_bytes(prefix) as usize;
    (FRAME_BYTES_MIN..=bytes_max).contains(&bytes).then_some(bytes)
}
