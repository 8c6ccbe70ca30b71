//! The file of one partition: a sequence of frames, each with one [`Chunk`] as the broker sent it.
//!
//! ```text
//! 0        4        8              16           24
//! │ CRC32C │ length │ start offset │ end offset │ `length` bytes of Kafka record batches
//! ```
//! Integers are big-endian. The checksum covers the rest of the frame, including the base offsets of the batches,
//! which their own checksums omit.

use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::path::Path;

use bytes::{Buf, BufMut, Bytes};
use serde::{Deserialize, Serialize};

use super::{at, width};
use crate::failure::Failure;
use crate::records::reader::{Chunk, ChunkDecoder};

const CHECKSUM_BYTES: usize = 4;
const HEADER_BYTES: usize = 24;

/// What the frames of a file add up to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Summary {
    pub(super) bytes: u64,
    pub(super) records: u64,
    /// The number of offsets that the frames cover, including offset gaps.
    pub(super) offsets: u64,
    /// The end offset of the last frame.
    pub(super) next_offset: i64,
    /// The checksums of the frames, chained in order.
    checksum: u32,
}

impl Summary {
    fn add(&mut self, frame: &[u8], chunk: &Chunk, decoder: &mut ChunkDecoder) -> Result<(), Failure> {
        self.records += decoder.count(chunk)?;
        self.bytes += frame.len() as u64;
        self.offsets += width(&chunk.offsets);
        self.next_offset = chunk.offsets.end;
        self.checksum = crc_fast::crc32_iscsi(&[&self.checksum.to_be_bytes(), &frame[..CHECKSUM_BYTES]].concat());
        Ok(())
    }
}

/// Appends a frame to the file that `summary` describes, without an fsync. The file is not kept open, because a topic
/// can have more partitions than a process has descriptors.
pub(super) fn append(
    path: &Path,
    summary: &mut Summary,
    chunk: &Chunk,
    decoder: &mut ChunkDecoder,
) -> Result<(), Failure> {
    let mut frame = Vec::with_capacity(HEADER_BYTES + chunk.batches.len());
    frame.put_u32(0);
    frame.put_u32(chunk.batches.len() as u32);
    frame.put_i64(chunk.offsets.start);
    frame.put_i64(chunk.offsets.end);
    frame.put_slice(&chunk.batches);
    let checksum = crc_fast::crc32_iscsi(&frame[CHECKSUM_BYTES..]);
    frame[..CHECKSUM_BYTES].copy_from_slice(&checksum.to_be_bytes());
    File::options()
        .create(true)
        .append(true)
        .open(path)
        .and_then(|mut file| file.write_all(&frame))
        .map_err(at(path))?;
    summary.add(&frame, chunk, decoder)
}

/// Cuts the file to `bytes`, if it exists, and fsyncs it.
pub(super) fn truncate_and_sync(path: &Path, bytes: u64) -> Result<(), Failure> {
    match File::options().write(true).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound && bytes == 0 => Ok(()),
        file => file.and_then(|file| file.set_len(bytes).and_then(|()| file.sync_all())).map_err(at(path)),
    }
}

/// Calls `visit` with each chunk and its number of records, up to the first frame that is torn or corrupt. Returns the
/// summary of those chunks. A missing file has none.
pub(super) fn scan(
    path: &Path,
    partition: usize,
    mut visit: impl FnMut(&Chunk, u64) -> Result<(), Failure>,
) -> Result<Summary, Failure> {
    let mut summary = Summary::default();
    let mut decoder = ChunkDecoder::new();
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(summary),
        file => file.map_err(at(path))?,
    };

    let file_bytes = file.metadata().map_err(at(path))?.len();
    let mut file = BufReader::new(file);
    while let Some(frame) = read_frame(&mut file, file_bytes - summary.bytes).map_err(at(path))? {
        let mut fields = &frame[8..HEADER_BYTES];
        let offsets = fields.get_i64()..fields.get_i64();
        let chunk = Chunk { partition: partition as i32, offsets, batches: frame.slice(HEADER_BYTES..) };
        let before = summary.records;
        summary.add(&frame, &chunk, &mut decoder)?;
        visit(&chunk, summary.records - before)?;
    }
    Ok(summary)
}

/// Reads the next frame. Returns `None` unless the `bytes_left` in the file begin with a valid one.
fn read_frame(file: &mut impl Read, bytes_left: u64) -> io::Result<Option<Bytes>> {
    let Some(body_bytes_max) = bytes_left.checked_sub(HEADER_BYTES as u64) else { return Ok(None) };
    let mut frame = vec![0; HEADER_BYTES];
    file.read_exact(&mut frame)?;

    let mut fields = &frame[..];
    let checksum = fields.get_u32();
    let body_bytes = fields.get_u32();
    if u64::from(body_bytes) > body_bytes_max {
        return Ok(None);
    }

    frame.resize(HEADER_BYTES + body_bytes as usize, 0);
    file.read_exact(&mut frame[HEADER_BYTES..])?;
    Ok((crc_fast::crc32_iscsi(&frame[CHECKSUM_BYTES..]) == checksum).then(|| frame.into()))
}
