//! Compresses the JSON of Raft entries and snapshots when it is long.
//!
//! ```text
//! short     the JSON itself
//! long      ┌──────┬──────────┬───────────┐
//!           │ 0x01 │ length   │ LZ4 block │   `length` of the JSON, u32, little-endian
//!           └──────┴──────────┴───────────┘
//! ```
//! The metadata of thousands of partitions is repetitive and shrinks about tenfold. The two forms are unambiguous,
//! because no JSON starts with 0x01.

use std::borrow::Cow;
use std::io;

use serde::Serialize;
use walrus_common::platform::allocator::transient_buffer;

/// First byte of the compressed form.
const TAG: u8 = 1;
/// The highest compression ratio that LZ4 can reach.
const RATIO_MAX: usize = 255;
/// Shorter JSON is stored uncompressed.
const COMPRESS_BYTES_MIN: usize = 1024;

/// Compresses JSON if it is long enough to benefit.
pub(crate) fn pack(json: Vec<u8>) -> Vec<u8> {
    if json.len() < COMPRESS_BYTES_MIN {
        return json;
    }
    let mut packed = vec![TAG];
    packed.extend(lz4_flex::block::compress_prepend_size(&json));
    packed
}

/// Serializes and compresses a value that may take many megabytes. It uses transient buffers, so that the allocator
/// does not retain that memory afterwards.
pub(crate) fn pack_large(value: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut json = transient_buffer(0);
    json.clear();
    serde_json::to_writer(&mut json, value)?;
    let length = u32::try_from(json.len()).map_err(io::Error::other)?;
    let mut block = transient_buffer(lz4_flex::block::get_maximum_output_size(json.len()));
    let block_bytes = lz4_flex::block::compress_into(&json, &mut block).map_err(io::Error::other)?;
    Ok([&[TAG][..], &length.to_le_bytes()[..], &block[..block_bytes]].concat())
}

/// Reverses [`pack`] and [`pack_large`].
pub(crate) fn unpack(packed: &[u8]) -> io::Result<Cow<'_, [u8]>> {
    // Validate the length before allocating, because it may come from another node.
    if unpacked_bytes(packed) > packed.len().saturating_mul(RATIO_MAX) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "compressed JSON has an impossible length"));
    }
    match packed.split_first() {
        Some((&TAG, block)) => {
            lz4_flex::block::decompress_size_prepended(block).map(Cow::Owned).map_err(io::Error::other)
        }
        _ => Ok(Cow::Borrowed(packed)),
    }
}

/// Returns the length of the uncompressed JSON.
pub(crate) fn unpacked_bytes(packed: &[u8]) -> usize {
    match packed {
        [TAG, a, b, c, d, ..] => u32::from_le_bytes([*a, *b, *c, *d]) as usize,
        _ => packed.len(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_round_trips() {
        for json in [b"{}".to_vec(), br#"{"id":7}"#.repeat(1000)] {
            let packed = pack(json.clone());
            assert_eq!(unpack(&packed).unwrap(), json);
            assert_eq!(unpacked_bytes(&packed), json.len());
            assert!(json.len() < COMPRESS_BYTES_MIN || packed.len() < json.len() / 10);
        }
    }

    #[test]
    fn a_large_value_is_packed_in_the_same_format() {
        let value = vec!["a segment"; 1000];
        assert_eq!(unpack(&pack_large(&value).unwrap()).unwrap(), serde_json::to_vec(&value).unwrap());
    }

    #[test]
    fn truncated_input_is_an_error() {
        let packed = pack(br#"{"id":7}"#.repeat(1000));
        assert!(unpack(&packed[..packed.len() / 2]).is_err());
        assert!(unpack(&packed[..3]).is_err());
    }

    #[test]
    fn an_impossible_length_is_rejected_before_allocating() {
        let mut packed = pack(br#"{"id":7}"#.repeat(1000));
        packed[1..5].copy_from_slice(&u32::MAX.to_le_bytes());
        assert_eq!(unpack(&packed).unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
}
