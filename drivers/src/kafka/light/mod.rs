//! A minimal Kafka client, selected by the variant word `light`.
//!
//! librdkafka uses more CPU time per record than a broker does, so on a shared machine it limits every broker alike.
//! This client only copies and checksums each record, and for a burst it does even that before the clock starts. It
//! sends the same requests to every broker, and supports topics of one partition with uncompressed batches. librdkafka
//! still creates and deletes the topics.
//!
//! `Produce`, `Fetch` and `ShareFetch` are timed, so they are written by hand and allocate nothing once their buffers
//! have grown. All other requests use `kafka-protocol`.
//!
//! ```text
//! link.rs     the connection to a topic's leader    producer.rs    idempotent, pipelined `Produce`
//! wire.rs     primitive types and error codes       consumer.rs    `Fetch`
//! untimed.rs  requests through `kafka-protocol`     share.rs       `ShareFetch` and `ShareAcknowledge`
//! offsets.rs  `ListOffsets`                         membership.rs  joins and configures a share group
//! admin.rs    watches and reassigns a Kafka cluster
//! codecs.rs   checks the codec of batches that librdkafka wrote
//! ```
//! The messages are specified at <https://kafka.apache.org/protocol>.

mod admin;
mod codecs;
mod consumer;
mod link;
mod membership;
mod offsets;
mod producer;
mod share;
mod untimed;
mod wire;

use std::time::Duration;

pub(super) use self::admin::Admin;
pub(super) use self::codecs::count_compressed;
pub(super) use self::consumer::LightConsumer;
pub(super) use self::membership::configure_share_group;
pub(super) use self::offsets::earliest_local;
pub(super) use self::producer::LightProducer;
pub(super) use self::share::{ShareConsumer, ShareFetch};

/// The client's settings.
#[derive(Debug, Clone, Copy)]
pub(super) struct Config {
    /// How long a batch that is not full waits for more records.
    pub(super) linger: Duration,
    /// Maximum size of a batch with more than one record.
    pub(super) batch_bytes: usize,
    pub(super) batch_records: usize,
    /// Maximum size of a fetch with more than one batch.
    pub(super) fetch_bytes: i32,
}
