//! Finds out how a topic's batches are compressed, which librdkafka does not tell its caller.
//!
//! librdkafka silently sends a batch uncompressed if it believes that the broker lacks the codec, and a broker may be
//! set to recompress. A row would then be measured under the name of a codec that it did not use.

use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::{ApiKey, FetchRequest, FetchResponse};
use walrus_common::records::kafka::batches;

use super::link::Link;
use super::untimed::{only, topic_name};
use super::wire::batch::{ATTRIBUTES_AT, CODEC_BITS};
use super::wire::{Api, Failure, PARTITION, Reader, check};
use crate::{Codec, DriverError};

/// The first version of `Fetch` with which a broker may return zstd (KIP-110).
const FETCH: Api = Api { key: ApiKey::Fetch, version: 10 };
const FETCH_BYTES: i32 = 4 << 20;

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
        let next =
            link.request(FETCH, &request(topic, scan.offset), |response| scan.advance(records(response)?, codec))?;
        if next == scan {
            return Ok(scan.compressed);
        }
        scan = next;
    }
}

/// Returns a fetch that does not wait for records, and opens no fetch session.
fn request(topic: &str, offset: i64) -> FetchRequest {
    let partition = FetchPartition::default()
        .with_partition(PARTITION)
        .with_fetch_offset(offset)
        .with_partition_max_bytes(FETCH_BYTES);
    let topic = FetchTopic::default().with_topic(topic_name(topic)).with_partitions(vec![partition]);
    FetchRequest::default().with_max_bytes(FETCH_BYTES).with_topics(vec![topic])
}

/// Returns the batches in the response to [`request`].
fn records(response: &FetchResponse) -> Result<&[u8], Failure> {
    check(response.error_code)?;
    let partition = only(&only(&response.responses)?.partitions)?;
    check(partition.error_code)?;
    Ok(partition.records.as_deref().unwrap_or_default())
}

impl Scan {
    fn advance(mut self, records: &[u8], codec: Codec) -> Result<Scan, Failure> {
        for (header, batch) in batches(records) {
            let attributes = Reader(&batch[ATTRIBUTES_AT..]).int::<2>()?;
            if attributes & CODEC_BITS == codec as i64 {
                self.compressed += header.span();
            }
            self.offset = header.base_offset + header.span() as i64;
        }
        Ok(self)
    }
}
