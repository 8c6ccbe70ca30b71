//! JSON as it is kept: compressed if it is long.
//!
//! ```text
//! short     the JSON itself
//! long      ┌──────┬──────────┬───────────┐
//!           │ 0x01 │ length   │ LZ4 block │   `length` of the JSON, u32, little-endian
//!           └──────┴──────────┴───────────┘
//! ```
//! What is said of thousands of partitions differs in a few numbers: it becomes ten times as short. No JSON begins
//! with 0x01.

use std::borrow::Cow;
use std::io;

/// The first byte of what is compressed.
const TAG: u8 = 1;
/// LZ4 makes nothing shorter than by this factor.
const RATIO_MAX: usize = 255;
/// Shorter JSON stays as it is.
const LONG: usize = 1024;

/// Compresses JSON, if that is worth it.
pub(crate) fn pack(json: Vec<u8>) -> Vec<u8> {
    if json.len() < LONG {
        return json;
    }
    let mut packed = vec![TAG];
    packed.extend(lz4_flex::block::compress_prepend_size(&json));
    packed
}

/// The JSON again.
pub(crate) fn unpack(packed: &[u8]) -> io::Result<Cow<'_, [u8]>> {
    // Before so much memory is taken: the length may come from another node.
    if unpacked_bytes(packed) > packed.len().saturating_mul(RATIO_MAX) {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "packed JSON cannot be as long as it says"));
    }
    match packed.split_first() {
        Some((&TAG, block)) => {
            lz4_flex::block::decompress_size_prepended(block).map(Cow::Owned).map_err(io::Error::other)
        }
        _ => Ok(Cow::Borrowed(packed)),
    }
}

/// Bytes of the JSON.
pub(crate) fn unpacked_bytes(packed: &[u8]) -> usize {
    match packed {
        [TAG, a, b, c, d, ..] => u32::from_le_bytes([*a, *b, *c, *d]) as usize,
        _ => packed.len(),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn json_comes_back_as_it_was() {
        for json in [b"{}".to_vec(), br#"{"id":7}"#.repeat(1000)] {
            let packed = pack(json.clone());
            assert_eq!(unpack(&packed).unwrap(), json);
            assert_eq!(unpacked_bytes(&packed), json.len());
            assert!(json.len() < LONG || packed.len() < json.len() / 10);
        }
    }

    #[test]
    fn what_is_cut_is_an_error() {
        let packed = pack(br#"{"id":7}"#.repeat(1000));
        assert!(unpack(&packed[..packed.len() / 2]).is_err());
        assert!(unpack(&packed[..3]).is_err());
    }

    #[test]
    fn a_length_that_cannot_be_takes_no_memory() {
        let mut packed = pack(br#"{"id":7}"#.repeat(1000));
        packed[1..5].copy_from_slice(&u32::MAX.to_le_bytes());
        assert_eq!(unpack(&packed).unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
}
