//! The APIs of the transaction coordinator. They are never forwarded to another node, because the coordinator has to
//! know on which client connection an `EndTxn` has arrived in order to recognize a delayed one.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use crate::find_coordinator::lacks_coordinator;
use walrus_broker::{Broker, topics};
use walrus_common::platform::clock::now_ms;
use walrus_common::platform::random::random_u64;
use walrus_common::types::{PartitionId, split_partition};
use walrus_context::access::{Operation, Resource};
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_coordinators::internal_topic::is_internal;
use walrus_coordinators::transactions::{Coordinator, End, Phase, Record, TransactionError, Version};
use walrus_partitions::partition::Route;
use walrus_partitions::transactions::{Decision, Producer};
use walrus_server::connection::Close;
use walrus_server::kafka::apis::Api;
use walrus_server::kafka::authorize::Guarded;
use walrus_server::kafka::errors::Code;
use walrus_server::kafka::handler::RequestContext;
use walrus_server::kafka::internal_name;
use walrus_server::kafka::messages::transactions::{
    AddOffsetsToTxnRequest, AddOffsetsToTxnResponse, AddPartitionsToTxnPartitionResult, AddPartitionsToTxnRequest,
    AddPartitionsToTxnResponse, AddPartitionsToTxnTopic, AddPartitionsToTxnTopicResult, DescribeTransactionsRequest,
    DescribeTransactionsResponse, DescribedTransaction, DescribedTransactionTopic, EndTxnRequest, EndTxnResponse,
    ListTransactionsRequest, ListTransactionsResponse, ListedTransaction,
};

/// The first version of `AddPartitionsToTxn`, `AddOffsetsToTxn` and `EndTxn` that has `PRODUCER_FENCED`.
const FENCED_VERSION: i16 = 2;
/// The states by which Kafka lets a client filter. The last two never occur here.
const STATES: [&str; 8] = [
    "Empty",
    "Ongoing",
    "PrepareCommit",
    "PrepareAbort",
    "CompleteCommit",
    "CompleteAbort",
    "Dead",
    "PrepareEpochFence",
];

fn state_name(phase: Phase) -> &'static str {
    match phase {
        Phase::Empty => "Empty",
        Phase::Ongoing => "Ongoing",
        Phase::Decided(Decision::Commit) => "PrepareCommit",
        Phase::Decided(Decision::Abort) => "PrepareAbort",
        Phase::Completed(Decision::Commit) => "CompleteCommit",
        Phase::Completed(Decision::Abort) => "CompleteAbort",
    }
}

/// Returns the code for a result. Versions without `PRODUCER_FENCED` get its predecessor.
pub(crate) fn code<T>(result: &Result<T, Code>, has_fenced: bool) -> Code {
    match result {
        Ok(_) => Code::None,
        Err(Code::ProducerFenced) if !has_fenced => Code::InvalidProducerEpoch,
        Err(code) => *code,
    }
}

/// Creates `__transaction_state` on first use. Returns the error for `FindCoordinator`.
pub(crate) async fn create_transactions_topic(broker: &Broker) -> Result<(), Code> {
    if !broker.transactions.all().is_empty() {
        return Ok(());
    }
    let unavailable = |_| Code::CoordinatorNotAvailable;
    broker.log.catch_up().await.map_err(unavailable)?;
    topics::create_transaction_log(broker).await.map_err(unavailable)
}

/// Returns a transactional id's coordinator and the id, if the operation is allowed on it.
pub(crate) fn transaction_coordinator<'a>(
    context: &RequestContext<'_>,
    id: Guarded<'a>,
    operation: Operation,
) -> Result<(Arc<Coordinator>, &'a str), Code> {
    let id = id.transactional_id(&context.session, operation).map_err(|(code, _)| code)?;
    if id.is_empty() {
        return Err(Code::InvalidRequest);
    }
    Ok((context.broker.transactions.of(id)?, id))
}

pub(crate) async fn add_partitions_to_txn<'a>(
    context: &RequestContext<'_>,
    request: AddPartitionsToTxnRequest<'a>,
) -> AddPartitionsToTxnResponse<'a> {
    let producer = Producer { id: request.v3_and_below_producer_id, epoch: request.v3_and_below_producer_epoch };
    let id = request.v3_and_below_transactional_id;
    let topics = &request.v3_and_below_topics;
    let mut found = Vec::new();
    let added = match id.transactional_id(&context.session, Operation::Write) {
        Ok(_) => {
            found = participants(context, topics);
            if found.contains(&Err(Code::UnknownTopicOrPartition)) {
                // The topic may just have been created through another node. Clients retry the error.
                let _ = context.broker.log.catch_up().await;
                found = participants(context, topics);
            }
            match found.iter().copied().collect::<Result<Vec<_>, _>>() {
                Ok(partitions) => add_to_transaction(context, id, producer, &partitions).await,
                Err(_) => Err(Code::OperationNotAttempted),
            }
        }
        Err((code, _)) => Err(code),
    };

    let common = code(&added, context.version >= FENCED_VERSION);
    let mut found = found.into_iter();
    let results = topics.iter().map(|topic| {
        let results = topic.partitions.iter().map(|index| AddPartitionsToTxnPartitionResult {
            partition_index: *index,
            partition_error_code: found.next().and_then(Result::err).unwrap_or(common),
        });
        AddPartitionsToTxnTopicResult { name: topic.name.echo(), results_by_partition: results.collect() }
    });
    AddPartitionsToTxnResponse { results_by_topic_v3_and_below: results.collect(), ..Default::default() }
}

/// Looks up all partitions of a request, in their order.
fn participants(
    context: &RequestContext<'_>,
    topics: &[AddPartitionsToTxnTopic<'_>],
) -> Vec<Result<PartitionId, Code>> {
    let mut found = Vec::new();
    for topic in topics {
        let name = match topic.name.topic(&context.session, Operation::Write) {
            Ok(name) if is_internal(name) => Err(Code::InvalidTopic),
            name => name.map_err(|(code, _)| code),
        };
        found.extend(topic.partitions.iter().map(|index| {
            let partition = internal_name(name?, *index).and_then(|it| context.broker.log.partitions().get(&it));
            partition.map(|partition| partition.id).ok_or(Code::UnknownTopicOrPartition)
        }));
    }
    found
}

pub(crate) async fn add_offsets_to_txn(
    context: &RequestContext<'_>,
    request: AddOffsetsToTxnRequest<'_>,
) -> AddOffsetsToTxnResponse {
    let RequestContext { broker, session, .. } = context;
    let producer = Producer { id: request.producer_id, epoch: request.producer_epoch };
    let adding = async {
        request.transactional_id.transactional_id(session, Operation::Write).map_err(|(code, _)| code)?;
        let group = request.group_id.group(session, Operation::Read).map_err(|error| Code::from(&error))?;
        broker.create_offsets_topic().await.map_err(|error| Code::from(&error))?;
        let partition = broker.groups.partition_of(group).map_err(|error| Code::from(&error))?;
        add_to_transaction(context, request.transactional_id, producer, &[partition.id]).await
    };
    AddOffsetsToTxnResponse { error_code: code(&adding.await, context.version >= FENCED_VERSION), ..Default::default() }
}

async fn add_to_transaction(
    context: &RequestContext<'_>,
    id: Guarded<'_>,
    producer: Producer,
    partitions: &[PartitionId],
) -> Result<(), Code> {
    let (coordinator, id) = transaction_coordinator(context, id, Operation::Write)?;
    Ok(coordinator.add(id, producer, partitions, context.connection).await?)
}

pub(crate) async fn end_txn(context: &RequestContext<'_>, request: EndTxnRequest<'_>) -> Result<EndTxnResponse, Close> {
    let producer = Producer { id: request.producer_id, epoch: request.producer_epoch };
    let decision = if request.committed { Decision::Commit } else { Decision::Abort };
    let ended = match transaction_coordinator(context, request.transactional_id, Operation::Write) {
        Ok((coordinator, id)) => end(context, &coordinator, id, End { producer, decision }).await?,
        Err(code) => Err(code),
    };
    let error_code = code(&ended, context.version >= FENCED_VERSION);
    let Producer { id: producer_id, epoch: producer_epoch } = ended.unwrap_or(Producer { id: -1, epoch: -1 });
    Ok(EndTxnResponse { error_code, producer_id, producer_epoch, ..Default::default() })
}

/// Ends a transaction in the transaction version of the request. Returns the producer's next identity, or its error.
async fn end(
    context: &RequestContext<'_>,
    coordinator: &Coordinator,
    id: &str,
    end: End,
) -> Result<Result<Producer, Code>, Close> {
    let version = if Api::EndTxn.is_transaction_version_2(context.version) {
        Version::Two { spare_id: random_producer_id()? }
    } else {
        Version::One
    };
    match coordinator.end(id, end, version, context.connection).await {
        // This request may have been delayed on an abandoned connection, and could then end the producer's next
        // transaction. Close the connection, so that a live client retries on a new one. After an error code, it would
        // retry on this one.
        Err(TransactionError::OldConnection) => {
            let text = "EndTxn arrived on a connection that is older than the transaction; it may be delayed";
            Err(Close::Rejected(BrokerError::new(ErrorKind::BadRequest, text)))
        }
        ended => Ok(ended.map_err(Code::from)),
    }
}

/// Returns a random 63-bit producer id.
pub(crate) fn random_producer_id() -> Result<i64, Close> {
    Ok((random_u64()? >> 1) as i64)
}

pub(crate) async fn describe_transactions<'a>(
    context: &RequestContext<'_>,
    request: DescribeTransactionsRequest<'a>,
) -> DescribeTransactionsResponse<'a> {
    let DescribeTransactionsRequest { mut transactional_ids } = request;
    // Repeating an id must not multiply the size of the response.
    let mut seen = HashSet::new();
    transactional_ids.retain(|id| seen.insert(*id));
    let mut transaction_states = Vec::new();
    for id in transactional_ids {
        let record = async {
            let (coordinator, id) = transaction_coordinator(context, id, Operation::Describe)?;
            coordinator.describe(id).await?.ok_or(Code::TransactionalIdNotFound)
        };
        let described = match record.await {
            Ok(record) => describe_transaction(context, &record),
            Err(error_code) => DescribedTransaction { error_code, ..Default::default() },
        };
        transaction_states.push(DescribedTransaction { transactional_id: id.echo(), ..described });
    }
    DescribeTransactionsResponse { transaction_states, ..Default::default() }
}

/// Omits deleted topics, and those that the client may not describe.
fn describe_transaction(context: &RequestContext<'_>, record: &Record) -> DescribedTransaction<'static> {
    let mut topics = BTreeMap::<String, Vec<i32>>::new();
    for partition in record.participants.keys().filter_map(|id| context.broker.log.partitions().by_id(*id)) {
        let (topic, index) = split_partition(&partition.name);
        if context.session.allows(Operation::Describe, Resource::Topic(topic)) {
            topics.entry(topic.to_owned()).or_default().push(index as i32);
        }
    }
    DescribedTransaction {
        transaction_state: state_name(record.phase),
        transaction_timeout_ms: record.timeout_ms as i32,
        transaction_start_time_ms: if record.phase == Phase::Empty { -1 } else { record.started_ms as i64 },
        producer_id: record.writer().id,
        producer_epoch: record.writer().epoch,
        topics: topics.into_iter().map(|(topic, partitions)| DescribedTransactionTopic { topic, partitions }).collect(),
        ..Default::default()
    }
}

/// Lists the ids that this node coordinates. Clients ask every node.
pub(crate) async fn list_transactions<'a>(
    context: &RequestContext<'_>,
    request: ListTransactionsRequest<'a>,
) -> ListTransactionsResponse<'a> {
    let ListTransactionsRequest { state_filters, producer_id_filters, duration_filter } = request;
    let states: HashSet<&str> = state_filters.iter().copied().collect();
    let producer_ids: HashSet<i64> = producer_id_filters.into_iter().collect();
    let RequestContext { broker, session, .. } = context;

    let now_ms = now_ms();
    let select = |id: &str, record: &Record| {
        let transaction_state = state_name(record.phase);
        let producer_id = record.writer().id;
        // As in Kafka, the duration keeps growing after the transaction has ended. Clients that want only running
        // transactions also filter by state.
        let running_ms = now_ms.saturating_sub(record.started_ms) as i64;
        let is_listed = (states.is_empty() || states.contains(transaction_state))
            && (producer_ids.is_empty() || producer_ids.contains(&producer_id))
            && (duration_filter < 0 || running_ms > duration_filter)
            && session.allows(Operation::Describe, Resource::TransactionalId(id));
        is_listed.then(|| ListedTransaction { transactional_id: id.to_owned(), producer_id, transaction_state })
    };

    let listing = async {
        let mut listed = Vec::new();
        // A partial list would be harmful: Flink aborts only the transactions that are listed, and would leave the
        // others open.
        if broker.transactions.all().iter().any(|it| it.route() != Route::Wait && lacks_coordinator(broker, it.route()))
        {
            return Err(TransactionError::NotCoordinator);
        }
        // Include the partitions that have no leader, so that they fail the request unless this node gets them.
        for coordinator in broker.transactions.all().iter().filter(|it| !matches!(it.route(), Route::Node(_))) {
            listed.extend(coordinator.list(&select).await?);
        }
        Ok(listed)
    };

    let (error_code, transaction_states) = match listing.await {
        Ok(listed) => (Code::None, listed),
        // This is the only code that admin clients retry here.
        Err(TransactionError::NotCoordinator) => (Code::CoordinatorLoadInProgress, Vec::new()),
        Err(error) => (error.into(), Vec::new()),
    };
    let unknown_state_filters = state_filters.into_iter().filter(|state| !STATES.contains(state)).collect();
    ListTransactionsResponse { error_code, unknown_state_filters, transaction_states, ..Default::default() }
}
