//! The one way to learn where partitions end, for every count and lag that Walrus shows.
//!
//! Only a partition's leader knows its end: to a node without a replica, the open segment looks empty.

use std::collections::HashMap;
use std::sync::Arc;

use futures_util::future::join_all;
use walrus_common::collections::{SmallMap, SortCold};
use walrus_common::counts::{Holes, records_between};
use walrus_common::types::{NodeId, Offset, PartitionId};
use walrus_metadata::state::PartitionInfo;

use super::Log;
use super::in_sync::led_partitions;
use super::partition::registry::PartitionRegistry;
use super::rpc::messages::LedPartition;

/// What the leaders have reported. A partition without a report ends where this node's replica does.
pub struct Ends {
    reports: HashMap<PartitionId, LedPartition>,
    local: Arc<PartitionRegistry>,
}

/// The end of one partition.
pub struct End<'a> {
    info: &'a PartitionInfo,
    pub high_watermark: Offset,
    /// False if the leader has not reported and this node has no replica of the open segment. `high_watermark` is then
    /// only that segment's base offset, which may be far too low.
    pub is_known: bool,
    /// The holes of the sealed segments and of the open one.
    pub holes: Holes,
}

impl End<'_> {
    /// Returns the number of retained records from `offset` on.
    pub fn records_from(&self, offset: Offset) -> u64 {
        self.records_between(offset, self.high_watermark)
    }

    /// Returns the number of retained records from `from` up to `to`.
    pub(crate) fn records_between(&self, from: Offset, to: Offset) -> u64 {
        records_between(from.max(self.info.first_offset())..to, &self.info.lost, &self.holes)
    }
}

impl Ends {
    /// Asks each leader of these partitions once. The cost does not depend on the cluster's other partitions.
    pub async fn of(log: &Arc<Log>, partitions: impl IntoIterator<Item = PartitionId>) -> Self {
        let mut by_leader = SmallMap::<NodeId, Vec<PartitionId>>::new();
        log.context.metadata.view(|state| {
            for info in partitions.into_iter().filter_map(|id| state.partition_by_id(id)) {
                by_leader.entry(info.last().leader).or_default().push(info.id);
            }
        });
        let unreachable = log.context.metadata.unreachable_nodes();
        let is_worth_asking = |node_id: &NodeId| {
            *node_id == log.context.config.node_id || (log.context.lease.is_valid() && !unreachable.contains(node_id))
        };
        by_leader.retain(|node_id, _| *node_id != NodeId::NONE && is_worth_asking(node_id));
        let requests = by_leader.into_iter().map(|(node_id, ids)| led_partitions(log, node_id, ids));
        Ends::from_reports(log, join_all(requests).await.into_iter().flatten().collect())
    }

    /// Combines reports that the caller already has.
    pub fn from_reports(log: &Log, mut reports: Vec<LedPartition>) -> Self {
        // A deposed leader may report on the same partition as its successor. Sort by segment, so that the report on
        // the newest segment is inserted into the map last and wins.
        reports.sort_cold_by_key(|report| report.uid);
        let reports = reports.into_iter().map(|report| (report.uid.partition_id, report)).collect();
        Ends { reports, local: Arc::clone(&log.partitions) }
    }

    /// Returns the leader's report on a partition.
    pub fn report(&self, id: PartitionId) -> Option<&LedPartition> {
        self.reports.get(&id)
    }

    /// Returns the end of a partition. It may be called inside a view of the metadata.
    pub fn get<'a>(&self, info: &'a PartitionInfo) -> End<'a> {
        let last = info.last();
        let report = self.report(info.id);
        // Ignore a report on a segment that has been sealed since. The metadata already has that segment's end and its
        // holes, which would otherwise be counted twice.
        let open = match report.filter(|report| report.uid.number >= last.number) {
            Some(report) if report.uid.number == last.number => Some((report.high_watermark, report.holes.clone())),
            Some(report) => Some((report.high_watermark, Holes::NONE)),
            None => self.local.by_id(info.id).and_then(|partition| partition.segment(last.uid(info.id))).map(|open| {
                let count = open.committed().max(open.readable_end());
                (last.base_offset + count, open.holes(count))
            }),
        };
        let is_known = open.is_some() || report.is_some();
        let (high_watermark, open_holes) = open.unwrap_or((last.base_offset, Holes::NONE));
        let mut holes = info.holes.clone();
        holes.append(&open_holes, last.base_offset);
        End { info, high_watermark, is_known, holes }
    }
}
