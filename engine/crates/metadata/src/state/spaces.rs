//! The space on the nodes' disks, as they have reported it.
//!
//! It is part of the metadata because every node places copies, and all must agree on who takes one. It changes slowly,
//! so a node needs [few reports](DiskSpace::outdates).

use walrus_common::disk_space::DiskSpace;
use walrus_common::types::NodeId;

use super::{Incarnation, Outcome, State};

impl State {
    pub(super) fn report_space(&mut self, by: Incarnation, space: DiskSpace) -> Outcome {
        if !self.is_current(by.node_id, by.incarnation_id) {
            return Outcome::Stale;
        }
        self.spaces.insert(by.node_id, space);
        Outcome::Applied(vec![true])
    }

    /// Returns a number that is proportional to a node's share of the stored bytes: the size of its disk. The shares
    /// are equal until all nodes have reported.
    pub(crate) fn disk_weight(&self, node_id: NodeId) -> u64 {
        let space = self.spaces.get(&node_id).filter(|_| self.spaces.len() == self.nodes.len());
        space.map_or(1, |space| space.total_bytes.max(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Command;
    use crate::state::fixtures::cluster_in_racks;

    #[test]
    fn only_the_current_process_of_a_member_has_a_report() {
        let mut state = cluster_in_racks(&[""; 2]);
        let report = |node_id, incarnation_id| Command::ReportSpace {
            by: Incarnation { node_id: NodeId(node_id), incarnation_id },
            space: DiskSpace { total_bytes: 100 * node_id, free_bytes: 1 },
        };
        assert_eq!(state.apply(&report(1, 9)), Outcome::Stale);
        state.apply(&report(1, 10));
        assert_eq!(state.disk_weight(NodeId(1)), 1);
        state.apply(&report(2, 20));
        assert_eq!([1, 2].map(|node_id| state.disk_weight(NodeId(node_id))), [100, 200]);

        state.apply(&Command::LeaveNode { node_id: NodeId(2), generation: 0, lost: true });
        state.apply(&Command::RemoveNode { node_id: NodeId(2), generation: 0 });
        assert_eq!(state.spaces.len(), 1);
    }
}
