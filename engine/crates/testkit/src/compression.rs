//! Data and an encoder for batches that a producer compresses better than the broker can.

use bytes::{BufMut, Bytes};
use walrus_common::records::kafka::HEADER_BYTES;

/// The codec id of snappy.
pub const SNAPPY: u8 = 2;

/// Returns numbers that look random.
pub fn noise(mut state: u64) -> impl Iterator<Item = u64> {
    std::iter::repeat_with(move || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        state >> 32
    })
}

/// Compresses with snappy, and copies whatever repeats the bytes `distance` earlier, however far back that is.
/// franz-go's encoder finds such copies too.
pub fn far_snappy(plain: &[u8], distance: usize) -> Vec<u8> {
    let mut out: Vec<u8> = (0..4).map(|index| (plain.len() >> (7 * index)) as u8 | 0x80).collect();
    out[3] &= 0x7f;
    for (start, piece) in (0usize..).step_by(60).zip(plain.chunks(60)) {
        let length = (piece.len() as u8 - 1) << 2;
        if start.checked_sub(distance).is_some_and(|earlier| plain[earlier..].starts_with(piece)) {
            out.put_u8(length | 3);
            out.put_u32_le(distance as u32);
        } else {
            out.put_u8(length);
            out.put_slice(piece);
        }
    }
    out
}

/// Returns the header of an uncompressed `batch`, followed by `records` that are compressed with `codec`.
pub fn with_records(batch: &[u8], codec: u8, records: &[u8]) -> Bytes {
    let mut batch = [&batch[..HEADER_BYTES], records].concat();
    let length = batch.len() as u32 - 12;
    batch[8..12].copy_from_slice(&length.to_be_bytes());
    batch[22] |= codec;
    let crc = crc_fast::crc32_iscsi(&batch[21..]);
    batch[17..21].copy_from_slice(&crc.to_be_bytes());
    batch.into()
}
