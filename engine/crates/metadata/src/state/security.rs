//! The security mode of each node, and whether the cluster has become secure.
//!
//! **Invariant:** once all nodes have been in secure mode at the same time, no command makes the cluster open or half
//! open again. This state only ever restricts a node: its own flags alone can open it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use walrus_common::types::NodeId;

use super::{Incarnation, Outcome, State};

/// What a node's flags allow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SecurityMode {
    Open,
    /// Secure mode with `--migrate-security`, which also serves the nodes and clients of open mode.
    HalfOpen,
    Secure,
}

/// The modes that the nodes have reported.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SecurityModes {
    /// A node without an entry counts as open. Empty once `is_final` is set.
    reported: BTreeMap<NodeId, SecurityMode>,
    is_final: bool,
}

impl SecurityModes {
    /// Returns true if every node must run in secure mode from now on.
    pub fn is_final(&self) -> bool {
        self.is_final
    }

    pub fn of(&self, node_id: NodeId) -> SecurityMode {
        self.reported.get(&node_id).copied().unwrap_or(SecurityMode::Open)
    }

    pub fn has_half_open_node(&self) -> bool {
        self.reported.values().any(|mode| *mode == SecurityMode::HalfOpen)
    }
}

impl State {
    pub(super) fn report_security(&mut self, by: Incarnation, mode: SecurityMode) -> Outcome {
        if self.security.is_final || !self.is_current(by.node_id, by.incarnation_id) {
            return Outcome::Stale;
        }
        self.security.reported.insert(by.node_id, mode);
        self.finalize_security();
        Outcome::Applied(vec![true])
    }

    /// Forgets the nodes that have left, and makes secure mode final if all others are in it.
    pub(super) fn finalize_security(&mut self) {
        self.security.reported.retain(|node_id, _| self.nodes.contains_key(node_id));
        if !self.nodes.is_empty() && self.nodes.keys().all(|id| self.security.of(*id) == SecurityMode::Secure) {
            self.security = SecurityModes { reported: BTreeMap::new(), is_final: true };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::SecurityMode::{HalfOpen, Open, Secure};
    use super::*;
    use crate::state::Command;
    use crate::state::fixtures::cluster_in_racks;

    fn report(node_id: u64, mode: SecurityMode) -> Command {
        Command::ReportSecurity { by: Incarnation { node_id: NodeId(node_id), incarnation_id: 10 * node_id }, mode }
    }

    #[test]
    fn a_node_can_go_back_until_all_are_secure() {
        let mut state = cluster_in_racks(&["", ""]);
        for (node_id, mode, is_half_open) in
            [(1, HalfOpen, true), (1, Open, false), (1, Secure, false), (1, HalfOpen, true), (2, Secure, true)]
        {
            state.apply(&report(node_id, mode));
            assert_eq!((state.security.has_half_open_node(), state.security.is_final()), (is_half_open, false));
        }
        let earlier = Incarnation { node_id: NodeId(1), incarnation_id: 9 };
        assert_eq!(state.apply(&Command::ReportSecurity { by: earlier, mode: Secure }), Outcome::Stale);
        state.apply(&report(1, Secure));
        assert_eq!(state.apply(&report(2, HalfOpen)), Outcome::Stale);
        assert!(state.security.is_final() && !state.security.has_half_open_node());
    }

    #[test]
    fn removing_the_last_half_open_node_makes_secure_mode_final() {
        let mut state = cluster_in_racks(&["", ""]);
        state.apply(&report(1, Secure));
        state.apply(&report(2, HalfOpen));
        state.apply(&Command::LeaveNode { node_id: NodeId(2), generation: 0, lost: true });
        assert!(!state.security.is_final());
        state.apply(&Command::RemoveNode { node_id: NodeId(2), generation: 0 });
        assert!(state.security.is_final());
    }
}
