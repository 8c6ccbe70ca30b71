//! The command that raises the cluster's feature level.

use std::collections::BTreeSet;

use walrus_common::collections::CollectOrdered;
use walrus_common::level::Level;

use super::{Outcome, State};

impl State {
    /// Returns the outcome that `SetLevel` would have.
    pub fn check_level(&self, level: Level) -> Outcome {
        if level < self.level {
            return Outcome::Stale;
        }
        // Nodes that are down or leaving count too, because they may still hold votes and replicas.
        let blocking = self.nodes.iter().filter(|(_, node)| !node.levels.contains(level));
        let blocking: BTreeSet<_> = blocking.map(|(node_id, _)| *node_id).collect_ordered();
        if blocking.is_empty() { Outcome::Applied(vec![true]) } else { Outcome::BlockedBy(blocking) }
    }

    /// Returns true if the cluster has been founded below `level`, and all its nodes support that level.
    pub fn can_rise_to(&self, level: Level) -> bool {
        self.level < level && !self.nodes.is_empty() && self.nodes.values().all(|node| node.levels.contains(level))
    }

    pub(super) fn set_level(&mut self, level: Level) -> Outcome {
        let outcome = self.check_level(level);
        if matches!(outcome, Outcome::Applied(_)) {
            self.level = level;
            self.partitions.record_change_of_all();
        }
        outcome
    }
}

#[cfg(test)]
mod tests {
    use walrus_common::types::NodeId;

    use super::*;
    use crate::state::Command;
    use crate::state::fixtures::release;
    use crate::state::tests::run;

    fn set(level: u32) -> Command {
        Command::SetLevel { level: Level(level) }
    }

    #[test]
    fn a_new_cluster_starts_at_its_founders_highest_level_and_a_restart_does_not_raise_it() {
        assert_eq!(run(&[release(1, "6-7"), release(2, "6-8")]).0.level, Level(7));
        assert_eq!(run(&[release(1, "6"), release(1, "6-7")]).0.level, Level(6));
    }

    #[test]
    fn the_level_rises_only_once_every_node_supports_it_and_never_falls() {
        let (mut state, _) = run(&[release(1, "6"), release(2, "6-7"), release(3, "6")]);
        assert_eq!(state.apply(&set(7)), Outcome::BlockedBy([NodeId(1), NodeId(3)].into()));
        state.apply(&release(1, "6-7"));
        state.apply(&Command::LeaveNode { node_id: NodeId(3), generation: 0, lost: true });
        assert_eq!((state.apply(&set(7)), state.level), (Outcome::BlockedBy([NodeId(3)].into()), Level(6)));
        state.apply(&Command::RemoveNode { node_id: NodeId(3), generation: 0 });
        let applied = Outcome::Applied(vec![true]);
        assert_eq!([7, 7, 6].map(|level| state.apply(&set(level))), [applied.clone(), applied, Outcome::Stale]);
        assert_eq!(state.level, Level(7));
    }

    #[test]
    fn a_node_that_does_not_support_the_level_is_not_registered() {
        let (mut state, _) = run(&[release(1, "6-7")]);
        let before = state.clone();
        for command in [release(1, "6"), release(2, "6"), release(2, "8-9")] {
            assert_eq!(state.apply(&command), Outcome::UnsupportedLevel(Level(7)));
        }
        assert_eq!(State { commands: before.commands, ..state }, before);
    }
}
