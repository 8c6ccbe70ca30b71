//! Walrus: a distributed log.
//!
//! ```text
//! a record   client ──▶ server ──▶ log::append ──▶ store::Segment ──▶ disk
//!                                                       └─▶ log::replication ═══▶ other nodes ──▶ their stores
//! its reply  client ◀── server ◀── committed tail ◀── stored by a majority ◀══════════┘
//! a reader   client ──▶ server ──▶ broker ──▶ groups ──▶ log::read ──▶ store, here or on another node
//!
//! metadata (Raft) says which segments a topic has, and who leads and keeps each; log::lifecycle does what it says
//! ```
#![cfg_attr(feature = "sim", allow(dead_code, reason = "the simulation does without what ends threads"))]

pub mod admin;
pub mod broker;
pub mod config;
pub mod error;
pub mod groups;
pub mod log;
pub mod memory;
pub mod metrics;
pub mod node;
pub mod server;
pub mod shutdown;
