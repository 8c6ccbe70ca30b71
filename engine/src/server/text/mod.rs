//! Walrus's own protocol, described in `docs/protocol.md`.
//!
//! ```text
//! frames ──▶ connection ─┬─▶ writes (the `PUT`s of a read, grouped by topic) ──▶ appends ──▶ log
//!    ▲                   └─▶ requests (all others, once earlier writes are settled) ──▶ broker
//!    └──── replies, in the order of the requests ◀── acks ◀── committed tails
//! ```

mod appends;
mod connection;
mod errors;
mod pending_acks;
mod put_batch;
mod requests;

pub(super) use self::connection::Connection;
