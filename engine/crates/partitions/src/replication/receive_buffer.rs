//! Reads a replication stream so that large frames are not moved in memory.
//!
//! If a read ends within a frame, the start of that frame is left at the end of the buffer, and must be moved to make
//! space for the rest. For a large frame, that copy is expensive. So the reads of a large frame stop exactly at its
//! end, and the next read is short: just enough to learn the length of the next frame. Small frames are read many at a
//! time.

use std::io;

use bytes::{BufMut, BytesMut};
use walrus_common::records::PREFIX_BYTES;
use walrus_security::Stream;

/// Number of bytes per socket read while the frames are small.
pub(super) const READ_BYTES: usize = 512 << 10;
/// Size from which moving a frame costs more than two further reads.
const LARGE_FRAME_BYTES: usize = 128 << 10;
/// Number of bytes per socket read after a large frame. The few small messages between two large ones fit into it.
const PROBE_BYTES: usize = 4 << 10;
/// Maximum memory that is reserved for a frame because of its length prefix alone. The buffer grows further only as the
/// frame's bytes arrive.
const RESERVE_BYTES_MAX: usize = 4 << 20;

/// The received bytes of a stream that have not been decoded yet.
pub(super) struct ReceiveBuffer {
    bytes: BytesMut,
    /// The size of the next read, unless it continues a large frame.
    read_bytes: usize,
}

impl ReceiveBuffer {
    pub(super) fn new() -> Self {
        ReceiveBuffer { bytes: BytesMut::new(), read_bytes: READ_BYTES }
    }

    /// Returns the buffer, from whose front the caller must take all complete frames before the next read.
    pub(super) fn bytes(&mut self) -> &mut BytesMut {
        &mut self.bytes
    }

    /// Reads available bytes, or fails with `WouldBlock`. Returns their number, which is 0 at the end of the stream.
    pub(super) fn read(&mut self, stream: &Stream) -> io::Result<usize> {
        self.read_with(|mut space| stream.read_into(&mut space).map(|(bytes, _)| bytes))
    }

    fn read_with(&mut self, read: impl FnOnce(&mut dyn BufMut) -> io::Result<usize>) -> io::Result<usize> {
        let frame = self.bytes.first_chunk().map_or(0, |prefix| PREFIX_BYTES + u32::from_le_bytes(*prefix) as usize);
        let is_large = frame >= LARGE_FRAME_BYTES;
        let limit = if is_large { frame.saturating_sub(self.bytes.len()) } else { self.read_bytes };
        assert!(limit > 0, "a complete frame was left in the buffer");
        self.bytes.reserve(limit.min(RESERVE_BYTES_MAX));
        let bytes = read(&mut (&mut self.bytes).limit(limit))?;
        if is_large {
            self.read_bytes = PROBE_BYTES;
        } else if bytes == limit {
            self.read_bytes = READ_BYTES;
        }
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use walrus_peer::frame::next_frame;

    use super::*;

    /// Receives frames of the given sizes, at most `step` bytes at a time. Returns the number of reads, and the number
    /// of received bytes that were moved.
    fn receive(sizes: &[usize], step: usize) -> (usize, usize) {
        let mut stream = Vec::new();
        for size in sizes {
            stream.put_u32_le(*size as u32);
            stream.put_bytes(*size as u8, *size);
        }
        let mut rest = &stream[..];
        let mut incoming = ReceiveBuffer::new();
        let mut found = Vec::new();
        let mut reads = 0;
        let mut moved = 0;
        while !rest.is_empty() {
            let before = (incoming.bytes.as_ptr(), incoming.bytes.len());
            let read = incoming.read_with(|space| {
                let bytes = space.chunk_mut().len().min(step).min(rest.len());
                space.put_slice(&rest[..bytes]);
                Ok(bytes)
            });
            rest = &rest[read.expect("cannot fail")..];
            reads += 1;
            moved += if incoming.bytes.as_ptr() == before.0 { 0 } else { before.1 };
            loop {
                let before = (incoming.bytes.as_ptr(), incoming.bytes.len());
                let Some((kind, body)) = next_frame(incoming.bytes()).expect("is valid") else {
                    moved += if incoming.bytes.as_ptr() == before.0 { 0 } else { before.1 };
                    break;
                };
                assert!(body.first().is_none_or(|byte| *byte == kind) && body.last().is_none_or(|byte| *byte == kind));
                found.push(1 + body.len());
            }
        }
        assert_eq!(found, sizes);
        (reads, moved)
    }

    #[test]
    fn large_frames_are_not_moved_even_with_small_ones_between_them() {
        let sizes = [1_000_001, 33, 300_002, 1, 33, 2_000_003, 999_004].repeat(10);
        for step in [50_000, 700_000, usize::MAX] {
            let (_, moved) = receive(&sizes, step);
            assert!(moved <= READ_BYTES + 2 * PROBE_BYTES * sizes.len(), "{moved} bytes with reads of {step}");
        }
    }

    #[test]
    fn small_frames_after_a_large_one_are_read_many_at_a_time() {
        let sizes = [vec![1_000_000], vec![1_000; 2_000]].concat();
        assert_eq!(receive(&sizes, usize::MAX).0, 2 + 1 + 4);
    }

    #[test]
    fn a_frame_may_exceed_what_its_length_reserves() {
        receive(&[3 * RESERVE_BYTES_MAX, 5], 1 << 20);
        let mut incoming = ReceiveBuffer::new();
        incoming.bytes().put_u32_le(200 << 20);
        incoming.read_with(|_| Ok(0)).expect("cannot fail");
        assert!(incoming.bytes.capacity() <= 2 * RESERVE_BYTES_MAX);
    }
}
