//! The framing of data connections.
//!
//! ```text
//! frame │ u32 length of the rest │ u8 kind │ body ...
//! ```

use std::io;

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::AsyncReadExt;
use walrus_common::platform::net::TcpStream;
use walrus_common::records::PREFIX_BYTES;

/// Maximum size of an incoming frame.
pub const FRAME_BYTES_MAX: usize = 256 << 20;
/// Buffer space for a frame whose length is not known yet.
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
        // Reserve the whole frame at once to avoid repeated reallocation.
        input.reserve(PREFIX_BYTES + length - input.len());
        return Ok(None);
    }
    input.advance(PREFIX_BYTES);
    let mut body = input.split_to(length).freeze();
    let kind = body.get_u8();
    Ok(Some((kind, body)))
}

/// Reads the next frame and returns its kind and body, or `None` at the end of the stream. Cancel safe.
pub async fn read_frame(stream: &mut TcpStream, input: &mut BytesMut) -> io::Result<Option<(u8, Bytes)>> {
    loop {
        if let Some(frame) = next_frame(input).map_err(io::Error::other)? {
            return Ok(Some(frame));
        }
        if input.len() < PREFIX_BYTES {
            input.reserve(FIRST_READ_BYTES);
        }
        if stream.read_buf(input).await? == 0 {
            return Ok(None);
        }
    }
}
