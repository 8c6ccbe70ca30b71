//! The assertions that debug builds run on a group. `tla/Assignment.tla` specifies how partitions change hands.
//!
//! A replay that has skipped corrupt events can leave a partition with two holders or the epochs out of order, and a
//! checkpoint preserves that. Those rules are therefore asserted of each new event, not of the whole group.

use std::collections::BTreeMap;

use walrus_common::collections::CollectOrdered;

use super::{AWAY_EPOCH, ConsumerGroup, held};
use crate::groups::records::{GroupEpochs, StoredMember};

impl ConsumerGroup {
    /// Panics unless the indexes and the charged memory match the members.
    pub(crate) fn check(&self) {
        let deadlines = self.members.iter().map(|(id, member)| (member.session.deadline(), id.clone()));
        assert_eq!(self.deadlines, deadlines.collect_ordered());
        for (instance_id, id) in &self.by_instance {
            assert_eq!(self.members[id].stored.instance_id.as_ref(), Some(instance_id));
        }
        let mut holders = BTreeMap::new();
        for (id, member) in &self.members {
            assert_eq!(member.session.revoke_by.is_none(), member.stored.revoking.is_empty(), "the deadline of {id}");
            held(&member.stored).for_each(|partition| *holders.entry(*partition).or_default() += 1);
        }
        assert_eq!(self.holders, holders);
        assert_eq!(self.member_bytes, self.members.values().map(|member| member.memory.amount()).sum::<usize>());
        let subscriptions = self.subscriptions.check(self.members.values().map(|member| &member.stored.subscription));
        assert_eq!(self.record_bytes, self.member_bytes + subscriptions);
    }

    /// Panics if the epochs would go back, or if the targets would be ahead of the group.
    pub(crate) fn check_epochs(&self, next: &GroupEpochs) {
        let is_ordered =
            self.epochs.epoch <= next.epoch && (self.epochs.target_epoch..=next.epoch).contains(&next.target_epoch);
        assert!(is_ordered, "{:?} must not become {next:?}", self.epochs);
    }

    /// Panics if a member would get a partition that another one holds, or an epoch other than that of the targets.
    pub(crate) fn check_member(&self, id: &str, next: Option<&StoredMember>) {
        let before = self.members.get(id).map(|member| &member.stored);
        let Some(next) = next else { return assert!(before.is_some(), "{id} is not a member") };
        for partition in held(next) {
            let had =
                before.is_some_and(|it| it.assigned.contains_key(partition) || it.revoking.contains_key(partition));
            assert!(
                had || !self.holders.contains_key(partition),
                "{id} gets {partition:?}, which another member holds"
            );
        }
        assert!(!next.revoking.keys().any(|it| next.assigned.contains_key(it)), "{id} keeps what it revokes");
        let is_kept = before.is_some_and(|before| before.epoch == next.epoch);
        assert!(
            is_kept || [self.epochs.target_epoch, AWAY_EPOCH].contains(&next.epoch),
            "{id} gets epoch {}",
            next.epoch
        );
    }
}
