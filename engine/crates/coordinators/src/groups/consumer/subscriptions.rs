//! The distinct subscriptions of a group. The members of an application usually have the same one, and share its copy.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use walrus_context::budget::{Budget, Reservation};

use super::decrement;
use crate::groups::records::Subscription;

/// Memory charged for a subscription, not counting its topics and its pattern.
const SUBSCRIPTION_BYTES: usize = 256;
/// Memory charged for each topic of a subscription, not counting two copies of its name.
const TOPIC_BYTES: usize = 128;

/// One copy of each subscription that a member has.
#[derive(Default)]
pub(super) struct Subscriptions {
    copies: BTreeMap<Arc<Subscription>, Usage>,
    /// Number of copies that name each topic.
    topics: BTreeMap<String, usize>,
    /// Memory charged for all copies.
    bytes: usize,
}

struct Usage {
    members: usize,
    memory: Reservation,
}

impl Subscriptions {
    /// Counts a member that has this subscription, and returns the copy that the member must keep instead.
    pub(super) fn add(&mut self, subscription: Arc<Subscription>, budget: &Arc<Budget>) -> Arc<Subscription> {
        let entry = self.copies.entry(subscription);
        let copy = Arc::clone(entry.key());
        let usage = entry.or_insert_with(|| {
            copy.topics().for_each(|topic| *self.topics.entry(topic.clone()).or_default() += 1);
            let memory = budget.force_reserve(copy_bytes(&copy));
            self.bytes += memory.amount();
            Usage { members: 0, memory }
        });
        usage.members += 1;
        copy
    }

    /// Reverses [`Subscriptions::add`].
    pub(super) fn remove(&mut self, subscription: &Subscription) {
        let usage = self.copies.get_mut(subscription).expect("each member's subscription was added");
        usage.members -= 1;
        if usage.members == 0 {
            self.bytes -= usage.memory.amount();
            self.copies.remove(subscription);
            subscription.topics().for_each(|topic| decrement(&mut self.topics, topic));
        }
    }

    /// Panics unless exactly these members are counted, and each keeps the shared copy. Returns the sum of their
    /// [`record_bytes`].
    pub(super) fn check<'a>(&self, of_members: impl Iterator<Item = &'a Arc<Subscription>>) -> usize {
        let mut members = HashMap::new();
        of_members.for_each(|copy| *members.entry(Arc::as_ptr(copy)).or_default() += 1);
        assert_eq!(members, self.copies.iter().map(|(copy, usage)| (Arc::as_ptr(copy), usage.members)).collect());
        let mut topics = BTreeMap::new();
        self.iter().flat_map(|copy| copy.topics()).for_each(|topic| *topics.entry(topic.clone()).or_default() += 1);
        assert_eq!(self.topics, topics);
        assert_eq!(self.bytes, self.iter().map(|copy| copy_bytes(copy)).sum::<usize>());
        self.copies.iter().map(|(copy, usage)| usage.members * record_bytes(copy)).sum()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<Subscription>> {
        self.copies.keys()
    }

    /// Iterates over the topics that at least one member subscribes to.
    pub(super) fn topics(&self) -> impl Iterator<Item = &String> {
        self.topics.keys()
    }

    /// Returns the memory charged for all copies.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns what [`Subscriptions::bytes`] would be if members went from their first subscription to their second.
    pub(super) fn bytes_after<'a>(
        &self,
        changes: impl Iterator<Item = (Option<&'a Subscription>, &'a Subscription)>,
    ) -> usize {
        let members = |subscription: &Subscription| self.copies.get(subscription).map_or(0, |usage| usage.members);
        let mut after = BTreeMap::new();
        for (old, new) in changes {
            *after.entry(new).or_insert_with(|| members(new)) += 1;
            if let Some(old) = old {
                *after.entry(old).or_insert_with(|| members(old)) -= 1;
            }
        }
        after.into_iter().fold(self.bytes, |bytes, (subscription, after)| match (members(subscription), after) {
            (0, _) => bytes + copy_bytes(subscription),
            (_, 0) => bytes - copy_bytes(subscription),
            _ => bytes,
        })
    }
}

/// Estimates the memory of a subscription, including its entries in the index of topics.
fn copy_bytes(subscription: &Subscription) -> usize {
    let topics = subscription.names.iter().chain(&subscription.matched).map(|topic| TOPIC_BYTES + 2 * topic.len());
    SUBSCRIPTION_BYTES + subscription.pattern.len() + topics.sum::<usize>()
}

/// Estimates the bytes that a subscription adds to a member's record in the log. Members share one copy in memory, but
/// each member's record repeats it.
pub(super) fn record_bytes(subscription: &Subscription) -> usize {
    /// Two quotes and a comma.
    const JSON_BYTES: usize = 3;
    let topics = subscription.names.iter().chain(&subscription.matched).map(|topic| JSON_BYTES + topic.len());
    subscription.pattern.len() + topics.sum::<usize>()
}
