//! Walrus: a Kafka-compatible distributed log. This crate assembles a node from the crates in `engine/crates`.
//!
//! ```text
//! write   client ──▶ server ──▶ partitions::append ──▶ store::Segment ──▶ disk
//!                                                          └─▶ partitions::replication ═══▶ followers
//! ack     client ◀── server ◀── high watermark ◀── stored by a majority ◀═════════════════════┘
//! read    client ──▶ server ──▶ broker ──▶ partitions::read ──▶ store, on this node or another
//! ```
//!
//! Raft replicates only the metadata: the segments of each partition, and the leader and replicas of each segment.
//! `walrus-lifecycle` brings this node in line with that metadata. [`node`] starts and stops all the parts, [`admin`]
//! serves the console and the metrics, and [`tools`] works on the data directory of a stopped node.
#![cfg_attr(feature = "sim", allow(dead_code, reason = "the simulation does not use the thread shutdown code"))]

pub mod admin;
pub mod data_location;
pub mod node;
pub mod tools;
