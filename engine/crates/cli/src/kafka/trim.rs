//! Advances the log start offsets of a topic.

use std::collections::BTreeMap;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::DeleteRecordsRequest;
use kafka_protocol::messages::delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic};

use super::{Cluster, KafkaError, To, by_leader, check, topic_name};

/// Maximum number of partitions per request. Each costs the broker one metadata write, and a request must not time out.
const PARTITIONS_PER_REQUEST: usize = 100;

/// Deletes the records before `offsets`, and removes the partitions that are done, so that a retry skips them.
pub(crate) fn delete_records(
    cluster: &mut Cluster,
    topic: &str,
    offsets: &mut BTreeMap<i32, u64>,
) -> Result<(), KafkaError> {
    let failed = format!("failed to trim some partitions of `{topic}`; run the command again");
    let compacted = format!("`{topic}` is compacted; to trim it, set its cleanup.policy to compact,delete first");
    for (leader, led) in by_leader(&cluster.try_topic(topic)?, offsets.keys().copied())? {
        for some in led.chunks(PARTITIONS_PER_REQUEST) {
            let partition = |index: &i32| {
                DeleteRecordsPartition::default().with_partition_index(*index).with_offset(offsets[index] as i64)
            };
            let asked = DeleteRecordsTopic::default()
                .with_name(topic_name(topic))
                .with_partitions(some.iter().map(partition).collect());
            let response = cluster.call(To::Node(leader), &DeleteRecordsRequest::default().with_topics(vec![asked]))?;
            for done in response.topics.iter().flat_map(|topic| &topic.partitions) {
                let is_compacted = done.error_code == ResponseError::PolicyViolation.code();
                check(done.error_code, Some(if is_compacted { &compacted } else { &failed }))?;
                offsets.remove(&done.partition_index);
            }
        }
    }
    Ok(())
}
