//! Walrus: a Kafka-compatible distributed log.
//!
//! ```text
//! write   client ──▶ server ──▶ log::append ──▶ store::Segment ──▶ disk
//!                                                    └─▶ log::replication ═══▶ followers ──▶ their stores
//! ack     client ◀── server ◀── high watermark ◀── stored by a majority ◀══════════┘
//! read    client ──▶ server ──▶ broker ──▶ cursors ──▶ log::read ──▶ store, on this node or another
//! ```
//!
//! Raft replicates only the metadata: the segments of each partition, and the leader and replicas of each segment.
//! `log::lifecycle` brings this node in line with that metadata. [`node`] starts and stops all the parts.
#![cfg_attr(feature = "sim", allow(dead_code, reason = "the simulation does not use the thread shutdown code"))]

pub mod access;
pub mod admin;
pub mod broker;
pub mod budget;
pub mod config;
pub mod connection_number;
pub mod context;
pub mod coordinators;
pub mod cursors;
pub mod error;
pub mod log;
pub mod logging;
pub mod memory;
pub mod metrics;
pub mod node;
pub mod owners;
pub mod server;
pub mod shutdown;
pub mod status;
pub mod tools;
