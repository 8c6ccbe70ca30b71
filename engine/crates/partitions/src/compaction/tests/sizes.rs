//! However well a producer has compressed a batch, a pass removes records from it, and keeps its size in bounds.

use std::io::Write;

use bytes::Bytes;
use kafka_protocol::records::Record;
use lz4_flex::frame::{BlockSize, FrameEncoder, FrameInfo};
use walrus_common::records::kafka::{self, Header};
use walrus_common::types::Offset;
use walrus_testkit::compression::{far_snappy, noise};

use super::batches::{encode_with, record};
use super::records::{Rules, compact, contents, records_of};

/// Returns records of an idempotent producer with these values. The last one replaces the first.
fn records(values: Vec<Bytes>) -> Vec<Record> {
    let keys = values.len() as i64 - 1;
    let keyed =
        |(offset, value): (i64, Bytes)| record(offset, Some((offset % keys).to_string().into()), Some(value), 1);
    (0..).zip(values).map(keyed).map(|record| Record { producer_id: 5, producer_epoch: 0, ..record }).collect()
}

fn orders(count: u64) -> Vec<Record> {
    let item = |number: u64| format!(r#"{{"sku":{},"price":{},"currency":"USD"}}"#, number % 300, number % 97 * 25);
    let order = |id| format!(r#"{{"id":{id},"items":[{}]}}"#, noise(id).take(6).map(item).collect::<String>());
    records((0..count).map(|id| order(id).into()).collect())
}

/// Returns records that all have the same incompressible value.
fn documents(count: usize, bytes: usize) -> Vec<Record> {
    records(vec![noise(1).take(bytes).map(|number| number as u8).collect(); count])
}

fn gzip(plain: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
    encoder.write_all(plain).and_then(|()| encoder.finish()).expect("writes to memory")
}

fn lz4(plain: &[u8]) -> Vec<u8> {
    let mut encoder = FrameEncoder::with_frame_info(FrameInfo::new().block_size(BlockSize::Max4MB), Vec::new());
    encoder.write_all(plain).expect("writes to memory");
    encoder.finish().expect("writes to memory")
}

fn snappy(plain: &[u8]) -> Vec<u8> {
    snap::raw::Encoder::new().compress_vec(plain).expect("writes to memory")
}

fn zstd(level: i32, window_log: u32) -> impl Fn(&[u8]) -> Vec<u8> {
    move |plain| {
        let mut encoder = zstd::bulk::Compressor::new(level).expect("the level exists");
        encoder.window_log(window_log).expect("the window is valid");
        encoder.long_distance_matching(window_log > 21).expect("the mode exists");
        encoder.compress(plain).expect("writes to memory")
    }
}

/// Removes the first record from a batch. Returns the size of the batch, and the headers of what replaces it.
#[track_caller]
fn thin(records: &[Record], codec: u8, compress: impl FnOnce(&[u8]) -> Vec<u8>) -> (usize, Vec<Header>) {
    let batch = encode_with(records, codec, compress);
    let mut rules = Rules::first_pass(records.len() as u64);
    rules.listed = vec![Offset(0)];
    let (output, _) = compact(&batch, rules);
    assert!(contents(&records_of(&output)) == contents(&records[1..]), "codec {codec}: the records differ");
    assert!(kafka::batches(&output).all(|(_, batch)| batch[22] == codec));
    (batch.len(), kafka::batches(&output).map(|(header, _)| header).collect())
}

#[track_caller]
fn assert_no_growth(records: &[Record], codec: u8, compress: impl FnOnce(&[u8]) -> Vec<u8>) {
    let (before, headers) = thin(records, codec, compress);
    let after: Vec<usize> = headers.iter().map(|header| header.total_bytes).collect();
    assert!(matches!(after[..], [after] if after <= before), "codec {codec}: {before} bytes became {after:?}");
}

#[test]
fn a_batch_that_loses_one_record_does_not_grow() {
    for orders in [orders(25), orders(400)] {
        assert_no_growth(&orders, 1, gzip);
        assert_no_growth(&orders, 2, snappy);
        assert_no_growth(&orders, 3, lz4);
        assert_no_growth(&orders, 4, zstd(3, 21));
        assert_no_growth(&orders, 4, zstd(15, 21));
    }
}

#[test]
fn a_batch_of_similar_documents_does_not_grow() {
    assert_no_growth(&documents(9, 40_000), 3, lz4);
    assert_no_growth(&documents(5, 150_000), 4, zstd(3, 21));
}

#[test]
fn a_snappy_batch_with_distant_copies_grows_to_about_its_uncompressed_size() {
    let (before, headers) = thin(&documents(5, 150_000), 2, |plain| far_snappy(plain, plain.len() / 5));
    let after: Vec<usize> = headers.iter().map(|header| header.total_bytes).collect();
    assert!(matches!(after[..], [after] if before < after && after < 4 * 151_000), "{before} bytes became {after:?}");
}

#[test]
#[ignore = "slow"]
fn a_batch_of_several_blocks_does_not_grow() {
    let orders = orders(20_000);
    assert_no_growth(&orders, 1, gzip);
    assert_no_growth(&orders, 2, snappy);
    assert_no_growth(&orders, 3, lz4);
    assert_no_growth(&orders, 4, zstd(7, 21));
    assert_no_growth(&documents(100, 150_000), 4, zstd(3, 21));
    assert_no_growth(&documents(4, 5_000_000), 4, zstd(3, 24));
}

#[test]
#[ignore = "slow"]
fn a_batch_that_must_grow_is_split_and_its_producer_can_continue() {
    let (before, headers) = thin(&documents(6, 4_500_000), 2, |plain| far_snappy(plain, plain.len() / 6));
    let spans: Vec<_> = headers.iter().map(|header| (header.base_offset, header.span())).collect();
    assert_eq!(spans, [(0, 4), (4, 2)]);
    assert!(headers.iter().all(|header| header.total_bytes < before + (8 << 20)));
    let next_sequences: Vec<_> = headers.iter().map(|header| header.sequence.map(|sequence| sequence.next())).collect();
    assert_eq!(next_sequences, [Some(6), None]);
}
