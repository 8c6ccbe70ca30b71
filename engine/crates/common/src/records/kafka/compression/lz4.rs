//! The LZ4 frame format (<https://github.com/lz4/lz4/blob/dev/doc/lz4_Frame_format.md>).
//!
//! `lz4_flex` has a frame decoder, but it allocates up to 12 MiB per batch and accepts a frame without an end mark.

use std::hash::Hasher;
use std::io;

use lz4_flex::block::{decompress_into, decompress_into_with_dict};
use twox_hash::XxHash32;

use super::{Decoder, invalid, take, take_array};

pub(super) const MAGIC: u32 = 0x184d_2204;
/// The version, a reserved bit and the dictionary bit of the flags, and the only value that is supported for them.
const FIXED_FLAGS_MASK: u8 = 0b1100_0011;
pub(super) const FIXED_FLAGS: u8 = 0b0100_0000;
pub(super) const INDEPENDENT_BLOCKS: u8 = 1 << 5;
const BLOCK_CHECKSUMS: u8 = 1 << 4;
const CONTENT_SIZE: u8 = 1 << 3;
const CONTENT_CHECKSUM: u8 = 1 << 2;
/// Set in the length of a block that is stored uncompressed.
pub(super) const STORED: u32 = 1 << 31;
/// How far a block may refer back into earlier blocks.
const HISTORY_BYTES: usize = 64 << 10;

/// A frame whose header has been read.
pub(super) struct Frame {
    flags: u8,
    block_bytes_max: usize,
    declared_bytes: Option<u64>,
    output_bytes: u64,
    hasher: XxHash32,
    /// The end of the output so far, if blocks depend on each other.
    history: Vec<u8>,
}

impl Frame {
    /// Reads the header.
    pub(super) fn open(input: &mut &[u8]) -> io::Result<Self> {
        let magic = u32::from_le_bytes(take_array(input)?);
        let descriptor = *input;
        let [flags, block_size] = take_array(input)?;
        if magic != MAGIC || flags & FIXED_FLAGS_MASK != FIXED_FLAGS || block_size & 0b1100_1111 != 0b0100_0000 {
            return Err(invalid("unsupported lz4 frame header"));
        }
        let declared_bytes =
            if flags & CONTENT_SIZE == 0 { None } else { Some(u64::from_le_bytes(take_array(input)?)) };
        let checksum = XxHash32::oneshot(0, &descriptor[..descriptor.len() - input.len()]);
        if take_array(input)? != [(checksum >> 8) as u8] {
            return Err(invalid("lz4 header checksum mismatch"));
        }
        // The sizes 4 to 7 stand for 64 KiB, 256 KiB, 1 MiB and 4 MiB.
        let block_bytes_max = 256 << (2 * (block_size >> 4));
        let (hasher, history) = (XxHash32::with_seed(0), Vec::new());
        Ok(Frame { flags, block_bytes_max, declared_bytes, output_bytes: 0, hasher, history })
    }

    /// Decompresses the next block into the decoder's buffer and returns its size, or `None` at the end of the frame.
    pub(super) fn next_block(&mut self, decoder: &mut Decoder, input: &mut &[u8]) -> io::Result<Option<usize>> {
        let length = u32::from_le_bytes(take_array(input)?);
        if length == 0 {
            return self.finish(input).map(|()| None);
        }
        let block = take(input, (length & !STORED) as usize)?;
        if block.len() > self.block_bytes_max {
            return Err(invalid("an lz4 block is larger than its frame allows"));
        }
        if self.flags & BLOCK_CHECKSUMS != 0 && u32::from_le_bytes(take_array(input)?) != XxHash32::oneshot(0, block) {
            return Err(invalid("lz4 block checksum mismatch"));
        }
        let out = decoder.buffer(self.block_bytes_max)?;
        let bytes = if length & STORED != 0 {
            out[..block.len()].copy_from_slice(block);
            block.len()
        } else if self.history.is_empty() {
            decompress_into(block, out).map_err(io::Error::other)?
        } else {
            decompress_into_with_dict(block, out, &self.history).map_err(io::Error::other)?
        };
        let out = &out[..bytes];
        self.output_bytes += bytes as u64;
        if self.flags & CONTENT_CHECKSUM != 0 {
            self.hasher.write(out);
        }
        if self.flags & INDEPENDENT_BLOCKS == 0 {
            let recent = &out[bytes.saturating_sub(HISTORY_BYTES)..];
            // Trims rarely, so that many tiny blocks do not each move the whole history.
            if self.history.len() + recent.len() > 2 * HISTORY_BYTES {
                self.history.drain(..self.history.len() - HISTORY_BYTES);
            }
            self.history.extend_from_slice(recent);
        }
        Ok(Some(bytes))
    }

    fn finish(&self, input: &mut &[u8]) -> io::Result<()> {
        if self.flags & CONTENT_CHECKSUM != 0 && u32::from_le_bytes(take_array(input)?) != self.hasher.finish_32() {
            return Err(invalid("lz4 content checksum mismatch"));
        }
        if self.declared_bytes.is_some_and(|bytes| bytes != self.output_bytes) {
            return Err(invalid("lz4 content size mismatch"));
        }
        Ok(())
    }
}
