//! Streaming compression, for the batches that compaction has removed records from.
//!
//! Each codec is written in the form that Kafka's Java producer uses, which every consumer therefore reads: one gzip
//! member, framed snappy, one lz4 frame of independent 64 KiB blocks, or one zstd frame.

use std::io::{self, BufRead, Read, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::BufMut;
use lz4_flex::frame::{BlockSize, FrameEncoder, FrameInfo};
use ruzstd::encoding::CompressionLevel;
use zlib_rs::{Deflate, DeflateFlush, Status};

use super::{CHUNK_BYTES, FRAMED_SNAPPY, GZIP, GZIP_WINDOW_BITS, LZ4, SNAPPY, ZSTD};

/// Lower than the usual 6, because compaction may compress the same records many times.
const GZIP_LEVEL: i32 = 3;
/// The block size of Java's snappy stream.
const SNAPPY_BLOCK_BYTES: usize = 32 << 10;

/// Buffers and codec state that are reused from one batch to the next. It allocates on first use.
#[derive(Default)]
pub struct Encoder {
    gzip: Option<Deflate>,
    snappy: Option<snap::raw::Encoder>,
    buffer: Vec<u8>,
}

impl Encoder {
    /// Compresses `input` and appends it to `out`. Fails with [`io::ErrorKind::FileTooLarge`] before `out` exceeds
    /// `out_bytes_max`.
    pub(in super::super) fn compress(
        &mut self,
        codec: i16,
        input: &mut impl BufRead,
        out: &mut Vec<u8>,
        out_bytes_max: usize,
    ) -> io::Result<()> {
        let out = Bounded { out, bytes_max: out_bytes_max };
        self.buffer.resize(CHUNK_BYTES, 0);
        match codec {
            GZIP => self.gzip(input, out),
            SNAPPY => self.snappy(input, out),
            LZ4 => lz4(input, out),
            ZSTD => zstd(input, out),
            _ => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    fn gzip(&mut self, input: &mut impl BufRead, mut out: Bounded<'_>) -> io::Result<()> {
        let deflate = self.gzip.get_or_insert_with(|| Deflate::new(GZIP_LEVEL, true, GZIP_WINDOW_BITS));
        deflate.reset();
        loop {
            let (chunk, before) = (input.fill_buf()?, (deflate.total_in(), deflate.total_out()));
            let flush = if chunk.is_empty() { DeflateFlush::Finish } else { DeflateFlush::NoFlush };
            let status = deflate.compress(chunk, &mut self.buffer, flush);
            let status = status.map_err(|error| io::Error::other(error.as_str()))?;
            input.consume((deflate.total_in() - before.0) as usize);
            out.write_all(&self.buffer[..(deflate.total_out() - before.1) as usize])?;
            if status == Status::StreamEnd {
                return Ok(());
            }
        }
    }

    fn snappy(&mut self, input: &mut impl BufRead, mut out: Bounded<'_>) -> io::Result<()> {
        let snappy = self.snappy.get_or_insert_with(snap::raw::Encoder::new);
        out.write_all(FRAMED_SNAPPY)?;
        // The version, and the oldest version that can read the stream.
        out.write_all(&[0, 0, 0, 1, 0, 0, 0, 1])?;
        loop {
            let chunk = input.fill_buf()?;
            let read = chunk.len().min(SNAPPY_BLOCK_BYTES);
            if read == 0 {
                return Ok(());
            }
            let written = snappy.compress(&chunk[..read], &mut self.buffer)?;
            input.consume(read);
            out.write_all(&(written as u32).to_be_bytes())?;
            out.write_all(&self.buffer[..written])?;
        }
    }
}

fn lz4(input: &mut impl BufRead, out: Bounded<'_>) -> io::Result<()> {
    let mut frame = FrameEncoder::with_frame_info(FrameInfo::new().block_size(BlockSize::Max64KB), out);
    while let chunk @ [_, ..] = input.fill_buf()? {
        let read = chunk.len();
        frame.write_all(chunk)?;
        input.consume(read);
    }
    Ok(frame.try_finish()?)
}

fn zstd(input: &mut impl BufRead, out: Bounded<'_>) -> io::Result<()> {
    let (mut input, mut out) = (Deferred { inner: input, result: Ok(()) }, Deferred { inner: out, result: Ok(()) });
    // One batch must not end the compaction of all partitions.
    catch_unwind(AssertUnwindSafe(|| ruzstd::encoding::compress(&mut input, &mut out, CompressionLevel::Fastest)))
        .map_err(|_| io::Error::other("the zstd encoder panicked"))?;
    input.result.and(out.result)
}

/// A buffer with a size limit.
struct Bounded<'a> {
    out: &'a mut Vec<u8>,
    bytes_max: usize,
}

impl Write for Bounded<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.out.len() + bytes.len() > self.bytes_max {
            return Err(io::Error::new(
                io::ErrorKind::FileTooLarge,
                "the batch grows too much when it is recompressed",
            ));
        }
        self.out.put_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Keeps the errors of a stream for later, because the zstd encoder has no way to return them.
struct Deferred<T> {
    inner: T,
    result: io::Result<()>,
}

impl<T: Read> Read for Deferred<T> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.inner.read(out).or_else(|error| {
            self.result = Err(error);
            Ok(0)
        })
    }
}

impl<T: Write> Write for Deferred<T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.result.is_ok() {
            self.result = self.inner.write_all(bytes);
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
