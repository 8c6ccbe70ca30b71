//! Routes a connection's writes to the leaders of their partitions.
//!
//! Records for local partitions are appended directly. The rest is forwarded in one message per node. The connection
//! waits for all responses before it continues, so a newer write never overtakes an older one for the same partition.
//!
//! Records that a node rejects because it is no longer the leader are retried at the next leader. Records that got no
//! response are never retried, because they may have been stored.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;
use walrus_common::collections::SmallMap;
use walrus_common::types::{NodeId, Offset};
use walrus_context::access::Session;
use walrus_context::error::BrokerError;
use walrus_metadata::state::SegmentAt;
use walrus_partitions::append::{Accepted, Blocked, Payload, rules};
use walrus_partitions::partition::{Partition, Route};
use walrus_store::SplitPolicy;

use super::forward::ForwardError;
use super::forward::messages::{Remainder, WriteOutcome, put_group};
use super::{Broker, RETRY_INTERVAL, forward, topics};

/// Routes the writes of one socket read, grouped by partition.
pub struct AppendRouter<'a> {
    groups: Vec<PartitionWrite<'a>>,
    limit: Duration,
}

/// The records for one partition.
struct PartitionWrite<'a> {
    partition: Result<Arc<Partition>, String>,
    take: SplitPolicy,
    /// The records that have no outcome yet.
    rest: &'a [&'a [u8]],
    /// Number of leading records of `rest` that the next attempt covers. The record after them is too large.
    admitted: usize,
    /// The route and segment at the last attempt. Any change from it justifies an immediate retry, even a change that
    /// happened while the response was in flight.
    tried: Option<(Route, SegmentAt)>,
    parts: Vec<Part>,
}

/// The outcome of consecutive records.
pub enum Part {
    /// This node has appended the records. They may not be committed yet.
    Here(Arc<Partition>, Accepted),
    /// Another node has responded for the records, or they were rejected.
    Elsewhere {
        /// Offset of the first record.
        first_offset: Offset,
        /// Number of records.
        count: u32,
        /// Number of leading records that were stored.
        stored: u32,
        /// The error for the remaining records.
        rejection: Option<BrokerError>,
    },
}

/// The next step for a [`PartitionWrite`].
enum Step {
    Done,
    Wait,
    Send(NodeId),
}

impl<'a> AppendRouter<'a> {
    /// Creates an empty router. Records that find no leader within `limit` are rejected.
    pub fn new(limit: Duration) -> Self {
        AppendRouter { groups: Vec::new(), limit }
    }

    /// Adds the records for one partition. `Err` holds the name of a topic that has not been resolved yet.
    pub fn add(&mut self, partition: Result<Arc<Partition>, String>, records: &'a [&'a [u8]]) {
        self.groups.push(PartitionWrite {
            partition,
            take: SplitPolicy::UpToLimit,
            rest: records,
            admitted: 0,
            tried: None,
            parts: Vec::new(),
        });
    }

    /// Adds records that the caller has already rejected, so that their outcome keeps its place among the others.
    pub fn add_rejected(&mut self, records: &'a [&'a [u8]], rejection: BrokerError) {
        self.add(Err(String::new()), records);
        self.groups.last_mut().expect("a group was just added").reject(rejection);
    }

    /// Adds records that must be stored atomically.
    pub fn add_atomic(&mut self, partition: &Arc<Partition>, records: &'a [&'a [u8]]) {
        let partition = Ok(Arc::clone(partition));
        self.groups.push(PartitionWrite {
            partition,
            take: SplitPolicy::AllOrNone,
            rest: records,
            admitted: 0,
            tried: None,
            parts: Vec::new(),
        });
    }

    /// Appends or forwards all records until each has an outcome. Local appends may not be committed yet on return.
    /// The caller has checked that `session` may write them; it is needed here only to create a missing topic.
    pub async fn store(&mut self, broker: &Arc<Broker>, session: &Session) {
        // The number of records that were left at the first wait for a leader, and the end of that wait. It begins again
        // once some are stored, because sending them can take any time on a full link.
        let mut wait: Option<(usize, Instant)> = None;
        loop {
            let mut by_node: SmallMap<NodeId, Vec<usize>> = SmallMap::new();
            let mut waiting = false;
            for (index, group) in self.groups.iter_mut().enumerate() {
                match group.step(broker, session).await {
                    Step::Done => {}
                    Step::Wait => waiting = true,
                    Step::Send(node_id) => by_node.entry(node_id).or_default().push(index),
                }
            }
            if by_node.is_empty() && !waiting {
                return;
            }
            let moved = self.send(broker, by_node).await;
            if !waiting && !moved {
                continue;
            }

            let left = self.groups.iter().map(|group| group.rest.len()).sum();
            wait.take_if(|(left_before, _)| *left_before != left);
            let (_, deadline) = *wait.get_or_insert((left, Instant::now() + self.limit));
            if Instant::now() >= deadline || broker.context.lease.is_isolated() {
                self.groups.iter_mut().for_each(|group| group.reject(BrokerError::no_leader_for_append()));
                return;
            }
            self.wait_for_change().await;
        }
    }

    /// Forwards each node's groups concurrently. Returns true if some records must be retried.
    async fn send(&mut self, broker: &Arc<Broker>, by_node: SmallMap<NodeId, Vec<usize>>) -> bool {
        let mut tasks = JoinSet::new();
        let mut unanswered: Vec<usize> = by_node.values().flatten().copied().collect();
        for (node_id, indices) in by_node {
            let mut message = Vec::new();
            for index in &indices {
                let group = &self.groups[*index];
                if let Ok(partition) = &group.partition {
                    put_group(
                        &mut message,
                        &partition.name,
                        partition.last_at(),
                        group.take,
                        &group.rest[..group.admitted],
                    );
                }
            }

            // The node leads all these partitions, so watching one is enough to notice that it was deposed.
            let partition = indices.first().and_then(|index| self.groups[*index].partition.clone().ok());
            let broker = Arc::clone(broker);
            tasks.spawn(async move {
                let deposed = async {
                    match partition {
                        Some(partition) => forward::deposed(&partition, node_id).await,
                        None => std::future::pending().await,
                    }
                    // After a planned move, the node still answers, although on a full link that can take long.
                    broker.log.unless_unreachable(node_id, std::future::pending::<()>()).await
                };
                let outcome = tokio::select! {
                    outcome = broker.forwards.write(node_id, &message) => outcome,
                    _ = deposed => Err(ForwardError::Unknown),
                };
                (indices, outcome)
            });
        }

        let mut moved = false;
        while let Some(done) = tasks.join_next().await {
            let Ok((indices, outcome)) = done else { continue };
            unanswered.retain(|index| !indices.contains(index));
            moved |= self.record_outcome(&indices, outcome);
        }

        // A task that panicked may have sent its groups.
        for index in unanswered {
            self.groups[index].reject(BrokerError::append_outcome_unknown());
        }
        moved
    }

    fn record_outcome(&mut self, indices: &[usize], outcome: Result<Vec<WriteOutcome>, ForwardError>) -> bool {
        match outcome {
            Err(ForwardError::NotSent) => return true,
            Ok(all) if all.len() == indices.len() => {
                let groups = indices.iter().zip(all);
                return groups
                    .fold(false, |moved, (index, written)| self.groups[*index].record_outcome(written) || moved);
            }
            Ok(_) | Err(ForwardError::Unknown) => {
                for index in indices {
                    self.groups[*index].reject(BrokerError::append_outcome_unknown());
                }
            }
        }
        false
    }

    /// Waits until the first pending partition's route or segment differs from the last attempt. The wait is short,
    /// because a renewed lease or a restored connection changes neither.
    async fn wait_for_change(&self) {
        let mut pending = self.groups.iter().filter(|group| !group.rest.is_empty());
        let tried = pending.find_map(|group| Some((group.partition.as_ref().ok()?, group.tried?)));
        let Some((partition, seen)) = tried else { return tokio::time::sleep(RETRY_INTERVAL).await };
        // Retry on a change and on a timeout alike.
        let _ = tokio::time::timeout(RETRY_INTERVAL, partition.changed_since(seen)).await;
    }

    /// Returns the outcomes in the order in which the groups were added.
    pub fn into_parts(self) -> impl Iterator<Item = Part> {
        self.groups.into_iter().flat_map(|group| group.parts)
    }

    /// Returns the number of records that this node has appended.
    pub fn stored_here(&self) -> u64 {
        let parts = self.groups.iter().flat_map(|group| &group.parts);
        parts.map(|part| if let Part::Here(_, accepted) = part { accepted.count } else { 0 }).sum()
    }
}

impl PartitionWrite<'_> {
    /// Appends as many records as possible locally, and returns what to do with the rest.
    async fn step(&mut self, broker: &Arc<Broker>, session: &Session) -> Step {
        while !self.rest.is_empty() {
            let Ok(partition) = self.partition.clone() else {
                self.look_up(broker, session).await;
                continue;
            };

            // Check the record sizes here, so that only an oversized record is rejected. The leader checks them too,
            // but it would also reject all the records that follow it.
            let rules = partition.append_rules();
            match rules::admit_records(&rules, self.rest, self.take) {
                Ok(admitted) => self.admitted = admitted.len(),
                Err(rejection) => {
                    self.reject_first(if self.take == SplitPolicy::AllOrNone { self.rest.len() } else { 1 }, rejection);
                    continue;
                }
            }

            self.tried = Some(partition.route_and_last());
            match broker.log.append(&partition, Payload::Records(&self.rest[..self.admitted], self.take)) {
                Ok(accepted) => {
                    self.rest = &self.rest[accepted.count as usize..];
                    self.parts.push(Part::Here(partition, accepted));
                }
                Err(Blocked::BackPressure(lacking)) => broker.log.wait_for_capacity(lacking).await,
                Err(Blocked::NotReady(_)) => return Step::Wait,
                Err(Blocked::Elsewhere(node_id)) => return Step::Send(node_id),
                Err(Blocked::Deleted) => self.partition = Err(partition.name.to_string()),
                Err(Blocked::Duplicate(_)) => self.reject(BrokerError::duplicate_batch()),
                Err(Blocked::Overtaking { .. }) => unreachable!("records have no sequence numbers"),
                Err(Blocked::Rejected(rejection)) => self.reject(rejection),
            }
        }
        Step::Done
    }

    async fn look_up(&mut self, broker: &Arc<Broker>, session: &Session) {
        let Err(name) = &self.partition else { return };
        match topics::find_or_create(broker, session, name).await {
            Ok(()) => {
                if let Some(partition) = broker.log.partitions().get(name) {
                    self.partition = Ok(partition);
                }
            }
            Err(rejection) => self.reject(rejection),
        }
    }

    /// Rejects all records that have no outcome yet.
    fn reject(&mut self, rejection: BrokerError) {
        self.reject_first(self.rest.len(), rejection);
    }

    fn reject_first(&mut self, count: usize, rejection: BrokerError) {
        self.rest = &self.rest[count..];
        let count = count as u32;
        if count > 0 {
            self.parts.push(Part::Elsewhere {
                first_offset: Offset::default(),
                count,
                stored: 0,
                rejection: Some(rejection),
            });
        }
    }

    /// Applies the leader's response. Returns true if some records must be retried at another leader.
    fn record_outcome(&mut self, written: WriteOutcome) -> bool {
        let WriteOutcome { first_offset, stored, rest } = written;
        let stored = stored.min(self.rest.len() as u32);
        if stored > 0 {
            self.parts.push(Part::Elsewhere { first_offset, count: stored, stored, rejection: None });
            self.rest = &self.rest[stored as usize..];
        }
        match rest {
            Remainder::Nothing => false,
            Remainder::NotLeader => !self.rest.is_empty(),
            Remainder::Rejected(rejection) => {
                self.reject(rejection);
                false
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use walrus_partitions::partition::AppendState;
    use walrus_partitions::partition::fixtures::partition_named;

    use super::*;

    /// During a rollover, the new metadata often arrives before the old leader's response.
    #[tokio::test(start_paused = true)]
    async fn a_leader_change_during_a_request_triggers_an_immediate_retry() {
        let partition = partition_named("t");
        partition.set_append_state(AppendState::Elsewhere(NodeId(2)));
        let records: &[&[u8]] = &[b"record"];
        let mut writes = AppendRouter::new(Duration::from_secs(5));
        writes.add(Ok(Arc::clone(&partition)), records);
        writes.groups[0].tried = Some(partition.route_and_last());

        let began = Instant::now();
        writes.wait_for_change().await;
        assert_eq!(began.elapsed(), RETRY_INTERVAL, "nothing has changed");

        partition.set_append_state(AppendState::Elsewhere(NodeId(3)));
        let began = Instant::now();
        writes.wait_for_change().await;
        assert_eq!(began.elapsed(), Duration::ZERO, "node 3 can be tried at once");
    }
}
