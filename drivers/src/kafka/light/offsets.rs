//! Asks for the ends of a partition with `ListOffsets`.

use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::{ApiKey, ListOffsetsRequest, ListOffsetsResponse};

use super::link::{Link, request_once};
use super::untimed::{only, topic_name};
use super::wire::{Api, Failure, NOT_A_REPLICA, PARTITION, check};
use crate::DriverError;
use crate::protocol::socket::Socket;

const LIST_OFFSETS: Api = Api { key: ApiKey::ListOffsets, version: 1 };
/// The first version in which Kafka accepts [`EARLIEST_LOCAL`]. librdkafka lacks it.
const LIST_LOCAL_OFFSETS: Api = Api { key: ApiKey::ListOffsets, version: 8 };

/// The timestamp that stands for the high watermark.
pub(super) const LATEST: i64 = -1;
/// The timestamp that stands for the log start offset.
pub(super) const EARLIEST: i64 = -2;
/// The timestamp that stands for the first record that is not only in remote storage (KIP-405).
const EARLIEST_LOCAL: i64 = -4;

/// Returns the offset of [`EARLIEST`] or [`LATEST`] in the link's topic.
pub(super) fn list_offset(link: &mut Link<'_>, timestamp: i64) -> Result<i64, DriverError> {
    link.request(LIST_OFFSETS, &request(link.topic, PARTITION, timestamp), offset)
}

/// Returns the first offset that is on the disk of the broker at `address`, which must lead the partition.
pub(in crate::kafka) fn earliest_local(address: &str, topic: &str, partition: i32) -> Result<i64, DriverError> {
    let request = request(topic, partition, EARLIEST_LOCAL);
    let response = request_once(&mut Socket::connect(address)?, LIST_LOCAL_OFFSETS, &request);
    response.and_then(|response| offset(&response)).map_err(|failure| {
        DriverError::System(format!("fetching the first local offset of {topic}/{partition}: {failure}"))
    })
}

fn request(topic: &str, partition: i32, timestamp: i64) -> ListOffsetsRequest {
    let partition = ListOffsetsPartition::default().with_partition_index(partition).with_timestamp(timestamp);
    let topic = ListOffsetsTopic::default().with_name(topic_name(topic)).with_partitions(vec![partition]);
    ListOffsetsRequest::default().with_replica_id(NOT_A_REPLICA.into()).with_topics(vec![topic])
}

fn offset(response: &ListOffsetsResponse) -> Result<i64, Failure> {
    let partition = only(&only(&response.topics)?.partitions)?;
    check(partition.error_code)?;
    Ok(partition.offset)
}
