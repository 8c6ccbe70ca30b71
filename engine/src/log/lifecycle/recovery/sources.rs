//! Keeps a recovery from depending on a replica that answers the fence, but whose records cannot be read.
//!
//! A half-broken leader usually has the longest log, and may still pass a small response. The write-back of its tail
//! would then fail for as long as the fault lasts. Ignoring a response is as safe as never receiving it, so the other
//! replicas decide the end whenever they are enough.

use std::collections::BTreeSet;

use walrus_common::types::NodeId;

use super::{State, close_at_once, holders};
use crate::log::replication::quorum::end;

impl State {
    /// Remembers the replicas that the write-back has read from. Call it before their responses are cleared.
    pub(super) fn record_failed_sources(&mut self) {
        let end = end(&self.answers, self.recovery.write_quorum);
        let sources = end.into_iter().flat_map(|end| holders(&self.recovery, &self.answers, end));
        self.failed_sources = sources.map(|source| source.node_id).collect();
    }

    /// Drops the responses of `unreachable` nodes and of failed sources, if a write-back would involve them and the
    /// others prove where the segment ends. Returns false while a response that may prove it is outstanding.
    pub(super) fn avoid_bad_sources(&mut self, unreachable: &BTreeSet<NodeId>) -> bool {
        let write_quorum = self.recovery.write_quorum;
        let Some(longest) = end(&self.answers, write_quorum) else { return true };
        // A recovery that nothing helps needs all responses, to seal the segment without a write quorum.
        if self.closable.is_some() || self.has_failed_for_long() || close_at_once(self, longest).is_some() {
            return true;
        }
        let without = |failed: &[NodeId]| -> Vec<_> {
            let is_bad = |node_id| unreachable.contains(node_id) || failed.contains(node_id);
            let pairs = self.recovery.replicas.iter().zip(&self.answers);
            pairs.map(|(replica, answer)| answer.filter(|_| !is_bad(&replica.node_id))).collect()
        };
        let has_tried_all = self.tried.iter().all(|tried| *tried);
        let has_quorum = |answers: &[Option<_>]| answers.iter().flatten().count() >= write_quorum;
        let mut others = without(&self.failed_sources);
        // A dropped replica is no target either. If the write quorum needs it, the write-back would fail again, and two
        // healthy replicas would take turns as the failed source.
        if has_tried_all && !has_quorum(&others) {
            others = without(&[]);
        }
        if others == self.answers {
            return true;
        }
        let has_targets = has_tried_all || has_quorum(&others);
        if has_targets && end(&others, write_quorum).is_some_and(|end| !end.possible_loss) {
            // `asked` is cleared by a response. Without this, the dropped ones would be requested again at once.
            for (asked, answer) in self.asked.iter_mut().zip(&self.answers) {
                *asked |= answer.is_some();
            }
            self.answers = others;
            return true;
        }
        has_tried_all
    }
}
