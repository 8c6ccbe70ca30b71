//! The framing of data connections.
//!
//! ```text
//! frame │ u32 length of the rest │ u8 kind │ body ...
//! ```

use std::io;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::AsyncReadExt;
use tokio::time::{Instant, timeout_at};
use walrus_common::records::PREFIX_BYTES;
use walrus_security::Stream;

/// Maximum size of an incoming frame.
pub const FRAME_BYTES_MAX: usize = 256 << 20;
/// The time in which a frame that has begun must arrive completely.
pub const FRAME_TIMEOUT: Duration = Duration::from_secs(30);
/// A frame's whole length is reserved once it is at most this multiple of the bytes that have arrived.
const RESERVE_FACTOR: usize = 16;
/// Buffer space for a frame whose length is not known or not believed yet.
const FIRST_READ_BYTES: usize = 64 << 10;

/// The error for a frame that cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("malformed message from another node")]
pub struct BadMessage;

/// Splits the next frame off `input`, and returns its kind and body. Returns `None` if the frame is incomplete.
#[inline]
pub fn next_frame(input: &mut BytesMut) -> Result<Option<(u8, Bytes)>, BadMessage> {
    let Some(prefix) = input.first_chunk::<PREFIX_BYTES>() else { return Ok(None) };
    let length = u32::from_le_bytes(*prefix) as usize;
    if length == 0 || length > FRAME_BYTES_MAX {
        return Err(BadMessage);
    }
    if input.len() < PREFIX_BYTES + length {
        // Reserving the whole frame avoids repeated reallocation, but the length alone must not claim memory.
        let missing = PREFIX_BYTES + length - input.len();
        input.reserve(if length / RESERVE_FACTOR <= input.len() { missing } else { missing.min(FIRST_READ_BYTES) });
        return Ok(None);
    }
    input.advance(PREFIX_BYTES);
    let mut body = input.split_to(length).freeze();
    let kind = body.get_u8();
    Ok(Some((kind, body)))
}

/// Reads the next frame and returns its kind and body, or `None` at the end of the stream. Fails if a frame is not
/// complete within [`FRAME_TIMEOUT`]. Cancel safe.
pub async fn read_frame(stream: &mut Stream, input: &mut BytesMut) -> io::Result<Option<(u8, Bytes)>> {
    let mut deadline = None;
    loop {
        if let Some(frame) = next_frame(input).map_err(io::Error::other)? {
            return Ok(Some(frame));
        }
        if input.len() < PREFIX_BYTES {
            input.reserve(FIRST_READ_BYTES);
        }
        let bytes = if input.is_empty() {
            stream.read_buf(input).await?
        } else {
            let deadline = *deadline.get_or_insert_with(|| Instant::now() + FRAME_TIMEOUT);
            timeout_at(deadline, stream.read_buf(input)).await??
        };
        if bytes == 0 {
            return Ok(None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_announced_length_is_not_allocated() {
        let mut input = BytesMut::from(&(FRAME_BYTES_MAX as u32).to_le_bytes()[..]);
        assert_eq!(next_frame(&mut input), Ok(None));
        assert!(input.capacity() <= 2 * FIRST_READ_BYTES);
    }
}
