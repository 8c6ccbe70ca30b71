//! Encodes writes as record batches, and decodes them as a `read_committed` consumer does.

use std::collections::BTreeSet;

use bytes::{Buf, Bytes, BytesMut};
use kafka_protocol::indexmap::IndexMap;
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::protocol::StrBytes;
use kafka_protocol::records::{
    Compression, Record, RecordBatchDecoder, RecordBatchEncoder, RecordEncodeOptions, TimestampType,
};

use super::Write;
use crate::history::{Id, decode, encode};

/// A tombstone has no value, so it carries its identity in this header.
const TOMBSTONE_HEADER: &str = "write";
/// Positions in the header of a batch.
const LENGTH_AT: usize = 8;
const LENGTH_END: usize = 12;
const LAST_OFFSET_DELTA_AT: usize = 23;
/// The key of an abort marker: version 0, type 0.
const ABORT_KEY: [u8; 4] = [0; 4];

/// The identity of a producer.
#[derive(Debug, Clone, Copy)]
pub(super) struct Identity {
    pub(super) id: i64,
    pub(super) epoch: i16,
}

/// Encodes `writes`, the first of which has the index `first` in the history.
pub(super) fn batch(writes: &[Write], first: usize, producer: Identity, sequence: i32, transactional: bool) -> Bytes {
    let record = |(at, write): (usize, &Write)| {
        let payload = Some(Bytes::from(encode(Id { producer: write.key, sequence: (first + at) as u64 })));
        let header = write.is_tombstone.then(|| (StrBytes::from_static_str(TOMBSTONE_HEADER), payload.clone()));
        Record {
            transactional,
            delete_horizon: false,
            control: false,
            partition_leader_epoch: -1,
            producer_id: producer.id,
            producer_epoch: producer.epoch,
            timestamp_type: TimestampType::Creation,
            offset: at as i64,
            sequence: sequence + at as i32,
            timestamp: 1000,
            key: Some(write.key.to_string().into()),
            value: payload.filter(|_| !write.is_tombstone),
            headers: header.into_iter().collect::<IndexMap<_, _>>(),
        }
    };
    let records: Vec<Record> = writes.iter().enumerate().map(record).collect();
    let (mut out, options) = (BytesMut::new(), RecordEncodeOptions { version: 2, compression: Compression::None });
    RecordBatchEncoder::encode(&mut out, &records, &options).expect("the records can be encoded");
    out.freeze()
}

/// Returns the write that has this value.
pub(super) fn write_of_value(value: &[u8]) -> Option<usize> {
    decode(value).map(|id| id.sequence as usize)
}

/// Returns all records of whole batches, including markers and aborted records.
pub(crate) fn decode_all(batches: Option<Bytes>) -> impl Iterator<Item = Record> {
    let batches = RecordBatchDecoder::decode_all(&mut batches.unwrap_or_default()).expect("valid batches");
    batches.into_iter().flat_map(|batch| batch.records)
}

/// Returns the write that has this key, and this value or header.
pub(crate) fn write_of(record: &Record) -> Option<usize> {
    let in_header = || record.headers.get(&StrBytes::from_static_str(TOMBSTONE_HEADER))?.as_ref();
    let id = decode(record.value.as_ref().or_else(in_header)?)?;
    (record.key.as_deref() == Some(id.producer.to_string().as_bytes())).then_some(id.sequence as usize)
}

/// Returns the records from offset `from` on that a consumer delivers, and its next offset. Like the Java client, it
/// drops a producer's batches from the first offset of a listed transaction to the next abort marker.
pub(super) fn committed(fetched: PartitionData, from: u64) -> (Vec<(u64, Option<usize>)>, u64) {
    let (mut bytes, mut listed) =
        (fetched.records.unwrap_or_default(), fetched.aborted_transactions.unwrap_or_default());
    let (mut records, mut next, mut aborted) = (Vec::new(), from, BTreeSet::new());
    while bytes.len() >= LENGTH_END && bytes.len() >= LENGTH_END + (&bytes[LENGTH_AT..]).get_u32() as usize {
        // Compaction may have removed the last records of the batch.
        let last = (&bytes[..]).get_u64() + u64::from((&bytes[LAST_OFFSET_DELTA_AT..]).get_u32());
        aborted.extend(listed.extract_if(.., |it| it.first_offset as u64 <= last).map(|it| it.producer_id.0));
        for record in RecordBatchDecoder::decode(&mut bytes).expect("a valid batch").records {
            let is_aborted = record.transactional && aborted.contains(&record.producer_id);
            if record.control && record.key.as_deref() == Some(&ABORT_KEY[..]) {
                aborted.remove(&record.producer_id);
            } else if !record.control && !is_aborted && record.offset as u64 >= from {
                records.push((record.offset as u64, write_of(&record)));
            }
        }
        next = next.max(last + 1);
    }
    (records, next)
}
