//! Makes transactions and groups work again after an operator has accepted that their logs have lost records.
//!
//! A group's pending offset is *orphaned* if no marker will end it: the transaction coordinator has forgotten the
//! transaction, or the group's log has lost the marker. Consumers that require stable offsets would wait forever.

use std::collections::HashSet;

use walrus_common::types::{NodeId, PartitionId};
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_partitions::partition::Route;
use walrus_partitions::transactions::{
    Decision, MARKERS_MAX, Marker, MarkerRequest, MarkerTarget, Producer, TransactionKey, marker_target, write_markers,
};

use super::peers::{Request, Response};
use super::{Coordinator, Coordinators, Record};
use crate::internal_topic::GROUPS;

impl Coordinators {
    /// Resumes every coordinator in the cluster whose log has lost records, and returns the names of their partitions.
    /// Then drops the orphaned offsets. Fails with `NotReady` if a coordinator cannot be reached; the others resume
    /// anyway, and the call may be repeated.
    pub async fn accept_loss(&self) -> Result<Vec<String>, BrokerError> {
        self.shared.log.catch_up().await?;
        if self.all().is_empty() {
            return Ok(Vec::new());
        }
        let mut resumed = Vec::new();
        let mut unreachable = Vec::new();
        for (partition, coordinator) in (0..).zip(self.all()) {
            match self.ask(self.node_of(coordinator), Request::AcceptLoss { partition }).await {
                Some(Response::LossAccepted(Some(true))) => resumed.push(coordinator.partition.name.to_string()),
                Some(Response::LossAccepted(Some(false))) => {}
                _ => unreachable.push(&*coordinator.partition.name),
            }
        }
        if !unreachable.is_empty() {
            let text = format!("failed to reach the coordinators of {}; try again", unreachable.join(", "));
            return Err(BrokerError::new(ErrorKind::NotReady, text));
        }
        if self.drop_orphaned_offsets().await.is_none() {
            let text = "failed to reach a coordinator while dropping the offsets of lost transactions; try again";
            return Err(BrokerError::new(ErrorKind::NotReady, text));
        }
        Ok(resumed)
    }

    /// Sends an abort marker for each orphaned offset. Returns `None` if a coordinator does not respond.
    async fn drop_orphaned_offsets(&self) -> Option<()> {
        let log = &self.shared.log;
        let partitions: Vec<PartitionId> =
            self.shared.context.metadata.view(|state| state.partitions_of(GROUPS.name).map(|info| info.id).collect());
        // List the pending offsets before the unfinished transactions. Every listed offset then belongs to a
        // transaction that had already begun. If that transaction is missing from the second list, it is either lost or
        // has all its markers, in which case another marker changes nothing. In the opposite order, a transaction that
        // began between the two lists would look lost, and its offsets would be dropped.
        let mut pending = Vec::new();
        for partition_id in partitions {
            let MarkerTarget::Leader(node_id, segment) = marker_target(log, partition_id) else { return None };
            let response = self.ask(node_id, Request::PendingOffsets { partition_id }).await?;
            pending.push((node_id, segment, response.into_transactions()?));
        }
        let mut unfinished = HashSet::new();
        for (partition, coordinator) in (0..).zip(self.all()) {
            let response = self.ask(self.node_of(coordinator), Request::Unfinished { partition }).await?;
            unfinished.extend(response.into_transactions()?);
        }
        for (node_id, segment, mut orphans) in pending {
            orphans.retain(|transaction| !unfinished.contains(transaction));
            let abort = |&(id, number): &TransactionKey| {
                // The group coordinator ignores a marker's epoch, so any value will do.
                let marker = Marker { producer: Producer { id, epoch: 0 }, number, decision: Decision::Abort };
                MarkerRequest { segment, marker }
            };
            for chunk in orphans.chunks(MARKERS_MAX) {
                if write_markers(log, node_id, chunk.iter().map(abort).collect()).await.contains(&false) {
                    return None;
                }
                tracing::warn!(transactions = chunk.len(), "dropped the pending offsets of lost transactions");
            }
        }
        Some(())
    }

    /// Returns the node that leads the coordinator's partition, or this one if none does.
    fn node_of(&self, coordinator: &Coordinator) -> NodeId {
        match coordinator.route() {
            Route::Node(node_id) => node_id,
            _ => self.shared.context.config.node_id,
        }
    }

    /// Returns the response of a node, which may be this one.
    async fn ask(&self, node_id: NodeId, request: Request) -> Option<Response> {
        if node_id == self.shared.context.config.node_id {
            return Some(self.answer(request).await);
        }
        self.shared.context.services.call(node_id, &request).await.ok()
    }

    /// Handles [`Request::AcceptLoss`].
    pub(super) async fn accept_loss_here(&self, partition: u32) -> Option<bool> {
        let coordinator = self.all().get(partition as usize).filter(|it| it.route() == Route::Here)?;
        let is_accepted = coordinator.accept_loss().await.ok()?;
        if is_accepted {
            tracing::warn!(partition = %coordinator.partition.name, "accepted the loss of transaction state");
        }
        Some(is_accepted)
    }

    /// Handles [`Request::Unfinished`].
    pub(super) async fn unfinished_here(&self, partition: u32) -> Option<Vec<TransactionKey>> {
        let unfinished = |_: &str, record: &Record| (!record.is_idle()).then_some((record.writer().id, record.number));
        self.all().get(partition as usize)?.list(unfinished).await.ok()
    }

    /// Handles [`Request::PendingOffsets`].
    pub(super) async fn pending_offsets_here(&self, partition_id: PartitionId) -> Option<Vec<TransactionKey>> {
        let log = &self.shared.log;
        log.pending_offsets(log.partitions().by_id(partition_id)?).await
    }
}
