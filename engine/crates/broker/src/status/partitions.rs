//! Builds the [`PartitionRow`], for `TOPICS` and for the console.

use walrus_client::protocol::status::PartitionRow;
use walrus_common::collections::{CollectOrdered, SortCold};
use walrus_context::access::{Operation, Resource, Session, topic_of};
use walrus_metadata::state::{PartitionInfo, State};

use super::Status;
use crate::Replicas;

/// Describes a partition. The row has all cursors, and is not marked as stale.
pub fn row(replicas: &Replicas, state: &State, info: &PartitionInfo) -> PartitionRow {
    let Replicas { states, ends } = replicas;
    let config = &state.topic_of(info).config;
    let end = ends.get(info);
    let in_sync = states.in_sync(state, info);
    let last_stable_offset = ends.report(info.id).and_then(|report| report.last_stable_offset);
    PartitionRow {
        name: info.name(),
        first_offset: info.first_offset(),
        next_offset: end.high_watermark,
        records: end.records_from(info.first_offset()),
        transactional: info.transactions.is_some() || last_stable_offset.is_some(),
        last_stable_offset,
        compacted_offset: config.compaction().map(|_| info.compaction.cleaned_end.max(info.first_offset())),
        mirror_of: config.mirror.as_ref().filter(|mirror| !mirror.promoted).map(|mirror| mirror.source.clone()),
        leader_node: states.leader(info),
        segments: info.segments.len(),
        fully_replicated: in_sync.len() >= state.target_replicas(config),
        in_sync,
        stale: false,
        possible_loss: info.lost.clone(),
        loss_accepted: !info.lost.is_empty() && !info.has_open_loss(),
        holes: end.holes,
        remote_bytes: info.offloaded.as_deref().map_or(0, |offloaded| offloaded.bytes),
        cursors: info.cursors.iter().map(|(group, cursor)| (group.clone(), cursor.offset)).collect_ordered(),
    }
}

impl Status {
    /// Handles `TOPICS`: returns the rows, sorted by name. Omits the topics and groups that `session` may not describe.
    pub async fn partitions(&self, session: &Session) -> Vec<PartitionRow> {
        let replicas = self.broker.replicas().await;
        // A node without a lease still lists the partitions, marked as stale. After the loss of a majority, an operator
        // needs their names to read from a surviving node.
        let stale = !self.broker.context.lease.is_valid();

        let mut rows = Vec::new();
        self.visit_partitions(|state, info| rows.push(row(&replicas, state, info)));
        rows.retain(|row| session.allows(Operation::Describe, topic_of(&row.name)));
        rows.sort_cold_by(|a, b| a.name.cmp(&b.name));

        for row in &mut rows {
            row.cursors.retain(|group, _| session.allows(Operation::Describe, Resource::Group(group)));
            if stale {
                row.leader_node = None;
            }
            row.stale = stale;
        }
        rows
    }
}
