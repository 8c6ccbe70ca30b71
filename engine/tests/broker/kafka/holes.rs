//! A consumer gets no empty batch, and finds a record or a marker at the last offset, whatever the log has there.

use std::ops::Range;

use bytes::BytesMut;
use kafka_protocol::records::{Compression, RecordBatchDecoder, RecordBatchEncoder, RecordEncodeOptions};
use walrus_common::records::kafka::batches;
use walrus_common::records::kafka::copy::Copier;
use walrus_testkit::frames::batch;

use super::client::{Client, fetch_request, records};
use crate::mirrors::{append, append_from, promote, start};
use crate::read_committed::Producer;

const READ_UNCOMMITTED: i8 = 0;
pub const READ_COMMITTED: i8 = 1;
const MIB: i32 = 1 << 20;

#[derive(Debug, PartialEq)]
pub enum Seen {
    Record(i64),
    Marker(i64),
}

use Seen::{Marker, Record};

/// Reads `t` from `position` to its end. Like librdkafka, it moves its position only over records and markers.
#[track_caller]
pub fn read_to_end(client: &mut Client, mut position: i64, isolation: i8, max_bytes: i32) -> Vec<Seen> {
    let mut seen = Vec::new();
    let mut offset = position;
    loop {
        let request = fetch_request("t", offset, 0).with_isolation_level(isolation).with_max_bytes(max_bytes);
        let fetched = client.call(&request, 11).responses.remove(0).partitions.remove(0);
        let end = if isolation == READ_COMMITTED { fetched.last_stable_offset } else { fetched.high_watermark };
        let bytes = fetched.records.clone().unwrap_or_default();
        let Some((last, _)) = batches(&bytes).last() else {
            assert_eq!((fetched.error_code, position), (0, end), "after {seen:?}");
            return seen;
        };
        assert!(batches(&bytes).all(|(header, _)| !header.is_empty()), "offset {offset} gets an empty batch");
        let spans: Vec<_> = batches(&bytes).map(|(it, _)| it.base_offset..it.base_offset + it.span() as i64).collect();
        assert!(spans.windows(2).all(|pair| pair[0].end <= pair[1].start), "franz-go rejects the overlap in {spans:?}");
        for record in records(&fetched).iter().filter(|record| record.offset >= offset) {
            seen.push(if record.control { Marker(record.offset) } else { Record(record.offset) });
            position = record.offset + 1;
        }
        offset = last.base_offset + last.span() as i64;
    }
}

#[test]
fn only_a_hole_at_the_end_becomes_a_marker() {
    let (_broker, mut client) = start("segment_bytes=30000", &[]);
    let end = 1 << 33;
    assert_eq!(append(&mut client, 0..4, &[]), Ok(4));
    assert_eq!(read_to_end(&mut client, 0, READ_COMMITTED, MIB), [Marker(3)]);
    assert_eq!(append(&mut client, 4..end, &[5, 8, 11]), Ok(end));
    for isolation in [READ_UNCOMMITTED, READ_COMMITTED] {
        for max_bytes in [1, MIB] {
            let mut read = |offset| read_to_end(&mut client, offset, isolation, max_bytes);
            assert_eq!(read(0), [Record(5), Record(8), Record(11), Marker(end - 1)]);
            assert_eq!([12, end - 1].map(&mut read), [[Marker(end - 1)], [Marker(end - 1)]]);
            assert_eq!(read(end), []);
        }
    }
    assert_eq!(promote(&mut client, "s"), 0);
    assert_eq!(client.produce("t", batch(&["new"], Compression::None)).base_offset, end);
    assert_eq!(read_to_end(&mut client, 9, READ_COMMITTED, MIB), [Record(11), Record(end)]);
}

#[test]
fn a_hole_before_an_open_transaction_is_the_end_of_the_committed_records() {
    let (broker, mut client) = start("", &[]);
    assert_eq!(append(&mut client, 0..5, &[1]), Ok(5));
    assert_eq!(promote(&mut client, "s"), 0);
    Producer::new(&broker, "p").send(&["open"]);
    assert_eq!(read_to_end(&mut client, 0, READ_COMMITTED, MIB), [Record(1), Marker(4)]);
    assert_eq!(read_to_end(&mut client, 0, READ_UNCOMMITTED, MIB), [Record(1), Record(5)]);
}

#[test]
fn a_hole_that_takes_too_many_reads_is_crossed_with_markers() {
    let (_broker, mut client) = start("", &[]);
    for offset in 0..20 {
        assert_eq!(append(&mut client, offset..offset + 1, &[]), Ok(offset + 1));
    }
    assert_eq!(append(&mut client, 20..21, &[20]), Ok(21));
    assert_eq!(read_to_end(&mut client, 0, READ_COMMITTED, 1), [Marker(16), Record(20)]);
    assert_eq!(read_to_end(&mut client, 0, READ_COMMITTED, MIB), [Record(20)]);
}

/// Returns the copy of `range` of a batch that has records at the offsets 0, 1 and 5.
fn partial_batch(range: Range<i64>, compression: Compression) -> Vec<u8> {
    let mut kept = RecordBatchDecoder::decode(&mut batch(&["x"; 6], Compression::None)).expect("is valid").records;
    kept.drain(2..5);
    let mut source = BytesMut::new();
    RecordBatchEncoder::encode(&mut source, &kept, &RecordEncodeOptions { version: 2, compression }).expect("encodes");
    let mut copy = Vec::new();
    Copier::default().put(&source, range, &mut copy).expect("is valid");
    assert_eq!(batches(&copy).count(), 1);
    copy
}

#[test]
fn a_hole_at_the_end_of_the_last_batch_becomes_a_marker_too() {
    for compression in [Compression::None, Compression::Gzip] {
        for (end, last) in [(5, Marker(4)), (6, Record(5))] {
            let (_broker, mut client) = start("", &[]);
            assert_eq!(append_from(&mut client, "s", partial_batch(0..end, compression)), Ok(end));
            let at_last_offset = records(&client.fetch("t", end - 1, 0));
            assert!(last == Record(5) || at_last_offset.len() == 1, "Sarama would skip the next record");
            assert_eq!(read_to_end(&mut client, 0, READ_COMMITTED, MIB), [Record(0), Record(1), last]);
        }
    }
}

#[test]
fn a_client_that_may_show_markers_gets_none_for_a_hole_at_the_end() {
    let (_broker, mut client) = start("", &[]);
    assert_eq!(append(&mut client, 0..5, &[1]), Ok(5));
    assert_eq!(promote(&mut client, "s"), 0);
    let fetch = |client: &mut Client, offset| {
        let fetched = client.call(&fetch_request("t", offset, 0), 10).responses.remove(0).partitions.remove(0);
        assert_eq!(fetched.error_code, 0);
        records(&fetched).iter().map(|record| (record.offset, record.control)).collect::<Vec<_>>()
    };
    assert_eq!([0, 2].map(|offset| fetch(&mut client, offset)), [vec![(1, false)], vec![]]);
    assert_eq!(client.produce("t", batch(&["new"], Compression::None)).base_offset, 5);
    assert_eq!(fetch(&mut client, 2), [(5, false)]);
}

#[test]
fn such_a_client_does_not_get_the_last_batch_again_from_the_hole_at_its_end() {
    for compression in [Compression::None, Compression::Gzip] {
        let (_broker, mut client) = start("", &[]);
        assert_eq!(append_from(&mut client, "s", partial_batch(0..5, compression)), Ok(5));
        let count = |offset| {
            let fetched = client.call(&fetch_request("t", offset, 0), 10).responses.remove(0).partitions.remove(0);
            records(&fetched).len()
        };
        assert_eq!([0, 1, 2, 3, 4].map(count), [2, 2, 0, 0, 0]);
    }
}
