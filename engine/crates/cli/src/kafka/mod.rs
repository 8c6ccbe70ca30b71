//! A small blocking Kafka client: one connection per node, and one request at a time except for `Produce`.
//!
//! Requests name their topics and address one group; see `VERSION_LIMITS` in `connection.rs`.

mod cluster;
mod connection;
mod coordinators;
mod error;
pub mod mirror_messages;
pub(crate) mod settings;
pub(crate) mod trim;

use kafka_protocol::messages::TopicName;
use kafka_protocol::messages::metadata_response::MetadataResponseTopic;
use kafka_protocol::protocol::StrBytes;

pub(crate) use cluster::{Cluster, Sent, To, by_leader};
pub(crate) use connection::Mechanism;
pub(crate) use coordinators::group_coordinators;
pub(crate) use error::{Backoff, KafkaError, check, retry_delay};

/// The timestamp that makes [`Cluster::offsets`] return the log start offset.
pub(crate) const EARLIEST: i64 = -2;
/// The timestamp that makes [`Cluster::offsets`] return the high watermark.
pub(crate) const LATEST: i64 = -1;

/// The isolation level that shows the records of open and aborted transactions.
pub(crate) const READ_UNCOMMITTED: i8 = 0;
/// The isolation level that hides open and aborted transactions.
pub(crate) const READ_COMMITTED: i8 = 1;

/// Converts a string to the protocol's string type. `.into()` turns the result into a `GroupId`.
pub(crate) fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text.into())
}

/// Converts a string to the protocol's type for topic names.
pub(crate) fn topic_name(topic: &str) -> TopicName {
    text(topic).into()
}

/// Returns the name of a topic in the metadata.
pub(crate) fn name_of(topic: &MetadataResponseTopic) -> &str {
    topic.name.as_ref().map_or("", |name| name.as_str())
}
