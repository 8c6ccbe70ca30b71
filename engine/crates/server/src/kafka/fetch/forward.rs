//! Serves a consumer at an [old route](crate::kafka::old_routes), if this node cannot serve it as a follower.
//!
//! Each round of reads asks each leader once for the offsets of its partitions. A partition without news needs nothing
//! more. Records that this node knows to be committed are read as at a holder, and the leader reads the others.
//!
//! ```text
//!  offsets ─┬─▶ no news ─────────────────▶ wait at the leader ──▶ next round
//!           ├─▶ committed here ──────────▶ this node's replica, or a holder
//!           └─▶ anything else ───────────▶ the leader's read
//! ```
//! Such a partition never counts as idle, because nothing on this node changes when the leader appends.

use std::collections::HashMap;
use std::sync::Arc;

use futures_util::future::join_all;
use tokio::task::{AbortHandle, JoinSet};
use walrus_common::collections::{SmallMap, SortCold};
use walrus_common::types::{NodeId, Offset, PartitionId};
use walrus_partitions::partition::{Partition, Route};
use walrus_partitions::read::{ConsumerOffsets, Reader};

use super::Fetch;
use super::read::{PartitionData, Position, read};
use super::state::Found;
use crate::kafka::errors::Code;
use crate::kafka::leader_wait::LeaderWait;
use crate::kafka::old_routes::OldRoutes;

/// What the leaders have said in one round of reads. A partition is missing if its leader has changed since.
pub(super) type Reports = HashMap<PartitionId, Report>;

#[derive(Clone, Copy)]
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(super) enum Report {
    Offsets(ConsumerOffsets),
    /// The leader has not answered, so its partitions must not wait for it one after the other.
    Failed,
}

/// A connection's long polls at the leaders, one for each. They outlast the request that has started them: cancelling
/// one would close its connection, and a busy partition on this node ends many requests early.
#[derive(Default)]
pub(super) struct LeaderPolls {
    tasks: JoinSet<()>,
    by_leader: SmallMap<NodeId, (Vec<PartitionId>, AbortHandle)>,
}

impl LeaderPolls {
    /// Runs `poll`, which ends once the offsets of the partitions `ids` may have changed at `leader`, unless such a poll
    /// is running already. The `ids` must be sorted.
    fn start(&mut self, leader: NodeId, ids: Vec<PartitionId>, poll: impl Future<Output = ()> + Send + 'static) {
        match self.by_leader.get(&leader) {
            // If that poll has older offsets, it is about to end, and the next round starts a new one.
            Some((polled, task)) if *polled == ids && !task.is_finished() => return,
            Some((_, task)) => task.abort(),
            None => {}
        }

        self.by_leader.insert(leader, (ids, self.tasks.spawn(poll)));
    }

    /// Waits until a poll has ended.
    pub(super) async fn next(&mut self) {
        if self.tasks.join_next().await.is_none() {
            std::future::pending::<()>().await;
        }
    }
}

impl Fetch<'_> {
    /// Returns the partition's leader, if this node answers only with its help.
    pub(super) fn leader_to_ask(&self, partition: &Partition, leader_wait: LeaderWait) -> Option<NodeId> {
        let log = &self.broker.log;
        if leader_wait.old_routes == OldRoutes::Rejected {
            return None;
        }
        let Route::Node(leader) = partition.route() else { return None };
        (leader_wait.may_forward(log, partition) && !log.may_report_end(partition, self.reader)).then_some(leader)
    }

    /// Like [`read`], for a partition that has a [`Fetch::leader_to_ask`].
    pub(super) async fn read_forwarded(
        &mut self,
        partition: &Arc<Partition>,
        position: Position,
        capacity: Option<usize>,
        leader_wait: LeaderWait,
    ) -> PartitionData {
        if self.reports.is_none() {
            self.reports = Some(self.ask_leaders(leader_wait).await);
        }
        let at_leader = match self.reports.as_ref().and_then(|reports| reports.get(&partition.id)) {
            Some(Report::Offsets(offsets)) => Some(*offsets),
            Some(Report::Failed) => return PartitionData::error(Code::NotLeaderOrFollower),
            None => None,
        };

        let broker = self.broker;
        let read_as = |reader| read(broker, partition, position, capacity, leader_wait, self.zero_copy, reader);
        let offset = u64::try_from(position.offset).ok().map(Offset);
        let end = at_leader.and_then(|offsets| offsets.end(position.isolation));
        let (Some(at_leader), Some(offset), Some(end)) = (at_leader, offset, end) else {
            return read_as(self.reader).await;
        };

        if offset == end || capacity.is_none() {
            return PartitionData::forwarded_without_records(Arc::clone(partition), offset, at_leader);
        }
        // Only the leader knows the outcomes of recent transactions.
        let is_committed_here = (at_leader.log_start_offset..partition.offsets().readable_end).contains(&offset)
            && !partition.is_transactional();
        if !is_committed_here {
            return read_as(self.reader).await;
        }

        let mut found = read_as(Reader::ReferredConsumer).await;
        if found.code == Code::None {
            found.offsets.advance_to(at_leader);
            found.at_leader = Some(at_leader);
        }
        found
    }

    /// Asks the leaders of all changed partitions that need it, concurrently.
    async fn ask_leaders(&mut self, leader_wait: LeaderWait) -> Reports {
        let mut by_leader = SmallMap::<NodeId, Vec<PartitionId>>::new();
        for slot in self.state.changed() {
            if let Ok(partition) = self.finder.partition(self.state.entry(slot)).await
                && let Some(leader) = self.leader_to_ask(&partition, leader_wait)
            {
                by_leader.entry(leader).or_default().push(partition.id);
            }
        }

        let log = &self.broker.log;
        let ask =
            |(leader, ids): (NodeId, Vec<PartitionId>)| async move { (log.offsets_at(leader, ids.clone()).await, ids) };
        let mut reports = Reports::new();
        for (answer, ids) in join_all(by_leader.into_iter().map(ask)).await {
            match answer {
                Some(all) => {
                    reports.extend(ids.into_iter().zip(all).filter_map(|(id, it)| Some((id, Report::Offsets(it?)))));
                }
                None => reports.extend(ids.into_iter().map(|id| (id, Report::Failed))),
            }
        }
        reports
    }

    /// Makes the wait for records end as well when a leader has news for a forwarded partition in `found`.
    pub(super) fn poll_leaders(&mut self, found: &Found) {
        let mut by_leader = SmallMap::<NodeId, Vec<_>>::new();
        for (_, found) in found {
            // With any other route, the chain has changed since the read, which ends the wait anyway.
            if let (Some(offsets), Some((partition, _))) = (found.at_leader, &found.next)
                && let Route::Node(leader) = partition.route()
            {
                by_leader.entry(leader).or_default().push((partition.id, offsets));
            }
        }

        for (leader, mut known) in by_leader {
            known.sort_cold_by_key(|(id, _)| *id);
            let ids = known.iter().map(|(id, _)| *id).collect();
            let log = Arc::clone(&self.broker.log);
            self.state.leader_polls.start(leader, ids, async move { log.change_at(leader, known).await });
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::sync::oneshot;

    use super::*;

    /// Asks for a poll, which ends when the returned sender is dropped. The sender is closed if the poll does not run.
    fn start(polls: &mut LeaderPolls, partition: u64) -> oneshot::Sender<()> {
        let (end, ended) = oneshot::channel();
        polls.start(NodeId(2), vec![PartitionId(partition)], ended.map(drop));
        end
    }

    #[tokio::test]
    async fn a_poll_is_kept_until_it_ends_or_other_partitions_are_wanted() {
        let mut polls = LeaderPolls::default();
        assert!(polls.next().now_or_never().is_none());
        let first = start(&mut polls, 1);
        assert!(start(&mut polls, 1).is_closed(), "a second poll would cost a connection");
        assert!(!first.is_closed() && polls.next().now_or_never().is_none());

        drop(first);
        polls.next().await;
        let second = start(&mut polls, 1);
        assert!(!second.is_closed());

        let other = start(&mut polls, 2);
        assert!(!other.is_closed());
        polls.next().await;
        assert!(second.is_closed());
    }
}
