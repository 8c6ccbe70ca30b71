//! Handles an operator's request to move partitions to other nodes.

use walrus_common::types::NodeId;
use walrus_metadata::state::{PartitionInfo, State};

use super::Broker;
use crate::error::{BrokerError, ErrorKind};

/// The requested replicas of a partition's open segment, starting with the leader.
pub struct Assignment {
    pub index: u32,
    pub replicas: Vec<NodeId>,
}

impl Assignment {
    fn is_in_effect(&self, partition: &PartitionInfo) -> bool {
        let last = partition.last();
        self.replicas.first() == Some(&last.leader)
            && self.replicas.len() == last.replicas.len()
            && last.replicas.iter().all(|replica| self.replicas.contains(&replica.node_id))
    }
}

/// Succeeds if the partitions of a topic already have these replicas.
pub async fn reassign(
    broker: &Broker,
    topic: &str,
    assignments: &[Assignment],
    _may_resize: bool,
) -> Result<(), BrokerError> {
    broker.log.catch_up().await?;
    broker.log.metadata.view(|state| assignments.iter().try_for_each(|assignment| check(state, topic, assignment)))
}

fn check(state: &State, topic: &str, assignment: &Assignment) -> Result<(), BrokerError> {
    let Some(partition) = state.partition(topic, assignment.index) else {
        return Err(BrokerError::new(
            ErrorKind::UnknownTopic,
            format!("partition {} does not exist", assignment.index),
        ));
    };
    if assignment.is_in_effect(partition) {
        return Ok(());
    }
    Err(BrokerError::new(
        ErrorKind::BadRequest,
        "the cluster places replicas itself; to empty a node, use `walrus-cli leave`",
    ))
}
