//! `DescribeProducers` and `WriteTxnMarkers`, with which an operator finds and aborts an orphaned transaction.

use std::sync::Arc;

use walrus_context::access::{Operation, Session, audit};
use walrus_context::error::BrokerError;
use walrus_coordinators::internal_topic::is_internal;
use walrus_partitions::partition::Partition;
use walrus_partitions::transactions::{Producer, ProducerDescription};
use walrus_partitions::{Log, transactions};
use walrus_server::kafka::errors::{ApiError, Code, code_and_message};
use walrus_server::kafka::handler::RequestContext;
use walrus_server::kafka::internal_name;
use walrus_server::kafka::messages::transactions::{
    ActiveProducer, DescribeProducersPartitionResponse, DescribeProducersRequest, DescribeProducersResponse,
    DescribeProducersTopicResponse, WritableTxnMarker, WritableTxnMarkerPartitionResult, WritableTxnMarkerResult,
    WritableTxnMarkerTopicResult, WriteTxnMarkersRequest, WriteTxnMarkersResponse,
};

use crate::requirement::Reject;

/// Once a response lists this many producers, the remaining partitions get an error. The limit is needed because a
/// request can name the same partition any number of times.
const PRODUCERS_MAX: usize = 200_000;
/// An error counts as this many producers, because its message can take as much memory.
const PRODUCERS_PER_ERROR: usize = 8;

/// Lists the producers of the partitions that this node leads.
pub(crate) async fn describe_producers<'a>(
    context: &RequestContext<'_>,
    request: DescribeProducersRequest<'a>,
) -> DescribeProducersResponse<'a> {
    let DescribeProducersRequest { topics: requested } = request;
    let log = &context.broker.log;
    let mut topics = Vec::new();
    let mut listed = 0;
    for topic in requested {
        let name = topic.name.topic(&context.session, Operation::Read);
        let mut partitions = Vec::new();
        for partition_index in topic.partition_indexes {
            let mut described = match &name {
                Ok(_) if listed >= PRODUCERS_MAX => {
                    Err((Code::InvalidRequest, "the response is too large; ask for fewer partitions".into()))
                }
                Ok(name) => describe(log, name, partition_index).await,
                Err(denial) => Err(denial.clone()),
            };
            let active_producers = described.as_mut().map_or_default(std::mem::take);
            listed += if described.is_ok() { active_producers.len() } else { PRODUCERS_PER_ERROR };
            let (error_code, error_message) = code_and_message(described.map(drop));
            partitions.push(DescribeProducersPartitionResponse {
                partition_index,
                error_code,
                error_message,
                active_producers,
            });
        }
        topics.push(DescribeProducersTopicResponse { name: topic.name.echo(), partitions });
    }
    DescribeProducersResponse { topics, ..Default::default() }
}

/// Aborts open transactions without their coordinator. Commits are rejected: only a coordinator may decide one, and
/// coordinators do not use this API.
pub(crate) async fn write_txn_markers<'a>(
    context: &RequestContext<'_>,
    request: WriteTxnMarkersRequest<'a>,
) -> WriteTxnMarkersResponse<'a> {
    let WriteTxnMarkersRequest { markers } = request;
    let RequestContext { broker, session, .. } = context;
    let mut codes = Vec::new();
    for marker in &markers {
        for topic in &marker.topics {
            for index in &topic.partition_indexes {
                codes.push(abort(&broker.log, session, marker, topic.name, *index).await.err().unwrap_or_default());
            }
        }
    }
    marker_response(&markers, codes.into_iter())
}

impl<'a> Reject<WriteTxnMarkersResponse<'a>> for WriteTxnMarkersRequest<'a> {
    fn reject(self, (code, _): ApiError) -> WriteTxnMarkersResponse<'a> {
        marker_response(&self.markers, std::iter::repeat(code))
    }
}

async fn find(log: &Log, topic: &str, index: i32) -> Result<Arc<Partition>, BrokerError> {
    log.partition(&internal_name(topic, index).ok_or_else(|| BrokerError::unknown_topic(topic))?).await
}

async fn describe(log: &Arc<Log>, topic: &str, index: i32) -> Result<Vec<ActiveProducer>, ApiError> {
    let error = |rejection: BrokerError| (Code::from(rejection.kind), rejection.text.to_string());
    let partition = find(log, topic, index).await.map_err(error)?;
    let active = |ProducerDescription { producer, last_write, open_since }| ActiveProducer {
        producer_id: producer.id,
        producer_epoch: producer.epoch.into(),
        last_sequence: last_write.map_or(-1, |(sequence, _)| sequence),
        last_timestamp: last_write.map_or(-1, |(_, time_ms)| time_ms as i64),
        // Markers have no coordinator epoch here. Tools need some value to abort an open transaction.
        coordinator_epoch: if open_since.is_some() { 0 } else { -1 },
        current_txn_start_offset: open_since.map_or(-1, |offset| offset.0 as i64),
    };
    Ok(transactions::describe_producers(log, &partition).await.map_err(error)?.into_iter().map(active).collect())
}

async fn abort(
    log: &Arc<Log>,
    session: &Session,
    marker: &WritableTxnMarker<'_>,
    topic: &str,
    index: i32,
) -> Result<(), Code> {
    if marker.transaction_result {
        return Err(Code::InvalidRequest);
    }
    if is_internal(topic) {
        return Err(Code::InvalidTopic);
    }
    let partition = find(log, topic, index).await.map_err(|rejection| Code::from(rejection.kind))?;
    let producer = Producer { id: marker.producer_id, epoch: marker.producer_epoch };
    let aborted = transactions::abort_orphan(log, &partition, producer).await;
    let id = producer.id;
    audit::outcome(session, "aborted a transaction", format_args!("producer {id} in {topic}/{index}"), &aborted);
    aborted.map_err(|rejection| rejection.kind.into())
}

/// Builds a response that has the next of `codes` for each partition of the request.
fn marker_response<'a>(
    markers: &[WritableTxnMarker<'a>],
    mut codes: impl Iterator<Item = Code>,
) -> WriteTxnMarkersResponse<'a> {
    let markers = markers.iter().map(|marker| {
        let topics = marker.topics.iter().map(|topic| {
            let results = topic.partition_indexes.iter().zip(&mut codes);
            let partitions = results
                .map(|(&partition_index, error_code)| WritableTxnMarkerPartitionResult { partition_index, error_code });
            WritableTxnMarkerTopicResult { name: topic.name, partitions: partitions.collect() }
        });
        WritableTxnMarkerResult { producer_id: marker.producer_id, topics: topics.collect() }
    });
    WriteTxnMarkersResponse { markers: markers.collect() }
}
