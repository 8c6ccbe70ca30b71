//! The Kafka protocol. `docs/kafka.md` describes what is supported.
//!
//! ```text
//! frames ──▶ connection ─┬─▶ produce (pipelined) ──▶ log
//!    ▲                   └─▶ all other APIs, once earlier `Produce` requests have completed ──▶ broker, groups
//!    └──── responses, in request order ◀── produce::PendingProduces ◀── high watermarks
//! ```
//! `apis` lists the APIs with their handlers, and `messages` declares their fields with the macro of `wire`. A
//! handler turns a decoded request into a response, and looks at the version only where the semantics differ. The
//! connection fills in `throttle_time_ms`.

mod access;
mod admin;
mod api_versions;
mod apis;
mod authorize;
mod connection;
mod errors;
mod fetch;
mod find_coordinator;
mod groups;
mod handler;
mod leader_wait;
mod leaders;
mod list_offsets;
mod lookup;
mod messages;
mod metadata;
mod mirrors;
mod offset_for_leader_epoch;
mod produce;
mod reauthentication;
mod repeated;
mod request;
mod request_size;
mod sasl;
mod share;
mod topic_ids;
mod transactions;
mod wire;

use walrus_common::types::partition_name;

pub(super) use self::connection::Connection;
pub(super) use self::produce::decompress::Validator;
pub(super) use self::sasl::log_in;
use crate::config::Config;
use crate::log::read::Isolation;

/// Returns the broker's name for a Kafka topic and partition index, or `None` if no such partition can exist.
fn internal_name(topic: &str, index: i32) -> Option<String> {
    // Reject an overlong name before building the partition's name. Otherwise a name of up to 32 KiB would be copied
    // and hashed once for each of the request's partitions.
    let number = u32::try_from(index)
        .ok()
        .filter(|_| topic.len() <= walrus_client::protocol::MAX_NAME_BYTES && !topic.contains('/'))?;
    Some(partition_name(topic, number))
}

/// Size of the smallest request: API key, API version and correlation id.
const FRAME_BYTES_MIN: usize = 8;

/// Returns the size limit of a request. It is generous because franz-go and Sarama send up to 100 MiB by default when
/// they write to many partitions, and franz-go would retry a rejected request forever.
pub(super) fn frame_bytes_max(config: &Config) -> usize {
    config.request_memory_bytes
}

/// Decodes the length prefix of a request. Returns `None` if the length is out of range.
pub(super) fn frame_bytes(prefix: [u8; 4], bytes_max: usize) -> Option<usize> {
    let bytes = u32::from_be_bytes(prefix) as usize;
    (FRAME_BYTES_MIN..=bytes_max).contains(&bytes).then_some(bytes)
}

impl From<i8> for Isolation {
    fn from(level: i8) -> Self {
        if level == 0 { Isolation::ReadUncommitted } else { Isolation::ReadCommitted }
    }
}
