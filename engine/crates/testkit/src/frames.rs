//! Encoders for Kafka requests and record batches.

use std::io::{self, Read, Write};

use bytes::{Bytes, BytesMut};
use kafka_protocol::indexmap::IndexMap;
use kafka_protocol::messages::incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig};
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{
    ApiVersionsRequest, IncrementalAlterConfigsRequest, ListOffsetsRequest, ProduceRequest, RequestHeader,
    ResponseHeader, TopicName,
};
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, Request, StrBytes};
use kafka_protocol::records::{Compression, Record, RecordBatchEncoder, RecordEncodeOptions, TimestampType};
use walrus_common::types::split_partition;

pub fn name(name: &str) -> TopicName {
    TopicName(StrBytes::from_string(name.to_owned()))
}

/// Encodes a request with its length prefix and the correlation id `number`.
pub fn frame<R: Request>(request: &R, version: i16, number: i32) -> Vec<u8> {
    frame_as("test", request, version, number)
}

/// Like [`frame`], with this client id.
pub fn frame_as<R: Request>(client_id: &'static str, request: &R, version: i16, number: i32) -> Vec<u8> {
    let header = RequestHeader::default()
        .with_request_api_key(R::KEY)
        .with_request_api_version(version)
        .with_correlation_id(number)
        .with_client_id(Some(StrBytes::from_static_str(client_id)));
    let mut frame = BytesMut::from(&[0; 4][..]);
    header.encode(&mut frame, R::header_version(version)).expect("the value can be encoded");
    request.encode(&mut frame, version).expect("the value can be encoded");
    let length = (frame.len() - 4) as u32;
    frame[..4].copy_from_slice(&length.to_be_bytes());
    frame.to_vec()
}

/// The version of [`as_known_client`].
pub const API_VERSIONS_VERSION: i16 = 3;

/// Returns the request with which a connection reports a client that gets hints and referrals. Any other connection is
/// served at its old route.
pub fn as_known_client() -> ApiVersionsRequest {
    ApiVersionsRequest::default()
        .with_client_software_name(StrBytes::from_static_str("librdkafka"))
        .with_client_software_version(StrBytes::from_static_str("2.16.0"))
}

pub fn produce_request(topic: &str, batch: Bytes, acks: i16) -> ProduceRequest {
    produce_to(topic, 0, batch, acks)
}

pub fn produce_to(topic: &str, partition: i32, batch: Bytes, acks: i16) -> ProduceRequest {
    let partition = PartitionProduceData::default().with_index(partition).with_records(Some(batch));
    let topic = TopicProduceData::default().with_name(name(topic)).with_partition_data(vec![partition]);
    ProduceRequest::default().with_acks(acks).with_timeout_ms(10_000).with_topic_data(vec![topic])
}

/// Returns the request for the offset at `timestamp`. The partition has its name in the text protocol.
pub fn list_offsets_request(partition: &str, timestamp: i64) -> ListOffsetsRequest {
    let (topic, index) = split_partition(partition);
    let wanted = ListOffsetsPartition::default().with_partition_index(index as i32).with_timestamp(timestamp);
    let topic = ListOffsetsTopic::default().with_name(name(topic)).with_partitions(vec![wanted]);
    ListOffsetsRequest::default().with_replica_id((-1).into()).with_topics(vec![topic])
}

/// Returns the request that sets one topic setting, or removes it if `value` is `None`.
pub fn alter_request(topic: &str, setting: &str, value: Option<&str>) -> IncrementalAlterConfigsRequest {
    let text = |text: &str| StrBytes::from_string(text.to_owned());
    let operation = i8::from(value.is_none());
    let config = AlterableConfig::default()
        .with_name(text(setting))
        .with_config_operation(operation)
        .with_value(value.map(text));
    let resource = AlterConfigsResource::default()
        .with_resource_type(2)
        .with_resource_name(text(topic))
        .with_configs(vec![config]);
    IncrementalAlterConfigsRequest::default().with_resources(vec![resource])
}

/// Like [`alter_request`], for a setting of all brokers.
pub fn alter_defaults_request(setting: &str, value: Option<&str>) -> IncrementalAlterConfigsRequest {
    alter_broker_request("", setting, value)
}

/// Like [`alter_request`], for a setting of the broker with this id, or of all brokers if it is empty.
pub fn alter_broker_request(id: &str, setting: &str, value: Option<&str>) -> IncrementalAlterConfigsRequest {
    let mut request = alter_request(id, setting, value);
    request.resources[0].resource_type = 4;
    request
}

/// Encodes a batch with one small record for each timestamp.
pub fn timed_batch(times_ms: &[i64], compression: Compression) -> Bytes {
    encode(&vec!["x"; times_ms.len()], compression, (-1, -1, 0), |at| times_ms[at])
}

/// Encodes a batch. Each record's key and timestamp are derived from its index.
pub fn batch(values: &[impl AsRef<[u8]>], compression: Compression) -> Bytes {
    encode(values, compression, (-1, -1, 0), |at| 1000 + at as i64)
}

/// Encodes an idempotent batch. `producer` is the producer id, the epoch and the base sequence number.
pub fn idempotent_batch(values: &[impl AsRef<[u8]>], producer: (i64, i16, i32)) -> Bytes {
    encode(values, Compression::None, producer, |at| 1000 + at as i64)
}

/// Returns `batch` with the base offset `offset`.
pub fn at_offset(batch: &[u8], offset: i64) -> Vec<u8> {
    [&offset.to_be_bytes(), &batch[8..]].concat()
}

/// Returns `batch` with its maximum timestamp set to `ms`.
pub fn with_max_timestamp(batch: &[u8], ms: i64) -> Bytes {
    let mut batch = batch.to_vec();
    batch[35..43].copy_from_slice(&ms.to_be_bytes());
    let crc = crc_fast::crc32_iscsi(&batch[21..]);
    batch[17..21].copy_from_slice(&crc.to_be_bytes());
    batch.into()
}

fn encode(
    values: &[impl AsRef<[u8]>],
    compression: Compression,
    (producer_id, producer_epoch, first): (i64, i16, i32),
    time_ms: impl Fn(usize) -> i64,
) -> Bytes {
    let record = |at: usize, value: &[u8]| Record {
        transactional: false,
        delete_horizon: false,
        control: false,
        partition_leader_epoch: -1,
        producer_id,
        producer_epoch,
        timestamp_type: TimestampType::Creation,
        offset: at as i64,
        // Sequence numbers must be consecutive, or the encoder starts a new batch for each record.
        sequence: first + at as i32,
        timestamp: time_ms(at),
        key: Some(Bytes::from(format!("key {at}"))),
        value: Some(Bytes::copy_from_slice(value)),
        headers: IndexMap::from([(StrBytes::from_static_str("h"), Some(Bytes::from_static(b"1")))]),
    };
    let records: Vec<Record> = values.iter().enumerate().map(|(at, value)| record(at, value.as_ref())).collect();
    let mut out = BytesMut::new();
    let options = RecordEncodeOptions { version: 2, compression };
    RecordBatchEncoder::encode(&mut out, &records, &options).expect("the value can be encoded");
    out.freeze()
}

/// Sends one request and reads its response.
///
/// # Errors
/// Returns the stream's error, such as `UnexpectedEof` if the broker closes it. A malformed response panics.
pub fn call<R: Request>(stream: &mut (impl Read + Write), request: &R, version: i16) -> io::Result<R::Response> {
    stream.write_all(&frame(request, version, 1))?;
    stream.flush()?;
    response::<R>(stream, version)
}

/// Reads the next response, which belongs to a request of type `R`.
///
/// # Errors
/// Like [`call`].
pub fn response<R: Request>(stream: &mut impl Read, version: i16) -> io::Result<R::Response> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let mut body = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut body)?;
    let mut body = Bytes::from(body);
    ResponseHeader::decode(&mut body, R::Response::header_version(version)).expect("a response header");
    Ok(R::Response::decode(&mut body, version).expect("a response of this version"))
}
