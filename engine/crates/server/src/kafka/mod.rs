//! The Kafka protocol. `docs/kafka.md` describes what is supported.
//!
//! ```text
//! frames ──▶ connection ─┬─▶ produce (pipelined) ──▶ log
//!    ▲                   └─▶ all other APIs, once earlier `Produce` requests have completed ──▶ broker, groups
//!    └──── responses, in request order ◀── produce::PendingProduces ◀── high watermarks
//! ```
//! `apis` lists the APIs with their versions, and `messages` declares their fields with the macro of `wire`. The
//! connection passes a request without records to its `handler`, and fills in `throttle_time_ms` in the response.

pub mod api_versions;
pub mod apis;
pub mod authorize;
pub mod clients;
mod connection;
pub mod errors;
pub mod fetch;
pub mod handler;
pub mod leader_wait;
pub mod leaders;
pub mod lookup;
pub mod messages;
pub mod old_routes;
mod produce;
mod reauthentication;
pub mod request;
mod request_size;
mod sasl;
pub mod share;
pub mod topic_ids;
pub mod wire;

use walrus_common::types::partition_name;
use walrus_config::Config;
use walrus_partitions::read::Isolation;

pub(crate) use self::connection::Connection;
pub use self::produce::decompress::Validator;
pub(crate) use self::produce::receive::store_forwarded;
pub(crate) use self::sasl::log_in;

/// Returns the broker's name for a Kafka topic and partition index, or `None` if no such partition can exist.
pub fn internal_name(topic: &str, index: i32) -> Option<String> {
    // Reject an overlong name before building the partition's name. Otherwise a name of up to 32 KiB would be copied
    // and hashed once for each of the request's partitions.
    let number = u32::try_from(index)
        .ok()
        .filter(|_| topic.len() <= walrus_client::protocol::MAX_NAME_BYTES && !topic.contains('/'))?;
    Some(partition_name(topic, number))
}

/// Size of the smallest request: API key, API version and correlation id.
const FRAME_BYTES_MIN: usize = 8;

/// Kafka's default for `socket.request.max.bytes`. franz-go and Sarama send that much when they write to many
/// partitions, and franz-go would retry a rejected request forever.
const FRAME_BYTES_ALLOWED: usize = 100 << 20;

/// Returns the size limit of a request. It can exceed the memory, because a large `Produce` is handled in parts.
pub(crate) fn frame_bytes_max(config: &Config) -> usize {
    let allowed = config.budgets.request_memory_bytes.max(FRAME_BYTES_ALLOWED);
    allowed.min(config.socket_request_max_bytes.unwrap_or(usize::MAX))
}

/// Decodes the length prefix of a request. Returns `None` if the length is out of range.
pub(crate) fn frame_bytes(prefix: [u8; 4], bytes_max: usize) -> Option<usize> {
    let bytes = u32::from_be_bytes(prefix) as usize;
    (FRAME_BYTES_MIN..=bytes_max).contains(&bytes).then_some(bytes)
}

/// Decodes the field `isolation_level` of a request.
pub fn isolation(level: i8) -> Isolation {
    if level == 0 { Isolation::ReadUncommitted } else { Isolation::ReadCommitted }
}
