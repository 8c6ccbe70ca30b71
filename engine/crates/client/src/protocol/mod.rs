//! The text protocol: length-prefixed frames that each hold one request or reply.
//!
//! ```text
//! bytes ──▶ frame (length checked, then split) ──▶ request (verb, arguments, payload)
//!                                                        │
//! bytes ◀── frame ◀── reply (OK, EMPTY, ERR, JSON) ◀─────┘
//! ```
//!
//! This module does no I/O and does not allocate per record: requests and replies borrow from the socket's read buffer.
//! `docs/reference/protocol.md` specifies the protocol, and a test checks its table of error codes against the code.

mod args;
pub mod command;
pub mod error_code;
pub(crate) mod frame;
pub mod metrics;
mod name;
pub mod queue;
pub mod reply;
pub mod share_group;
pub mod status;
mod verb;

pub use walrus_common::records;
pub use walrus_common::records::{BadRecords, Records};
pub use walrus_common::types::{SeekTo, TopicSettings};

pub use self::command::{Request, RequestError};
pub use self::error_code::{ErrorCode, Retry};
pub use self::frame::{CLIENT_FRAME_BYTES_MAX, DEFAULT_MAX_FRAME_BYTES, FrameError, Frames};
pub use self::name::{MAX_NAME_BYTES, valid_name, valid_partition};
pub use self::reply::Reply;
pub use self::verb::Verb;

/// `DescribeConfigs` reports the settings of a node under the names of its flags, with this prefix.
pub const NODE_SETTING_PREFIX: &str = "walrus.";

#[cfg(test)]
mod tests;
