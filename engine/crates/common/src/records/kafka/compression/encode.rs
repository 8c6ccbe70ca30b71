//! Compresses batches one block at a time: those that compaction has removed records from, and those of `produce`.
//!
//! Each codec is written in a form that common producers use, and that every consumer therefore reads: one gzip member,
//! one lz4 frame of independent blocks, one zstd frame, or snappy, which is framed only if it has several blocks.

use std::io;

use bytes::BufMut;
use twox_hash::XxHash32;
use zlib_rs::{Deflate, DeflateFlush, Status};
use zstd::zstd_safe::zstd_sys::ZSTD_EndDirective;
use zstd::zstd_safe::{self, CCtx, CParameter, InBuffer, OutBuffer, ResetDirective};

use super::{CHUNK_BYTES, FRAMED_SNAPPY, GZIP, GZIP_WINDOW_BITS, LZ4, SNAPPY, ZSTD, lz4};
use crate::records::kafka::write::end_batch;
use crate::records::kafka::{CRC_END, HEADER_BYTES};
use crate::types::Offset;

/// Maximum size of a [`Block`], which is also that of an lz4 block.
pub const BLOCK_BYTES: usize = 4 << 20;

/// How hard the encoder tries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effort {
    /// Like a producer with default settings.
    Default,
    /// Several times slower. Only zstd has this step, because its highest effort is slower by far.
    High,
    /// Like a producer at the highest levels of gzip or zstd. For lz4, it only selects larger blocks.
    Highest,
}

impl Effort {
    /// Returns the efforts of a codec, in ascending order.
    pub fn of(codec: i16) -> &'static [Effort] {
        match codec {
            SNAPPY => &[Effort::Default],
            ZSTD => &[Effort::Default, Effort::High, Effort::Highest],
            _ => &[Effort::Default, Effort::Highest],
        }
    }
}

/// A part of the records of a batch. Only the last one may be empty.
#[derive(Clone, Copy)]
pub struct Block<'a> {
    pub bytes: &'a [u8],
    pub is_first: bool,
    pub is_last: bool,
}

impl Block<'_> {
    fn is_whole_batch(self) -> bool {
        self.is_first && self.is_last
    }
}

/// Compresses the batches of a producer with one codec.
pub struct Compressor {
    codec: i16,
    encoder: Encoder,
}

impl Compressor {
    /// The codecs, named as in Kafka's `compression.type`.
    pub const CODECS: [&str; 4] = ["gzip", "snappy", "lz4", "zstd"];

    /// Returns `None` unless `name` is one of [`Compressor::CODECS`].
    pub fn new(name: &str) -> Option<Self> {
        let (_, codec) = Self::CODECS.into_iter().zip([GZIP, SNAPPY, LZ4, ZSTD]).find(|(known, _)| *known == name)?;
        Some(Compressor { codec, encoder: Encoder::default() })
    }

    /// Compresses an uncompressed batch that has records, and sets its base offset to 0. Returns it as it is if it would
    /// not shrink, so that a batch within a size limit stays within it.
    pub fn compress(&mut self, batch: Vec<u8>) -> io::Result<Vec<u8>> {
        let (header, records) = batch.split_at(HEADER_BYTES);
        let mut compressed = header.to_vec();
        // The codec is in the lowest bits of the attributes.
        compressed[CRC_END + 1] |= self.codec as u8;
        let blocks = records.chunks(BLOCK_BYTES);
        let count = blocks.len();
        for (index, bytes) in blocks.enumerate() {
            let block = Block { bytes, is_first: index == 0, is_last: index + 1 == count };
            self.encoder.put(self.codec, Effort::Default, block, &mut compressed)?;
        }
        end_batch(&mut compressed, Offset(0));
        Ok(if compressed.len() < batch.len() { compressed } else { batch })
    }
}

/// Buffers and codec state that are reused from one batch to the next. It allocates on first use.
#[derive(Default)]
pub struct Encoder {
    /// For the default effort, and for the highest.
    gzip: [Option<Deflate>; 2],
    snappy: Option<snap::raw::Encoder>,
    zstd: Option<CCtx<'static>>,
    buffer: Vec<u8>,
}

impl Encoder {
    /// Compresses a block and appends it to `out`. All blocks of a batch need the same codec and effort. A first block
    /// abandons the batch before it.
    pub fn put(&mut self, codec: i16, effort: Effort, block: Block<'_>, out: &mut Vec<u8>) -> io::Result<()> {
        assert!(block.bytes.len() <= BLOCK_BYTES, "a block has {} bytes", block.bytes.len());
        self.buffer.resize(CHUNK_BYTES, 0);
        match codec {
            GZIP => self.gzip(effort, block, out),
            SNAPPY => self.snappy(block, out),
            LZ4 => Self::lz4(effort, block, out),
            ZSTD => self.zstd(effort, block, out),
            _ => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    fn gzip(&mut self, effort: Effort, block: Block<'_>, out: &mut Vec<u8>) -> io::Result<()> {
        // Level 9 of `zlib-rs` compresses JSON and text less than its level 8, which does as well as zlib at 9.
        let (state, level) = if effort == Effort::Default { (&mut self.gzip[0], 6) } else { (&mut self.gzip[1], 8) };
        let deflate = state.get_or_insert_with(|| Deflate::new(level, true, GZIP_WINDOW_BITS));
        if block.is_first {
            deflate.reset();
        }
        let flush = if block.is_last { DeflateFlush::Finish } else { DeflateFlush::NoFlush };
        let mut input = block.bytes;
        loop {
            let read_before = deflate.total_in();
            let written_before = deflate.total_out();
            let status = deflate.compress(input, &mut self.buffer, flush);
            let status = status.map_err(|error| io::Error::other(error.as_str()))?;
            input = &input[(deflate.total_in() - read_before) as usize..];
            out.put_slice(&self.buffer[..(deflate.total_out() - written_before) as usize]);
            if status == Status::StreamEnd || input.is_empty() && !block.is_last {
                return Ok(());
            }
        }
    }

    fn snappy(&mut self, block: Block<'_>, out: &mut Vec<u8>) -> io::Result<()> {
        if block.is_whole_batch() {
            return self.raw_snappy(block.bytes, out);
        }
        if block.is_first {
            out.put_slice(FRAMED_SNAPPY);
            // The version, and the oldest version that can read the stream.
            out.put_slice(&[0, 0, 0, 1, 0, 0, 0, 1]);
        }
        if !block.bytes.is_empty() {
            let prefix = out.len();
            out.put_u32(0);
            self.raw_snappy(block.bytes, out)?;
            let length = (out.len() - prefix - 4) as u32;
            (&mut out[prefix..]).put_u32(length);
        }
        Ok(())
    }

    fn raw_snappy(&mut self, bytes: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
        let start = out.len();
        out.resize(start + snap::raw::max_compress_len(bytes.len()), 0);
        let written = self.snappy.get_or_insert_with(snap::raw::Encoder::new).compress(bytes, &mut out[start..])?;
        out.truncate(start + written);
        Ok(())
    }

    /// Writes the frame itself, because that of `lz4_flex` owns its output and allocates its buffers for each batch.
    fn lz4(effort: Effort, block: Block<'_>, out: &mut Vec<u8>) -> io::Result<()> {
        // The sizes 4 to 7 stand for 64 KiB, 256 KiB, 1 MiB and 4 MiB. Consumers allocate that much for each batch.
        let size = match effort {
            Effort::Default => 4,
            _ if block.is_whole_batch() => (4..7).find(|size| block.bytes.len() <= 256 << (2 * size)).unwrap_or(7),
            _ => 7u8,
        };
        if block.is_first {
            let descriptor = [lz4::FIXED_FLAGS | lz4::INDEPENDENT_BLOCKS, size << 4];
            out.put_u32_le(lz4::MAGIC);
            out.put_slice(&descriptor);
            out.put_u8((XxHash32::oneshot(0, &descriptor) >> 8) as u8);
        }
        for bytes in block.bytes.chunks(256 << (2 * size)) {
            Self::lz4_block(bytes, out)?;
        }
        if block.is_last {
            out.put_u32_le(0);
        }
        Ok(())
    }

    /// Appends a block of a frame with its length. Stores the bytes as they are if they do not shrink.
    fn lz4_block(bytes: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
        let prefix = out.len();
        let start = prefix + size_of::<u32>();
        out.resize(start + lz4_flex::block::get_maximum_output_size(bytes.len()), 0);
        let written = lz4_flex::block::compress_into(bytes, &mut out[start..]).map_err(io::Error::other)?;

        if written < bytes.len() {
            out.truncate(start + written);
            (&mut out[prefix..]).put_u32_le(written as u32);
        } else {
            out.truncate(prefix);
            out.put_u32_le(bytes.len() as u32 | lz4::STORED);
            out.put_slice(bytes);
        }
        Ok(())
    }

    fn zstd(&mut self, effort: Effort, block: Block<'_>, out: &mut Vec<u8>) -> io::Result<()> {
        let failed = |code| io::Error::other(zstd_safe::get_error_name(code));
        let context = self.zstd.get_or_insert_with(CCtx::create);
        if block.is_first {
            context.reset(ResetDirective::SessionAndParameters).map_err(failed)?;
            for parameter in zstd_parameters(effort, block.is_whole_batch()) {
                context.set_parameter(*parameter).map_err(failed)?;
            }
        }
        let directive = if block.is_last { ZSTD_EndDirective::ZSTD_e_end } else { ZSTD_EndDirective::ZSTD_e_continue };
        let mut input = InBuffer::around(block.bytes);
        loop {
            let mut output = OutBuffer::around(self.buffer.as_mut_slice());
            let unflushed = context.compress_stream2(&mut output, &mut input, directive).map_err(failed)?;
            out.put_slice(output.as_slice());
            if input.pos() == block.bytes.len() && (unflushed == 0 || !block.is_last) {
                return Ok(());
            }
        }
    }
}

/// Returns parameters with which libzstd takes less than 40 MB. It takes less for a small batch, whose size it knows.
fn zstd_parameters(effort: Effort, is_whole_batch: bool) -> &'static [CParameter] {
    use CParameter::{ChainLog, CompressionLevel, EnableLongDistanceMatching, HashLog, WindowLog};

    // A window of 1 MiB suits the broker's small decoders, and one of 16 MiB is the most that a producer may use.
    match (effort, is_whole_batch) {
        (Effort::Default, _) => &[CompressionLevel(3), WindowLog(20)],
        (Effort::High, true) => &[CompressionLevel(9)],
        (Effort::Highest, true) => &[CompressionLevel(19), ChainLog(22), HashLog(21)],
        (Effort::High, false) => &[CompressionLevel(5), WindowLog(24), EnableLongDistanceMatching(true)],
        // Level 19 could hold the decoder, which producers need too, for minutes.
        (Effort::Highest, false) => {
            &[CompressionLevel(12), HashLog(21), WindowLog(24), EnableLongDistanceMatching(true)]
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;
    use crate::records::kafka::{Decoder, DecoderLimits};

    /// Returns runs of noise and copies of earlier bytes, with lengths and distances of every magnitude.
    fn sample(bytes: usize) -> Vec<u8> {
        let mut state = bytes as u64;
        let mut below = |end: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) as usize % end
        };
        let mut sample = vec![0];
        while sample.len() < bytes {
            let magnitudes = [below(10), below(19), below(10)].map(|bits| 1 << bits);
            let [noise, distance, length] = magnitudes.map(&mut below);
            sample.extend((0..noise / 4).map(|_| below(256) as u8));
            let start = sample.len().saturating_sub(distance + 1);
            (start..start + length).for_each(|index| sample.push(sample[index]));
        }
        sample.truncate(bytes);
        sample
    }

    /// Compresses blocks, checks that they can be decompressed, and returns the compressed size.
    fn round_trip(encoder: &mut Encoder, codec: i16, effort: Effort, blocks: &[&[u8]]) -> usize {
        let mut out = Vec::new();
        for (index, bytes) in blocks.iter().enumerate() {
            let block = Block { bytes, is_first: index == 0, is_last: index + 1 == blocks.len() };
            encoder.put(codec, effort, block, &mut out).unwrap();
        }
        let limits = DecoderLimits { block_bytes: BLOCK_BYTES, window_bytes: 1 << 20, output_bytes: usize::MAX };
        let mut plain = Vec::new();
        Decoder::new(limits).open(codec, &out, usize::MAX).read_to_end(&mut plain).unwrap();
        assert!(plain == blocks.concat(), "codec {codec} at {effort:?}");
        out.len()
    }

    #[test]
    fn every_codec_reads_back_and_gains_from_the_highest_effort() {
        let sample = sample(300_000);
        let mut encoder = Encoder::default();
        for codec in GZIP..=ZSTD {
            let mut sizes = Vec::new();
            for effort in Effort::of(codec) {
                sizes.push(round_trip(&mut encoder, codec, *effort, &[&sample]));
                round_trip(&mut encoder, codec, *effort, &[&sample[..70_000], &sample[..9], &[]]);
                (1..20).for_each(|bytes| _ = round_trip(&mut encoder, codec, *effort, &[&[7; 20][..bytes]]));
            }
            assert!(codec == SNAPPY || sizes.last() < sizes.first(), "codec {codec}: {sizes:?}");
        }
    }
}
