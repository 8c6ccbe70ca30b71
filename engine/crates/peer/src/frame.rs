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
/// The time in which a frame that has begun must end, or grow by [`STRIDE_BYTES`].
pub(crate) const FRAME_TIMEOUT: Duration = Duration::from_secs(30);
const STRIDE_BYTES: usize = 1 << 20;
/// An empty frame that a server may send before its response, to show that it is still working on the request.
pub const WORKING_FRAME: [u8; PREFIX_BYTES + 1] = [1, 0, 0, 0, WORKING];
pub(crate) const WORKING: u8 = u8::MAX;
/// A frame's whole length is reserved once it is at most this multiple of the bytes that have arrived.
const RESERVE_FACTOR: usize = 16;
/// Buffer space for a frame whose length is not known or not believed yet.
pub(crate) const FIRST_READ_BYTES: usize = 64 << 10;

/// The error for a frame that cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("malformed message from another node")]
pub struct BadMessage;

/// Times a frame that has begun to arrive, so that a peer cannot hold its buffer by sending a byte now and then.
#[derive(Debug, Default)]
pub struct FrameTimer(Option<(Instant, usize)>);

impl FrameTimer {
    /// Returns the time by which more of the frame must have arrived. `bytes` is its size so far.
    pub fn deadline(&mut self, bytes: usize) -> Instant {
        self.0.take_if(|(_, earlier_bytes)| bytes >= *earlier_bytes + STRIDE_BYTES);
        self.0.get_or_insert_with(|| (Instant::now(), bytes)).0 + FRAME_TIMEOUT
    }
}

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

/// Reads the next frame and returns its kind and body, or `None` at the end of the stream. Fails if a frame misses
/// the deadline of a [`FrameTimer`]. Cancel safe.
pub async fn read_frame(stream: &mut Stream, input: &mut BytesMut) -> io::Result<Option<(u8, Bytes)>> {
    let mut timer = FrameTimer::default();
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
            timeout_at(timer.deadline(input.len()), stream.read_buf(input)).await??
        };
        if bytes == 0 {
            return Ok(None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_frame_has_time_while_it_grows() {
        let mut timer = FrameTimer::default();
        let first = timer.deadline(10);
        tokio::time::advance(FRAME_TIMEOUT / 2).await;
        assert_eq!(timer.deadline(STRIDE_BYTES), first);
        assert_eq!(timer.deadline(STRIDE_BYTES + 10), first + FRAME_TIMEOUT / 2);
    }

    #[test]
    fn an_announced_length_is_not_allocated() {
        let mut input = BytesMut::from(&(FRAME_BYTES_MAX as u32).to_le_bytes()[..]);
        assert_eq!(next_frame(&mut input), Ok(None));
        assert!(input.capacity() <= 2 * FIRST_READ_BYTES);
    }
}
