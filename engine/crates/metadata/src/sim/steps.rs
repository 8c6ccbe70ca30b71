//! Reports the metadata changes that are steps of the replication protocol to [`walrus_common::sim::steps`].

use walrus_common::sim::steps::{Holder, Step, is_first_to_apply, node, segment};
use walrus_common::types::{Durability, NodeId, PartitionId, SegmentUid};

use crate::state::{Closing, Command, Outcome, State};

/// Records the steps of `command`. Only the first node to apply it is recorded.
pub(super) fn applied(state: &State, command: &Command, outcome: &Outcome) {
    if !is_first_to_apply(state.commands) {
        return;
    }
    match (command, outcome) {
        (Command::RegisterNode { node_id, info }, Outcome::Registered(_)) => {
            node(*node_id, Step::Registered { disk: &info.disk_id });
        }
        (Command::CreateTopic { config, .. }, Outcome::Created(id)) => {
            (0..u64::from(config.partitions)).for_each(|number| opened(state, PartitionId(id.0 + number)));
        }
        (Command::BeginSeal { segments, recoverers, .. }, Outcome::Applied(done)) => {
            for ((at, to), _) in segments.iter().zip(recoverers).zip(done).filter(|(_, done)| **done) {
                let step = Step::BeginSeal { epoch: at.epoch.next(), recoverer: to.node_id, run: to.incarnation_id };
                segment(NodeId::NONE, at.uid, step);
            }
        }
        (Command::SealAndOpen { closings, .. }, Outcome::Applied(done)) => {
            for (closing, _) in closings.iter().zip(done).filter(|(_, done)| **done) {
                let Closing { segment: at, count, possible_loss, .. } = *closing;
                segment(NodeId::NONE, at.uid, Step::Sealed { epoch: at.epoch, count, possible_loss });
                opened(state, at.uid.partition_id);
            }
        }
        (Command::RecordLoss { uid, left, .. }, Outcome::Applied(_)) => {
            segment(NodeId::NONE, *uid, Step::Lost { left: *left });
        }
        _ => {}
    }
}

fn opened(state: &State, partition_id: PartitionId) {
    let Some(partition) = state.partition_by_id(partition_id) else { return };
    let last = partition.last();
    let holders = last.replicas.iter().map(|replica| Holder { node_id: replica.node_id, disk_id: &replica.disk_id });
    let step = Step::Open {
        run: last.leader_incarnation,
        epoch: last.epoch,
        base: last.base_offset.0,
        replicas: holders.collect(),
        write_quorum: last.write_quorum,
        synced: last.flush || state.topic_of(partition).config.durability == Durability::Synced,
    };
    segment(last.leader, SegmentUid { partition_id, number: last.number }, step);
}
