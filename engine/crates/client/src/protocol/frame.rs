//! Framing. Requests and replies are both `[u32 little-endian: body length][body]`.
//!
//! ```text
//!   read buffer   │ len │ body ....... │ len │ body ... │ len │ bo
//!   Frames        └─────── yielded ────┴──── yielded ───┘└ missing() bytes to come
//!                 └─────────────── consumed() ──────────┘
//! ```

use bytes::BufMut;
pub use walrus_common::records::{PREFIX_BYTES, put_prefix};

/// Default maximum size of a request body (`--max-frame-bytes`): 8 MiB.
pub const DEFAULT_MAX_FRAME_BYTES: usize = 8 << 20;
/// Upper limit for `--max-frame-bytes` and `max.message.bytes`.
pub const CLIENT_FRAME_BYTES_MAX: usize = 128 << 20;

/// An invalid frame length. The rest of the stream cannot be parsed, so the server replies with one `ERR` and closes
/// the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The length is 0.
    #[error("a frame must not be empty")]
    Empty,
    /// The length is above the limit.
    #[error(
        "a frame of {body_bytes} bytes is above the limit of {max_bytes} bytes; a request begins with its length in four bytes"
    )]
    TooLarge {
        /// Length that the prefix announced.
        body_bytes: usize,
        /// The maximum body length.
        max_bytes: usize,
    },
}

/// Returns the body length of the first frame, or `None` if its length prefix is incomplete.
///
/// Only the prefix is inspected, so an invalid length is detected before memory is allocated for the body.
///
/// # Errors
/// `Empty` if the length is 0, and `TooLarge` if it is above `max_frame_bytes`.
#[inline]
pub fn body_bytes(buffer: &[u8], max_frame_bytes: usize) -> Result<Option<usize>, FrameError> {
    let Some(prefix) = buffer.first_chunk::<PREFIX_BYTES>() else {
        return Ok(None);
    };
    match u32::from_le_bytes(*prefix) as usize {
        0 => Err(FrameError::Empty),
        body_bytes if body_bytes > max_frame_bytes => {
            Err(FrameError::TooLarge { body_bytes, max_bytes: max_frame_bytes })
        }
        body_bytes => Ok(Some(body_bytes)),
    }
}

/// Iterates over the complete frames at the front of a read buffer, without copying.
///
/// Iteration ends at the first incomplete frame or after the first error. [`Frames::consumed`] then gives the bytes to
/// drop from the buffer, and [`Frames::missing`] the minimum to read next.
#[derive(Debug)]
pub struct Frames<'a> {
    buffer: &'a [u8],
    consumed: usize,
    max_frame_bytes: usize,
    failed: bool,
}

impl<'a> Frames<'a> {
    /// Starts at the front of `buffer`.
    #[inline]
    pub fn new(buffer: &'a [u8], max_frame_bytes: usize) -> Self {
        Frames { buffer, consumed: 0, max_frame_bytes, failed: false }
    }

    /// Returns the total size of the frames yielded so far, including their prefixes.
    #[inline]
    pub fn consumed(&self) -> usize {
        self.consumed
    }

    /// Returns the number of bytes needed to complete the next frame, or its prefix if that is incomplete. Returns 0 if
    /// the frame is complete or has an invalid length.
    pub fn missing(&self) -> usize {
        let rest = &self.buffer[self.consumed..];
        match body_bytes(rest, self.max_frame_bytes) {
            Ok(Some(body_bytes)) => (PREFIX_BYTES + body_bytes).saturating_sub(rest.len()),
            Ok(None) => PREFIX_BYTES - rest.len(),
            Err(_) => 0,
        }
    }
}

impl<'a> Iterator for Frames<'a> {
    type Item = Result<&'a [u8], FrameError>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if self.failed {
            return None;
        }
        let rest = &self.buffer[self.consumed..];
        match body_bytes(rest, self.max_frame_bytes) {
            Ok(Some(body_bytes)) => {
                let body = rest.get(PREFIX_BYTES..PREFIX_BYTES + body_bytes)?;
                self.consumed += PREFIX_BYTES + body_bytes;
                Some(Ok(body))
            }
            Ok(None) => None,
            Err(error) => {
                self.failed = true;
                Some(Err(error))
            }
        }
    }
}

/// Writes one frame with this body.
pub fn put_frame(out: &mut impl BufMut, body: &[u8]) {
    put_prefix(out, body.len());
    out.put_slice(body);
}
