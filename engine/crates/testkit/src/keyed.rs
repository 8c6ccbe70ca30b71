//! Records with keys, and a model of what a compacted partition must hold.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use kafka_protocol::indexmap::IndexMap;
use kafka_protocol::messages::fetch_response::PartitionData;
use kafka_protocol::records::{
    Compression, Record, RecordBatchDecoder, RecordBatchEncoder, RecordEncodeOptions, TimestampType,
};
use walrus_common::platform::clock::now_ms;
use walrus_common::records::kafka::batches;

/// Number of records in a batch of a [`Table`].
const BATCH_RECORDS: u64 = 20;
/// Number of keys that a [`Table`] changes all the time.
const HOT_KEYS: u64 = 30;

/// The offset, key and value of a record.
pub type Row = (i64, String, Option<String>);

/// Encodes a batch of keys and values. `producer` is the id and the base sequence number of an idempotent producer.
pub fn keyed_batch(
    pairs: &[(Option<&str>, Option<&str>)],
    compression: Compression,
    producer: Option<(i64, i32)>,
    time_ms: i64,
) -> Bytes {
    let bytes = |text: Option<&str>| text.map(|text| Bytes::copy_from_slice(text.as_bytes()));
    let (producer_id, first) = producer.unwrap_or((-1, 0));
    let record = |(at, (key, value)): (i32, &(Option<&str>, Option<&str>))| Record {
        transactional: false,
        delete_horizon: false,
        control: false,
        partition_leader_epoch: -1,
        producer_id,
        producer_epoch: if producer.is_some() { 0 } else { -1 },
        timestamp_type: TimestampType::Creation,
        offset: at.into(),
        sequence: first + at,
        timestamp: time_ms,
        key: bytes(*key),
        value: bytes(*value),
        headers: IndexMap::new(),
    };
    let (records, mut out): (Vec<Record>, _) = ((0..).zip(pairs).map(record).collect(), BytesMut::new());
    RecordBatchEncoder::encode(&mut out, &records, &RecordEncodeOptions { version: 2, compression }).expect("encodes");
    out.freeze()
}

/// Reads a partition from `offset` to its high watermark as a Kafka consumer does. Panics if the consumer would be
/// stuck, gets an empty batch, or finds neither a record nor a marker at the last offset.
pub fn read_rows(mut offset: i64, mut fetch: impl FnMut(i64) -> PartitionData) -> Vec<Row> {
    let text = |bytes: Bytes| String::from_utf8(bytes.into()).expect("text");
    let mut rows = Vec::new();
    loop {
        let fetched = fetch(offset);
        assert_eq!(fetched.error_code, 0, "at offset {offset}");
        if offset >= fetched.high_watermark {
            return rows;
        }
        let mut bytes = fetched.records.unwrap_or_default();
        let headers: Vec<_> = batches(&bytes).map(|(header, _)| header).collect();
        assert!(headers.iter().all(|header| !header.is_empty()), "{headers:?}");
        let sets = RecordBatchDecoder::decode_all(&mut bytes).expect("whole batches with good checksums");
        let position = sets.last().and_then(|set| set.records.last()).map(|record| record.offset + 1);
        let records = sets.into_iter().flat_map(|set| set.records).filter(|it| it.offset >= offset && !it.control);
        rows.extend(records.map(|it| (it.offset, it.key.map_or_default(text), it.value.map(text))));
        let next = headers.last().map_or(offset, |last| last.base_offset + last.span() as i64);
        assert!(next > offset, "the consumer is stuck at offset {offset} of {}", fetched.high_watermark);
        assert!(next < fetched.high_watermark || position == Some(next), "the partition ends with a hole");
        offset = next;
    }
}

/// An idempotent producer that updates and deletes keys, and remembers all that it has written.
#[derive(Default)]
pub struct Table {
    written: Vec<Row>,
}

impl Table {
    /// Writes batches of about 20 kB. `produce` must retry a batch until it is acknowledged, and return its offset.
    pub fn write(&mut self, count: usize, mut produce: impl FnMut(&Bytes) -> i64) {
        for _ in 0..count {
            let first = self.written.len() as u64;
            let pairs: Vec<_> = (first..first + BATCH_RECORDS).map(pair).collect();
            let borrowed: Vec<_> = pairs.iter().map(|(key, value)| (Some(key.as_str()), value.as_deref())).collect();
            let compression =
                if first.is_multiple_of(5 * BATCH_RECORDS) { Compression::Gzip } else { Compression::None };
            let offset = produce(&keyed_batch(&borrowed, compression, Some((7, first as i32)), now_ms() as i64));
            assert_eq!(offset, first as i64, "a batch was lost or stored twice");
            self.written.extend((offset..).zip(pairs).map(|(offset, (key, value))| (offset, key, value)));
        }
    }

    /// Returns the last record of each key, in the order of their offsets.
    pub fn compacted(&self) -> Vec<Row> {
        let last: BTreeMap<&str, &Row> = self.written.iter().map(|row| (row.1.as_str(), row)).collect();
        let mut rows: Vec<Row> = last.into_values().cloned().collect();
        rows.sort();
        rows
    }

    /// Asserts that `rows` are records that were written, in order, and include the last one of each key.
    #[track_caller]
    pub fn check(&self, rows: &[Row]) {
        assert!(rows.is_sorted_by(|one, next| one.0 < next.0), "the offsets do not rise");
        for row in rows {
            assert!(self.written.get(row.0 as usize) == Some(row), "offset {} has another record", row.0);
        }
        for row in self.compacted() {
            assert!(rows.binary_search(&row).is_ok(), "key {} has lost its record at offset {}", row.1, row.0);
        }
    }
}

/// Returns the key and value of the record with this number. Some keys never change, so every segment keeps records,
/// while every third batch loses all of them.
fn pair(number: u64) -> (String, Option<String>) {
    let random = number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
    let key = match random % 4 {
        _ if (number / BATCH_RECORDS).is_multiple_of(3) => format!("hot {}", random % HOT_KEYS),
        0 => format!("once {number}"),
        1 => format!("rare {}", random / 4 % 500),
        _ => format!("hot {}", random % HOT_KEYS),
    };
    (key, (!random.is_multiple_of(11)).then(|| format!("{number:01000}")))
}
