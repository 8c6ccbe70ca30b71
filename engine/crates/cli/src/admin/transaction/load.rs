//! Asks the transaction coordinators and the partition leaders for their transactions.

use std::collections::BTreeSet;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::describe_producers_request::TopicRequest;
use kafka_protocol::messages::describe_transactions_response::TransactionState;
use kafka_protocol::messages::{DescribeProducersRequest, DescribeTransactionsRequest, ListTransactionsRequest};
use serde::Serialize;
use walrus_common::collections::{CollectOrdered, SortCold};
use walrus_metadata::state::INTERNAL_TOPICS;

use crate::admin::partitions::Partitions;
use crate::admin::position::Selection;
use crate::failure::Failure;
use crate::kafka::{Cluster, KafkaError, To, by_leader, check, text, topic_name};

const TRANSACTIONS_TOPIC: &str = INTERNAL_TOPICS[1];

/// The state of a transaction that has not been decided.
pub(super) const ONGOING: &str = "Ongoing";
/// The states in which a transaction can hold up consumers.
const OPEN_STATES: [&str; 3] = [ONGOING, "PrepareCommit", "PrepareAbort"];

/// A transactional id as its coordinator knows it. The field names of these types are a public interface.
#[derive(Debug, Serialize)]
pub(crate) struct Transaction {
    pub(super) transactional_id: String,
    pub(super) state: String,
    pub(super) producer_id: i64,
    pub(super) producer_epoch: i16,
    pub(super) timeout_ms: i32,
    /// In Unix milliseconds. Absent unless the transaction is open.
    pub(super) started_ms: Option<i64>,
    /// Such as `orders/3`.
    pub(super) partitions: Vec<String>,
}

impl From<TransactionState> for Transaction {
    fn from(found: TransactionState) -> Self {
        let partitions = found
            .topics
            .iter()
            .flat_map(|topic| topic.partitions.iter().map(|index| format!("{}/{index}", topic.topic.as_str())));
        let is_open = OPEN_STATES.contains(&found.transaction_state.as_str());
        Transaction {
            transactional_id: found.transactional_id.to_string(),
            state: found.transaction_state.to_string(),
            producer_id: found.producer_id.0,
            producer_epoch: found.producer_epoch,
            timeout_ms: found.transaction_timeout_ms,
            started_ms: Some(found.transaction_start_time_ms).filter(|time_ms| is_open && *time_ms >= 0),
            partitions: partitions.collect(),
        }
    }
}

/// A transaction that has records in a partition, and no marker yet.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) struct Open {
    pub(in crate::admin) topic: String,
    pub(crate) partition: i32,
    pub(crate) first_offset: i64,
    pub(in crate::admin) producer_id: i64,
    pub(in crate::admin) producer_epoch: i16,
}

impl Open {
    pub(super) fn partition_name(&self) -> String {
        format!("{}/{}", self.topic, self.partition)
    }

    /// Names the transaction by its transactional id if that is among `known`, and otherwise by its producer id.
    pub(crate) fn holder(&self, known: &[Transaction]) -> String {
        match known.iter().find(|transaction| self.belongs_to(transaction)) {
            Some(transaction) => format!("`{}`", transaction.transactional_id.escape_debug()),
            None => format!("producer {}", self.producer_id),
        }
    }

    /// Returns true if the coordinator of `transaction` will write this one's marker.
    pub(super) fn belongs_to(&self, transaction: &Transaction) -> bool {
        transaction.producer_id == self.producer_id
            && OPEN_STATES.contains(&transaction.state.as_str())
            && transaction.partitions.contains(&self.partition_name())
    }
}

/// Returns the open transactions of all coordinators, or with `all` every transactional id. Fails if one is missing.
pub(crate) fn transactions(cluster: &mut Cluster, all: bool) -> Result<Vec<Transaction>, KafkaError> {
    let states = if all { Vec::new() } else { OPEN_STATES.map(text).into() };
    let request = ListTransactionsRequest::default().with_state_filters(states);
    cluster.retry(|cluster| {
        let topic = match cluster.try_topic(TRANSACTIONS_TOPIC) {
            Err(KafkaError::NoTopic(_)) => return Ok(Vec::new()),
            Err(error) if error.code() == Some(ResponseError::TopicAuthorizationFailed) => None,
            topic => Some(topic?),
        };
        // Each node lists the ids that it coordinates, so the list is complete only if no coordinator is missing.
        let nodes: Vec<i32> = match topic {
            Some(topic) => by_leader(&topic, 0..topic.partitions.len() as i32)?.keys().copied().collect(),
            None => cluster.metadata(Some(&[]))?.brokers.iter().map(|node| node.node_id.0).collect(),
        };
        let mut found = Vec::new();
        for node in nodes {
            let listed = cluster.call(To::Node(node), &request)?;
            check(listed.error_code, Some("failed to list the transactions"))?;
            let ids = listed.transaction_states.into_iter().map(|listed| listed.transactional_id).collect();
            let describe = DescribeTransactionsRequest::default().with_transactional_ids(ids);
            for described in cluster.call(To::Node(node), &describe)?.transaction_states {
                // The id may have expired meanwhile.
                if described.error_code != ResponseError::TransactionalIdNotFound.code() {
                    check(described.error_code, Some("failed to describe a transaction"))?;
                    found.push(Transaction::from(described));
                }
            }
        }
        found.retain(|transaction| all || OPEN_STATES.contains(&transaction.state.as_str()));
        found.sort_cold_by(|a, b| a.transactional_id.cmp(&b.transactional_id));
        Ok(found)
    })
}

/// Returns the state of one transactional id.
pub(super) fn transaction(cluster: &mut Cluster, id: &str) -> Result<Transaction, Failure> {
    let request = DescribeTransactionsRequest::default().with_transactional_ids(vec![text(id).into()]);
    let found = cluster.retry(|cluster| {
        let found = cluster.call_transaction_coordinator(id, &request)?.transaction_states.pop();
        let found = found.filter(|found| found.error_code != ResponseError::TransactionalIdNotFound.code());
        check(found.as_ref().map_or(0, |it| it.error_code), Some(&format!("failed to describe transaction `{id}`")))?;
        Ok(found)
    })?;
    let unknown = || format!("there is no transactional id `{id}`; `transaction list --all` lists them");
    found.map(Transaction::from).ok_or_else(|| Failure::Refused(unknown()))
}

/// Returns the open transactions in some partitions of a topic. Makes one attempt.
pub(crate) fn open_in(cluster: &mut Cluster, topic: &str, partitions: &[i32]) -> Result<Vec<Open>, KafkaError> {
    let mut found = Vec::new();
    if partitions.is_empty() {
        return Ok(found);
    }
    for (leader, led) in by_leader(&cluster.try_topic(topic)?, partitions.iter().copied())? {
        let asked = TopicRequest::default().with_name(topic_name(topic)).with_partition_indexes(led);
        let response = cluster.call(To::Node(leader), &DescribeProducersRequest::default().with_topics(vec![asked]))?;
        for partition in response.topics.iter().flat_map(|topic| &topic.partitions) {
            check(partition.error_code, Some(&format!("failed to list the open transactions of `{topic}`")))?;
            let open = partition.active_producers.iter().filter(|producer| producer.current_txn_start_offset >= 0);
            found.extend(open.map(|producer| Open {
                topic: topic.into(),
                partition: partition.partition_index,
                first_offset: producer.current_txn_start_offset,
                producer_id: producer.producer_id.0,
                producer_epoch: producer.producer_epoch as i16,
            }));
        }
    }
    found.sort_cold();
    Ok(found)
}

/// Returns the open transactions in the selected partitions, or in all. Skips those that cannot be examined, and passes
/// the reasons to `skipped`.
pub(super) fn open_everywhere(
    cluster: &mut Cluster,
    partitions: &Partitions,
    only: Option<&Selection>,
    mut skipped: impl FnMut(KafkaError),
) -> Vec<Open> {
    let topics: BTreeSet<&str> = partitions.iter().map(|(topic, _, _)| topic).collect_ordered();
    let mut found = Vec::new();
    for topic in topics {
        let mut unstable = partitions.unstable(topic);
        unstable.retain(|index| only.is_none_or(|only| only.contains(topic, *index)));
        match cluster.retry(|cluster| open_in(cluster, topic, &unstable)) {
            Ok(open) => found.extend(open),
            Err(error) => skipped(error),
        }
    }
    found
}
