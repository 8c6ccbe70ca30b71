//! A blocking client for the text protocol of Walrus, a Kafka-compatible distributed log.
//!
//! # Quick start
//!
//! Start a broker with `walrus --node-id 1`, then:
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use walrus_client::{Client, Durability, TopicSettings};
//!
//! let mut client = Client::connect("127.0.0.1:9091")?;
//! client.register("orders", TopicSettings { durability: Some(Durability::Synced), ..TopicSettings::default() })?;
//! let appended = client.append("orders", ["first", "second"].map(str::as_bytes))?;
//!
//! let fetched = client.fetch("orders", appended.first_offset, 100, 1 << 20, Duration::ZERO)?;
//! for (offset, record) in fetched.with_offsets() {
//!     println!("{offset}: {}", String::from_utf8_lossy(record));
//! }
//! # Ok::<(), walrus_client::ClientError>(())
//! ```
//!
//! Any node of a cluster accepts any request. The name `orders/1` means partition 1 of `orders`. If a topic has several
//! partitions, [`Client::fetch`] and [`Reader`] need such a name. Writes need it to keep their order across a
//! reconnection.
//!
//! # Choosing a type
//!
//! * [`Client`] sends one request at a time and has a method for each verb. [`Client::take`] and [`Client::ack`]
//!   use a topic as a queue.
//! * [`Pipeline`] keeps many writes in flight, for throughput. Its halves, [`Sender`] and [`Receiver`], can run on
//!   separate threads.
//! * [`Reader`] reads a partition sequentially and prefetches the next batch.
//!
//! All of them block the calling thread, and none needs an async runtime. The crate's `examples` folder has a producer
//! that uses a pipeline, and a consumer that uses a reader.
//!
//! # Secure mode
//!
//! Set [`ClientConfig::tls`], which needs the feature `tls`, and [`ClientConfig::login`] or [`ClientConfig::token`].
//! They apply to every connection, including those that replace a lost one. If the broker limits a session, the client
//! logs in again in time.
//!
//! ```no_run
//! use walrus_client::{Client, ClientConfig, ClientTls, Login, Password};
//!
//! let client = Client::with_config(ClientConfig {
//!     tls: Some(ClientTls::load("ca.pem".as_ref(), None)?),
//!     login: Some(Login { user: "alice".into(), password: Password::read("alice.password".as_ref())? }),
//!     ..ClientConfig::new("node1.example.com:9091")
//! })?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Errors
//!
//! Writes are never retried automatically. [`ClientError::retry`] says whether a retry is safe, and
//! [`ClientError::code`] returns the [`ErrorCode`] of a request that the broker rejected.
#![warn(missing_docs, clippy::missing_errors_doc)]

mod client;
mod connection;
mod error;
mod login;
mod pipeline;
pub mod protocol;
mod queue;
mod read_buffer;
mod reader;
mod record_batch;
mod renewal;
mod socket;
mod token;

pub use walrus_common::level::Level;
pub use walrus_common::records::Records;
pub use walrus_common::types::{AckPolicy, Durability, NodeId, Rotation, SeekTo, TopicSettings};
pub use walrus_security::tls::{ClientTls, KeyPairPaths};
pub use walrus_security::{Password, Secret, SecurityError};

pub use self::client::Client;
pub use self::connection::ClientConfig;
pub use self::error::ClientError;
pub use self::login::Login;
pub use self::pipeline::{Outcome, Pipeline, PipelineConfig, Receiver, Sender};
pub use self::protocol::queue::{AckType, Delivery};
pub use self::protocol::reply::{Appended, Fetched};
pub use self::protocol::{ErrorCode, Retry};
pub use self::reader::{Reader, ReaderConfig};
pub use self::record_batch::RecordBatch;
pub use self::token::TokenSource;

#[cfg(test)]
mod tests;
