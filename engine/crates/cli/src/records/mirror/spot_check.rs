//! Compares one record of each partition in both clusters.
//!
//! Offsets alone cannot show that two logs have parted: a source that has lost its tail gives the same offsets to new
//! records, and so do both clusters after the promotion. The logs then differ from some offset on, so it is enough to
//! look at the last one that they should share.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};

use kafka_protocol::ResponseError;
use kafka_protocol::messages::FetchRequest;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::fetch_response::PartitionData;
use walrus_common::records::kafka::{batches, has_checksum};

use super::source::Source;
use crate::failure::Failure;
use crate::kafka::{Cluster, KafkaError, READ_COMMITTED, To, by_leader, check, topic_name};
use crate::records::reader::{Chunk, ChunkDecoder, committed};

/// The hash of the committed record at an offset, or `None` if there is no such record.
type Content = Option<u64>;

/// Returns a partition whose logs differ just before its offset in `ends`. Skips the offsets that a cluster has deleted.
pub(super) fn find_difference(
    source: &mut Source,
    copy: &mut Cluster,
    topic: &str,
    ends: &BTreeMap<i32, i64>,
    is_compacted: bool,
) -> Result<Option<i32>, Failure> {
    let offsets: BTreeMap<i32, i64> =
        ends.iter().filter(|(_, end)| **end > 0).map(|(&partition, &end)| (partition, end - 1)).collect();
    if offsets.is_empty() {
        return Ok(None);
    }
    let hasher = RandomState::new();
    let originals = source.query(|cluster| cluster.retry(|cluster| read(cluster, topic, &offsets, &hasher)))?;
    let copies = copy.retry(|cluster| read(cluster, topic, &offsets, &hasher))?;
    Ok(offsets.into_keys().find(|partition| match (originals.get(partition), copies.get(partition)) {
        // The clusters compact at different times.
        (Some(None), _) | (_, Some(None)) if is_compacted => false,
        (Some(original), Some(copied)) => original != copied,
        _ => false,
    }))
}

fn read(
    cluster: &mut Cluster,
    topic: &str,
    offsets: &BTreeMap<i32, i64>,
    hasher: &RandomState,
) -> Result<BTreeMap<i32, Content>, KafkaError> {
    let mut contents = BTreeMap::new();
    for (leader, partitions) in by_leader(&cluster.try_topic(topic)?, offsets.keys().copied())? {
        // Only the first batch of a response may exceed the limit, so each partition needs its own request.
        for partition in partitions {
            let offset = offsets[&partition];
            let wanted = FetchPartition::default()
                .with_partition(partition)
                .with_fetch_offset(offset)
                .with_partition_max_bytes(1);
            let wanted = FetchTopic::default().with_topic(topic_name(topic)).with_partitions(vec![wanted]);
            let request = FetchRequest::default().with_isolation_level(READ_COMMITTED).with_topics(vec![wanted]);
            let response = cluster.call(To::Node(leader), &request)?;
            check(response.error_code, None)?;
            for data in response.responses.into_iter().flat_map(|fetched| fetched.partitions) {
                if data.error_code != ResponseError::OffsetOutOfRange.code() {
                    let message = format!("failed to read offset {offset} of {topic}/{partition}");
                    check(data.error_code, Some(&message))?;
                    contents.extend(content_at(offset, data, hasher).map(|content| (partition, content)));
                }
            }
        }
    }
    Ok(contents)
}

/// Returns `None` unless the response has a readable batch that reaches `offset`.
fn content_at(offset: i64, data: PartitionData, hasher: &RandomState) -> Option<Content> {
    let records = data.records?;
    let mut intact = batches(&records).take_while(|(_, batch)| has_checksum(batch));
    intact.find(|(header, _)| header.base_offset.saturating_add(header.span() as i64) > offset)?;
    let kept = committed(records.clone(), data.aborted_transactions.unwrap_or_default());
    let chunk = Chunk { partition: data.partition_index, offsets: offset..offset + 1, batches: kept };
    let mut content = None;
    let decoded = ChunkDecoder::new().for_each(&chunk, |_, record, _| {
        content = Some(hasher.hash_one(record));
        Ok(())
    });
    decoded.is_ok().then_some(content)
}
