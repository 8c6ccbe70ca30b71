//! The client protocol: length-prefixed frames that hold one line-like request or reply.
//!
//! ```text
//! bytes ──▶ frame (check the length, then cut) ──▶ request (verb, arguments, payload)
//!                                                        │
//! bytes ◀── frame ◀── reply (OK, EMPTY, ERR, JSON) ◀─────┘
//! ```
//!
//! Nothing in here does I/O, and nothing on the path of a record allocates: requests and replies
//! borrow from the buffer that the socket was read into. The reader's version of this is
//! `docs/protocol.md`; the two are kept in step by tests.

pub mod command;
pub mod error_code;
pub(crate) mod frame;
mod name;
pub mod reply;
mod verb;

pub use walrus_common::records;
pub use walrus_common::records::{BadRecords, Records};
pub use walrus_common::types::{SeekTo, TopicSettings};

pub use self::command::{Request, RequestError};
pub use self::error_code::{ErrorCode, Retry};
pub use self::frame::{DEFAULT_MAX_FRAME_BYTES, FrameError, Frames};
pub use self::name::{valid_name, valid_partition};
pub use self::reply::Reply;
pub use self::verb::Verb;

#[cfg(test)]
mod tests;
