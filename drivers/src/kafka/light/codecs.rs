//! Finds out how a topic's batches are compressed, which librdkafka does not tell its caller.
//!
//! librdkafka silently sends a batch uncompressed if it believes that the broker lacks the codec, and a broker may be
//! set to recompress. A row would then be measured under the name of a codec that it did not use.

use bytes::BufMut;
use walrus_common::records::kafka::batches;

use super::link::Link;
use super::wire::{self, CRC_END, Failure, Reader};
use crate::{Codec, DriverError};

/// The first version of `Fetch` with which a broker may return zstd (KIP-110).
const FETCH: (i16, i16) = (wire::FETCH.0, 10);
const FETCH_BYTES: i32 = 4 << 20;
/// The bits of a batch's attributes that name its codec.
const CODEC_BITS: i64 = 0b111;

/// The part of a partition that has been read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Scan {
    /// The offset of the next batch.
    offset: i64,
    /// Records in batches that have the wanted codec.
    compressed: u64,
}

/// Counts the records in batches of `codec`. The topic must have one partition, which starts at offset 0.
pub(in crate::kafka) fn count_compressed(bootstrap: &str, topic: &str, codec: Codec) -> Result<u64, DriverError> {
    let mut link = Link::new(bootstrap, topic);
    let mut scan = Scan::default();
    loop {
        let next = link.call(&request(topic, scan.offset), |response| scan.advance(records(response)?, codec))?;
        if next == scan {
            return Ok(scan.compressed);
        }
        scan = next;
    }
}

fn request(topic: &str, offset: i64) -> Vec<u8> {
    let mut out = Vec::new();
    wire::begin_request(&mut out, FETCH);
    out.put_i32(-1); // Not a replica.
    out.put_i32(0); // The longest wait.
    out.put_i32(0); // The smallest response.
    out.put_i32(FETCH_BYTES);
    out.put_u8(0); // Read uncommitted.
    out.put_i32(0); // No fetch session,
    out.put_i32(-1); // and none is wanted.
    wire::put_partition(&mut out, topic);
    out.put_i32(-1); // No leader epoch.
    out.put_i64(offset);
    out.put_i64(-1); // Only followers send a log start offset.
    out.put_i32(FETCH_BYTES);
    out.put_i32(0); // No forgotten topics.
    wire::end_request(&mut out);
    out
}

/// Returns the batches in the response to [`request`].
fn records(mut response: Reader<'_>) -> Result<&[u8], Failure> {
    let _throttle_ms = response.int::<4>()?;
    response.code()?;
    let _session_id = response.int::<4>()?;
    response.partition()?;
    let _watermarks = response.bytes(24)?;
    let aborted_transactions = response.int::<4>()?;
    response.bytes(16 * aborted_transactions)?;
    let length = response.int::<4>()?;
    response.bytes(length)
}

impl Scan {
    fn advance(mut self, records: &[u8], codec: Codec) -> Result<Scan, Failure> {
        for (header, batch) in batches(records) {
            let attributes = Reader(&batch[CRC_END..]).int::<2>()?;
            if attributes & CODEC_BITS == codec as i64 {
                self.compressed += header.span();
            }
            self.offset = header.base_offset + header.span() as i64;
        }
        Ok(self)
    }
}
