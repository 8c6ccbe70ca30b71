//! Turns the metadata of a cluster that has lost its majority into that of a cluster of surviving nodes.
//!
//! The survivor's metadata may be outdated, so the old cluster may have assigned offsets, segment numbers and partition
//! ids that it does not list. Offsets and partition ids therefore continue far ahead, and no segment number of which
//! the survivor's disk holds a trace is assigned again.
//!
//! A single survivor seals its segments offline. Several survivors cannot see each other's disks, so they leave that to
//! the usual recovery, and skip a fixed range of segment numbers and epochs.

use std::collections::{BTreeMap, BTreeSet};

use walrus_common::collections::CollectOrdered;
use walrus_common::counts::records_between;
use walrus_common::types::{Epoch, NodeId, PartitionId, SegmentUid};

use super::{Closing, Loss, NodeInfo, OwnerTokens, PartitionInfo, Phase, Placement, Replica, SegmentAt, State};

/// Offsets that are skipped beyond the last known segment. The old cluster may have written any number of further
/// segments, and skipped a billion offsets after each possible loss.
const OFFSETS_SKIPPED: u64 = 1 << 40;
/// Command numbers, and so partition ids, that are skipped. Committed offsets may name unknown partitions.
const COMMANDS_SKIPPED: u64 = 1 << 32;
/// Segment numbers that several survivors skip, out of 2³⁶. Each one took the old cluster a Raft entry that no survivor
/// has received.
pub(super) const SEGMENTS_SKIPPED: u64 = 1 << 24;
/// Epochs and compaction steps that they skip, likewise.
const STEPS_SKIPPED: u64 = 1 << 24;

/// What a surviving node has on its disk.
#[derive(Debug, Default)]
pub struct Holdings {
    /// The number of records and of bytes in each segment file.
    pub files: BTreeMap<SegmentUid, (u64, u64)>,
    /// The segments that have a fence entry.
    pub fenced: BTreeSet<SegmentUid>,
}

/// What a new cluster keeps of one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Remains {
    pub partition_id: PartitionId,
    /// Number of records.
    pub records: u64,
    /// The new gaps, in offset order. The last one is the possible loss at the end of the partition.
    pub missing: Vec<Loss>,
}

impl State {
    /// Returns true if the segment was opened after the last change that this state includes.
    pub fn is_older_than(&self, uid: SegmentUid) -> bool {
        let partition = self.partition_by_id(uid.partition_id);
        partition.map_or(!self.has_assigned(uid.partition_id), |partition| uid.position() > partition.last().number)
    }

    /// Declares all nodes but the `kept` ones dead, and fences the last segment of every partition.
    pub fn keep_nodes(&mut self, kept: &BTreeSet<NodeId>) {
        self.declared_dead = self.nodes.keys().copied().filter(|node_id| !kept.contains(node_id)).collect_ordered();
        self.leaving = self.declared_dead.clone();
        self.commands += COMMANDS_SKIPPED;
        self.leave_bucket();
        let ids: Vec<PartitionId> = self.partitions.keys().copied().collect();
        for id in ids {
            let partition = self.partitions.get_mut(&id).expect("the id was just listed");
            partition.skips_ahead = true;
            partition.compaction.claim = None;
            partition.reassignment = None;
            // The step names a pass's output, and a survivor may hold one that this state does not list.
            partition.compaction.steps += STEPS_SKIPPED;
            partition.segments.edit(partition.segments.len() - 1, |last| {
                // A lost node may have fenced a survivor's replica with a later epoch, which would block the recovery.
                last.epoch = Epoch(last.epoch.0 + STEPS_SKIPPED);
                // The failure detector names a recoverer.
                last.phase = Phase::Sealing { recoverer: NodeId::NONE, recoverer_incarnation: 0 };
            });
        }
    }

    /// Forgets what the old cluster has offloaded. The new one has another id, and so another folder in the bucket.
    fn leave_bucket(&mut self) {
        self.owner_tokens = OwnerTokens::default();
        let offloaded = self.partitions.values().filter(|partition| partition.offloaded.is_some());
        for id in offloaded.map(|partition| partition.id).collect::<Vec<_>>() {
            self.partitions.get_mut(&id).expect("the id was just listed").drop_offloaded();
        }
    }

    /// Removes all nodes but `node_id`, and all records that it does not hold.
    pub fn keep_only(&mut self, node_id: NodeId, info: NodeInfo, held: &Holdings, at_ms: u64) -> Vec<Remains> {
        let replica = Replica { node_id, disk_id: info.disk_id.clone() };
        // No process has this incarnation any longer, so the next start seals the new segments and opens its own.
        let next = Placement {
            leader: node_id,
            leader_incarnation: info.incarnation_id,
            replicas: vec![replica.clone()],
            write_quorum: 1,
        };
        self.generations.insert(node_id, info.generation);
        self.nodes = [(node_id, info)].collect_ordered();
        self.throttles.nodes.retain(|id, _| *id == node_id);
        self.spaces.clear();
        self.leaving.clear();
        self.declared_dead.clear();
        self.leave_bucket();
        // The traces are sorted, so each partition ends up with its highest segment number.
        let traces = held.files.keys().chain(&held.fenced).map(|uid| (uid.partition_id, uid.position()));
        let highest: BTreeMap<PartitionId, u64> = traces.collect_ordered::<BTreeSet<_>>().into_iter().collect_ordered();
        self.commands = self.commands.max(highest.keys().last().map_or(0, |id| id.0)) + COMMANDS_SKIPPED;

        let ids: Vec<PartitionId> = self.partitions.keys().copied().collect();
        let reduce = |partition_id| {
            let partition = self.partitions.get_mut(&partition_id).expect("the id was just listed");
            partition.compaction.claim = None;
            partition.reassignment = None;
            let mut missing = partition.keep_sealed(&replica, held);
            let last = partition.last();
            let uid = SegmentUid { partition_id, number: last.number };
            let (count, bytes) = held.files.get(&uid).copied().unwrap_or_default();
            let from = last.base_offset + count;
            let closing = Closing {
                possible_loss: true,
                holders: Some(vec![replica.clone()]),
                next: next.clone(),
                ..Closing::new(SegmentAt { uid, epoch: last.epoch }, count, bytes)
            };
            assert!(self.seal_and_open(&closing, at_ms), "the closing names the last segment at its epoch");
            let partition = self.partitions.get_mut(&partition_id).expect("the id was just listed");
            partition.skip_ahead(highest.get(&partition_id).map_or(0, |number| number + 1));
            let tail = partition.last().base_offset;
            missing.push(Loss { from, next: tail, exact: false });
            Remains {
                partition_id,
                records: records_between(partition.first_offset()..tail, &partition.lost, &partition.holes),
                missing,
            }
        };
        ids.into_iter().map(reduce).collect()
    }
}

impl PartitionInfo {
    /// Widens the gap before the segment that has just been opened, and raises its number to at least `number`.
    pub(super) fn skip_ahead(&mut self, number: u64) {
        let mut open = self.segments.pop().expect("a chain is never empty");
        open.number = open.number.max(number);
        open.base_offset += OFFSETS_SKIPPED;
        self.lost.last_mut().expect("a possible loss leaves a gap").next = open.base_offset;
        self.segments.push(open);
    }

    /// Makes `replica` the only replica of each sealed segment, and cuts the segment to the records that it holds.
    /// Returns the resulting gaps.
    fn keep_sealed(&mut self, replica: &Replica, held: &Holdings) -> Vec<Loss> {
        let mut missing: Vec<Loss> = Vec::new();
        let mut index = 0;
        while let Phase::Sealed { count, .. } = self.segments[index].phase {
            self.segments.edit(index, |segment| {
                segment.replicas = vec![replica.clone()];
                segment.incomplete = Vec::new();
            });

            let segment = &self.segments[index];
            // A segment has one writer, so a file holds a prefix of it even if the node is not listed as a replica.
            let left = held.files.get(&segment.uid(self.id)).map_or(0, |(records, _)| *records);
            if left < count {
                let from = segment.base_offset + left;
                let next = segment.base_offset + count;
                match missing.last_mut() {
                    Some(last) if last.next == from => last.next = next,
                    _ => missing.push(Loss { from, next, exact: true }),
                }
                self.truncate_sealed(index, left);
            }

            // A segment without records has left the chain.
            index += usize::from(left > 0 || count == 0);
        }
        missing
    }
}

#[cfg(test)]
mod tests {
    use walrus_common::types::Offset;

    use super::*;
    use crate::state::fixtures;

    #[test]
    fn missing_records_become_gaps_and_nothing_on_the_disk_is_assigned_again() {
        let mut state = State::default();
        state.apply(&fixtures::create_topic("t", 3));
        let partition = state.named_mut("t");
        let (partition_id, open) = (partition.id, partition.last().clone());
        let mut segments = vec![open; 5];
        for (number, segment) in (1..).zip(&mut segments) {
            (segment.number, segment.base_offset) = (number, Offset(10 * (number - 1)));
            if number < 5 {
                segment.phase = Phase::Sealed { count: 10, bytes: 100, at_ms: 0 };
            }
        }
        partition.segments = segments.into();
        let uid = |number| SegmentUid { partition_id, number };
        let unknown = SegmentUid { partition_id: PartitionId(70), number: 1 };
        let files = [(uid(1), 10), (uid(2), 4), (uid(4), 10), (uid(5), 3), (uid(6), 1), (unknown, 1)];
        let held = Holdings { files: files.map(|(uid, count)| (uid, (count, 100))).into(), fenced: [uid(7)].into() };
        assert_eq!([uid(5), uid(6), unknown].map(|uid| state.is_older_than(uid)), [false, true, true]);

        let info = fixtures::cluster_in_racks(&[""]).nodes[&NodeId(1)].clone();
        let remains = state.keep_only(NodeId(2), NodeInfo { disk_id: "d".into(), incarnation_id: 1, ..info }, &held, 0);

        let partition = state.named("t");
        let tail = partition.last().base_offset;
        assert!(tail > Offset(1 << 40), "offsets that the old cluster may have assigned are skipped");
        let missing = vec![
            Loss { from: Offset(14), next: Offset(30), exact: true },
            Loss { from: Offset(43), next: tail, exact: false },
        ];
        assert_eq!(partition.lost, missing);
        assert_eq!(remains, [Remains { partition_id, records: 27, missing }]);
        assert_eq!(partition.segments.iter().map(|segment| segment.number).collect::<Vec<_>>(), [1, 2, 4, 5, 8]);
        let only_replica = [Replica { node_id: NodeId(2), disk_id: "d".into() }];
        assert!(partition.segments.iter().all(|segment| segment.replicas == only_replica));
        assert!(state.has_assigned(unknown.partition_id) && state.has_assigned(PartitionId(1_000_000)));
    }

    #[test]
    fn several_survivors_skip_offsets_numbers_and_epochs_at_the_first_seal_only() {
        let mut state = fixtures::cluster_in_racks(&[""; 4]);
        state.apply(&fixtures::create_topic("t", 3));
        state.keep_nodes(&[NodeId(2), NodeId(4)].into());
        assert_eq!(state.declared_dead, [NodeId(1), NodeId(3)].into());
        let mut seal = || {
            let partition = state.named("t");
            let at = SegmentAt { uid: partition.last().uid(partition.id), epoch: partition.last().epoch };
            assert!(at.epoch > Epoch(STEPS_SKIPPED));
            assert!(state.seal_and_open(&Closing::new(at, 5, 100), 0));
            (state.named("t").last().number, state.named("t").last().base_offset)
        };
        let (number, next) = seal();
        assert!(number > SEGMENTS_SKIPPED && next > Offset(OFFSETS_SKIPPED));
        assert_eq!(seal(), (number + 1, next + 5));
        assert_eq!(state.named("t").lost, [Loss { from: Offset(5), next, exact: false }]);
    }
}
