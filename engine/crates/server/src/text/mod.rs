//! The Walrus text protocol, described in `docs/reference/protocol.md`.
//!
//! ```text
//! frames ──▶ connection ─┬─▶ put_batch (the `PUT`s of one read, grouped by topic) ──▶ appends ──▶ log
//!    ▲                   ├─▶ queues (`TAKE` and `ACK`) ──▶ share sessions
//!    │                   └─▶ requests (all others, once earlier writes have completed) ──▶ broker
//!    └──── replies, in request order ◀── pending_acks ◀── high watermarks
//! ```

mod appends;
mod authorize;
mod connection;
mod errors;
mod lines;
mod metrics;
mod pending_acks;
mod put_batch;
mod queues;
mod reauthentication;
pub(crate) mod receipt;
pub mod requests;

pub(crate) use self::connection::Connection;
pub(crate) use self::errors::lone_reply;
