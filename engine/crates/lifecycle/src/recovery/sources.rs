//! Keeps a recovery from depending on a replica that answers the fence, but whose records cannot be read.
//!
//! A leader with a faulty disk or network usually has the longest replica, and may still manage to send the small fence
//! response. The recovery would choose its length as the end, and then fail to copy its last records for as long as the
//! fault lasts.
//!
//! Ignoring a response is safe, because the protocol must also work if that response is lost. So whenever the other
//! replicas are enough to determine the end, the recovery uses only theirs.

use std::collections::BTreeSet;

use walrus_common::types::NodeId;
use walrus_partitions::replication::quorum::end;

use super::State;
use super::seal::{close_at_once, holders};

impl State {
    /// Remembers the replicas that the write-back has read from. Call it before their responses are cleared.
    pub(super) fn record_failed_sources(&mut self) {
        let end = end(&self.answers, self.recovery.write_quorum);
        let sources = end.into_iter().flat_map(|end| holders(&self.recovery, &self.answers, end));
        self.failed_sources = sources.map(|source| source.node_id).collect();
    }

    /// If the segment needs a write-back, drops the responses of `unreachable` nodes and of the sources of a failed
    /// write-back, provided that the remaining responses determine the end without a possible loss. Returns false if
    /// the recovery should first wait for a replica that has not been tried yet.
    pub(super) fn avoid_bad_sources(&mut self, unreachable: &BTreeSet<NodeId>) -> bool {
        let write_quorum = self.recovery.write_quorum;
        let Some(longest) = end(&self.answers, write_quorum) else { return true };
        // Keep all responses if no write-back is needed. Also keep them if write-back has been failing for a long time:
        // the last resort is to seal without a write quorum, and that needs a response from every replica.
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
        // A replica whose response is dropped is not used as a target either. If no write quorum remains without the
        // failed sources, keep them. Otherwise the next write-back would fail for lack of a target and blame its own
        // source, and two healthy replicas would keep excluding each other.
        if has_tried_all && !has_quorum(&others) {
            others = without(&[]);
        }
        if others == self.answers {
            return true;
        }
        let has_targets = has_tried_all || has_quorum(&others);
        if has_targets && end(&others, write_quorum).is_some_and(|end| !end.possible_loss) {
            // Mark the replicas that have responded as asked. Otherwise `ask` would see that the dropped ones have no
            // response, and request it again at once.
            for (asked, answer) in self.asked.iter_mut().zip(&self.answers) {
                *asked |= answer.is_some();
            }
            self.answers = others;
            return true;
        }
        has_tried_all
    }
}
