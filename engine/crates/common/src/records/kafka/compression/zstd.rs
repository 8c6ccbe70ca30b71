//! Zstandard frames (RFC 8878), decoded with a bounded window.
//!
//! Streaming compressors declare the window of their level, up to 128 MiB, however small the batch is. The decoder is
//! therefore given a header with the window that it can afford, and fails only if the data refers further back.

use std::io::{self, Read};

use ruzstd::decoding::BlockDecodingStrategy;

use super::{CHUNK_BYTES, Decoder, invalid, take_array, too_large};

/// In the frame header descriptor: there is no window descriptor, and the content size is the window.
pub(super) const SINGLE_SEGMENT: u8 = 1 << 5;
/// In the frame header descriptor: the length of the content size field. Zero is one byte or none.
const CONTENT_SIZE_MASK: u8 = 0b11 << 6;
/// Maximum decompressed size of a valid block.
const BLOCK_BYTES: usize = 128 << 10;

/// Returns the maximum memory of `ruzstd` for a window. Its ring buffer may grow to twice the window while the old one
/// is still allocated, and the literals and sequences of one block take a few megabytes at worst.
pub(super) const fn memory_bytes(window_bytes: usize) -> usize {
    3 * window_bytes + (6 << 20)
}

/// A frame whose header has been read.
pub(super) struct Frame {
    has_content_size: bool,
    output_bytes: u64,
}

impl Frame {
    /// Reads the header and resets the decoder's zstd state.
    pub(super) fn open(decoder: &mut Decoder, input: &mut &[u8]) -> io::Result<Self> {
        if decoder.buffer.len() > 2 * CHUNK_BYTES {
            decoder.buffer = Vec::new();
        }
        decoder.buffer(CHUNK_BYTES)?;
        let window_max = ((decoder.limits.window_bytes.ilog2() - 10) << 3) as u8;
        let [magic @ .., descriptor] = take_array::<5>(input)?;
        let has_content_size = descriptor & (SINGLE_SEGMENT | CONTENT_SIZE_MASK) != 0;
        let patched: &[u8] = if descriptor & SINGLE_SEGMENT == 0 {
            &[descriptor, take_array::<1>(input)?[0].min(window_max)]
        } else if descriptor & CONTENT_SIZE_MASK == 0 {
            // The content is smaller than 256 bytes.
            &[descriptor]
        } else {
            &[descriptor & !SINGLE_SEGMENT, window_max]
        };
        let header = magic.as_slice().chain(patched).chain(input);
        decoder.zstd.get_or_insert_default().reset(header).map_err(io::Error::other)?;
        Ok(Frame { has_content_size, output_bytes: 0 })
    }

    /// Decompresses a chunk into the decoder's buffer and returns its size, or `None` at the end of the frame.
    pub(super) fn next_chunk(
        &mut self,
        decoder: &mut Decoder,
        input: &mut &[u8],
        output_left: usize,
    ) -> io::Result<Option<usize>> {
        let Some(zstd) = &mut decoder.zstd else { unreachable!("the state exists while a frame is open") };
        // No output is available until the window is full, so a limit below the window is enforced by counting blocks.
        let mut blocks_left = output_left / BLOCK_BYTES + 1;
        while zstd.can_collect() == 0 && !zstd.is_finished() {
            if output_left < decoder.limits.window_bytes {
                blocks_left = blocks_left.checked_sub(1).ok_or_else(too_large)?;
            }
            zstd.decode_blocks(&mut *input, BlockDecodingStrategy::UptoBlocks(1)).map_err(io::Error::other)?;
        }
        let bytes = zstd.read(&mut decoder.buffer[..CHUNK_BYTES])?;
        self.output_bytes += bytes as u64;
        if bytes > 0 {
            return Ok(Some(bytes));
        }
        if zstd.get_checksum_from_data().is_some_and(|checksum| Some(checksum) != zstd.get_calculated_checksum()) {
            return Err(invalid("zstd content checksum mismatch"));
        }
        if self.has_content_size && zstd.content_size() != self.output_bytes {
            return Err(invalid("zstd content size mismatch"));
        }
        Ok(None)
    }
}
