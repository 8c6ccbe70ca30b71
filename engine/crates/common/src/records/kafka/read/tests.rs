//! Reading and validating the records of batches, with every codec.

use std::io::Write;

use lz4_flex::frame::{BlockMode, BlockSize, FrameInfo};

use super::*;
use crate::records::kafka::{BadBatch, DecoderLimits, RecordBatch, from_payloads};
use crate::records::{Records, put_record};
use crate::types::Offset;

const LIMITS: DecoderLimits = DecoderLimits { block_bytes: 4 << 20, window_bytes: 1 << 20, output_bytes: 16 << 20 };

fn payloads(bytes: &[u8], skip: u64, max_records: u64, max_bytes: usize) -> Result<Payloads, PayloadError> {
    let limits = PayloadLimits { max_records, max_bytes, reserved_bytes: 1000 };
    super::payloads(bytes, skip, limits, &mut Decoder::new(LIMITS))
}

fn validate(batch: &[u8], decoder: &mut Decoder) -> Result<usize, BadBatch> {
    RecordBatch::parse(batch)?.validate_records(decoder, usize::MAX)
}

fn batch(records: &[&str]) -> Vec<u8> {
    let mut list = Vec::new();
    records.iter().for_each(|record| put_record(&mut list, record.as_bytes()));
    from_payloads(&list, records.len() as u64, Offset(0), 7)
}

/// Returns `batch` with its records compressed, as a producer would send it.
fn compressed(batch: &[u8], codec: u8, compress: impl FnOnce(&[u8]) -> Vec<u8>) -> Vec<u8> {
    let mut compressed = [&batch[..HEADER_BYTES], &compress(&batch[HEADER_BYTES..])].concat();
    compressed[22] |= codec;
    let length = (compressed.len() - 12) as u32;
    compressed[8..12].copy_from_slice(&length.to_be_bytes());
    let crc = crc_fast::crc32_iscsi(&compressed[21..]);
    compressed[17..21].copy_from_slice(&crc.to_be_bytes());
    compressed
}

fn read(bytes: &[u8], skip: u64, max_records: u64, max_bytes: usize) -> (Vec<String>, u64) {
    let found = payloads(bytes, skip, max_records, max_bytes).unwrap();
    let records = Records::parse(&found.list).unwrap();
    assert_eq!(records.len(), found.count);
    (records.iter().map(|record| String::from_utf8_lossy(record).into_owned()).collect(), found.next)
}

#[test]
fn payloads_are_cut_to_what_was_asked_for() {
    let two = [batch(&["a", "b", "c"]), batch(&["d", "e"])].concat();
    let all = |records: &[&str]| records.iter().map(|record| (*record).to_owned()).collect::<Vec<_>>();
    assert_eq!(read(&two, 0, 100, 100), (all(&["a", "b", "c", "d", "e"]), 5));
    assert_eq!(read(&two, 2, 2, 100), (all(&["c", "d"]), 4));
    assert_eq!(read(&two, 1, 100, 11), (all(&["b", "c"]), 3));
    assert_eq!(read(&two, 4, 100, 0), (all(&["e"]), 5), "one at least");
    assert_eq!(read(&two, 5, 100, 100), (all(&[]), 5));
}

#[test]
fn an_offset_gap_ends_a_read_and_is_skipped_by_the_next() {
    // A batch that spans four offsets but holds only the first two records.
    let mut holey = batch(&["a", "b"]);
    holey[26] = 3;
    let both = [holey, batch(&["e"])].concat();
    assert_eq!(read(&both, 0, 100, 100), (vec!["a".into(), "b".into()], 2));
    assert_eq!(read(&both, 2, 100, 100), (vec!["e".into()], 5));
}

#[test]
fn records_before_an_undecodable_batch_are_returned() {
    let bad = compressed(&batch(&["c"]), 1, |_| b"no gzip".to_vec());
    let both = [batch(&["a", "b"]), bad].concat();
    assert_eq!(read(&both, 0, 100, 100), (vec!["a".into(), "b".into()], 2));
    assert!(payloads(&both, 2, 100, 100).is_err());
}

#[test]
fn an_invalid_offset_delta_is_clamped_to_its_batch() {
    let mut wrong = batch(&["a"]);
    // The offset delta follows the length, attributes and time delta.
    wrong[HEADER_BYTES + 3] = 0x7e;
    assert_eq!(read(&wrong, 0, 100, 100), (vec!["a".into()], 1));
}

fn numbered(count: usize) -> Vec<String> {
    (0..count).map(|n| format!("record {n} of a batch that is worth it")).collect()
}

/// Returns a batch of `records` for every codec and framing that clients use.
fn with_every_codec(records: &[String]) -> [Vec<u8>; 8] {
    let plain = batch(&records.iter().map(String::as_str).collect::<Vec<_>>());
    let gzip = |bytes: &[u8]| {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    };
    let snappy = |bytes: &[u8]| snap::raw::Encoder::new().compress_vec(bytes).unwrap();
    let framed_snappy = |bytes: &[u8]| {
        let mut out = b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01".to_vec();
        for block in bytes.chunks(32 << 10).map(snappy) {
            out.extend_from_slice(&(block.len() as u32).to_be_bytes());
            out.extend_from_slice(&block);
        }
        out
    };
    let lz4 = |bytes: &[u8]| {
        let mut encoder = lz4_flex::frame::FrameEncoder::new(Vec::new());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    };
    let linked_lz4 = |bytes: &[u8]| {
        let info = FrameInfo::new().block_mode(BlockMode::Linked).block_size(BlockSize::Max64KB);
        let info = info.block_checksums(true).content_checksum(true).content_size(Some(bytes.len() as u64));
        let mut encoder = lz4_flex::frame::FrameEncoder::with_frame_info(info, Vec::new());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    };
    let zstd = |bytes: &[u8]| ruzstd::encoding::compress_to_vec(bytes, ruzstd::encoding::CompressionLevel::Fastest);
    [
        compressed(&plain, 1, gzip),
        compressed(&plain, 2, snappy),
        compressed(&plain, 2, framed_snappy),
        compressed(&plain, 3, lz4),
        compressed(&plain, 3, linked_lz4),
        compressed(&plain, 4, zstd),
        compressed(&plain, 1, |bytes| bytes.chunks(50_000).flat_map(gzip).collect()),
        compressed(&plain, 4, |bytes| bytes.chunks(50_000).flat_map(zstd).collect()),
    ]
}

#[test]
fn every_codec_is_read() {
    let records = numbered(2000);
    for (index, batch) in with_every_codec(&records).iter().enumerate() {
        assert_eq!(read(batch, 0, u64::MAX, usize::MAX), (records.clone(), 2000), "codec {index}");
    }
}

#[test]
fn one_decoder_validates_batches_of_every_codec_in_turn_and_rejects_every_truncation() {
    let mut decoder = Decoder::new(LIMITS);
    for (index, (small, large)) in
        with_every_codec(&numbered(3)).iter().zip(with_every_codec(&numbered(5000))).enumerate()
    {
        assert!(validate(&large, &mut decoder).is_ok(), "codec {index}");
        for end in 0..small.len() - HEADER_BYTES {
            let truncated = compressed(small, 0, |bytes| bytes[..end].to_vec());
            assert_eq!(validate(&truncated, &mut decoder), Err(BadBatch::WrongRecords), "codec {index}, {end} bytes");
        }
        assert!(validate(small, &mut decoder).is_ok(), "codec {index}");
    }
}

#[test]
fn a_decoder_fails_at_its_limits() {
    for batch in with_every_codec(&numbered(2000)) {
        for limits in [DecoderLimits::default(), DecoderLimits { output_bytes: 10_000, ..LIMITS }] {
            let mut decoder = Decoder::new(limits);
            assert_eq!(validate(&batch, &mut decoder), Err(BadBatch::TooLarge));
            assert!(decoder.has_failed());
        }
    }
}

#[test]
fn a_record_is_not_materialized_until_memory_is_reserved_for_it() {
    for batch in with_every_codec(&["x".repeat(2000), "small".to_owned()]) {
        assert!(matches!(payloads(&batch, 0, 10, 100), Err(PayloadError::TooLarge(2004))));
        assert_eq!(read(&batch, 1, 10, 100), (vec!["small".into()], 2), "skipping it needs no memory");
    }
}

/// Readers must survive arbitrary stored bytes. Set `FUZZ_CASES=10000000` for a thorough run.
#[test]
fn reading_a_corrupt_batch_terminates_without_a_panic() {
    let cases = std::env::var("FUZZ_CASES").ok().and_then(|cases| cases.parse().ok()).unwrap_or(5_000);
    let batches = with_every_codec(&numbered(20));
    let mut state = 1_u64;
    // xorshift: Marsaglia, 2003.
    let mut below = |end: usize| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        (state % end as u64) as usize
    };
    for case in 0..cases {
        let mut batch = batches[below(batches.len())].clone();
        for _ in 0..=below(3) {
            let at = HEADER_BYTES + below(batch.len() - HEADER_BYTES);
            batch[at] = [0, 0x7f, 0x80, 0xff, batch[at] ^ 1, batch[at] ^ 0x10][below(6)];
        }
        let found = std::panic::catch_unwind(|| payloads(&batch, 0, 100, 1 << 20));
        let found = found.unwrap_or_else(|_| panic!("case {case}: {batch:02x?}"));
        assert!(found.is_err() || Records::parse(&found.unwrap().list).is_ok(), "case {case}");
    }
}
