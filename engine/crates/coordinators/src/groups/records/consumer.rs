//! The durable state of a group that uses the consumer protocol (KIP-848). These types are stored as JSON.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use walrus_common::types::PartitionId;

/// A partition as the consumer protocol names it: the id of its topic's partition 0, and its index.
pub type PartitionRef = (PartitionId, u32);

/// Partitions that a member holds, each with the member epoch in which it was assigned.
pub(crate) type HeldPartitions = BTreeMap<PartitionRef, i32>;

/// The algorithm that computes a group's target assignment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Assignor {
    #[default]
    Uniform,
    Range,
}

impl Assignor {
    pub const ALL: [Assignor; 2] = [Assignor::Uniform, Assignor::Range];

    /// Returns the value of `group.remote.assignor` that selects it.
    pub fn name(self) -> &'static str {
        match self {
            Assignor::Uniform => "uniform",
            Assignor::Range => "range",
        }
    }
}

/// Identifies a set of partitions. Ids only grow, so creating or deleting partitions changes at least one field.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PartitionsVersion {
    pub count: u64,
    pub highest_id: u64,
}

/// The part of a group's state that belongs to no member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupEpochs {
    /// Increases whenever the members, their subscriptions or the subscribed partitions change.
    pub epoch: i32,
    /// The epoch for which the members' targets were computed.
    pub target_epoch: i32,
    /// The assignor that computed the targets.
    pub assignor: Assignor,
    /// The partitions for which the targets were computed.
    pub partitions: PartitionsVersion,
    /// When an epoch last changed, in milliseconds since the Unix epoch.
    pub time_ms: u64,
}

impl Default for GroupEpochs {
    /// The epochs start at 1, because a member with epoch 0 is joining.
    fn default() -> Self {
        let (assignor, partitions) = Default::default();
        GroupEpochs { epoch: 1, target_epoch: 1, assignor, partitions, time_ms: 0 }
    }
}

/// What a member wants to read.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Subscription {
    pub names: BTreeSet<String>,
    /// A regular expression, or the empty string.
    pub pattern: String,
    /// The topics that match `pattern` and that the member may describe.
    pub matched: BTreeSet<String>,
    pub assignor: Option<Assignor>,
}

impl Subscription {
    /// Iterates over the subscribed topics, which need not exist.
    pub(crate) fn topics(&self) -> impl Iterator<Item = &String> {
        self.names.union(&self.matched)
    }
}

/// A member of a group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StoredMember {
    /// The `group.instance.id` of a static member.
    pub instance_id: Option<String>,
    pub rack_id: Option<String>,
    pub client_id: String,
    pub address: Option<IpAddr>,
    /// The user who joined, whose limits the member counts against.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// How long the member may take to revoke partitions.
    pub rebalance_ms: u64,
    /// Shared in memory with the group's members that have an equal one.
    #[serde(with = "shared")]
    pub subscription: Arc<Subscription>,
    /// The target epoch that the member has reached, or −2 while a static member is away.
    pub epoch: i32,
    /// The epoch that the member still has if the last response was lost.
    pub previous_epoch: i32,
    /// The partitions that the assignor has chosen for the member.
    pub target: BTreeSet<PartitionRef>,
    /// The partitions that the member may consume.
    #[serde(with = "pairs")]
    pub assigned: HeldPartitions,
    /// The partitions that the member must give up, and may still be consuming.
    #[serde(with = "pairs")]
    pub revoking: HeldPartitions,
}

/// Stores a map as a list, because JSON allows only strings as keys.
mod pairs {
    use serde::{Deserialize, Deserializer, Serializer};
    use walrus_common::collections::CollectOrdered;

    use super::{HeldPartitions, PartitionRef};

    pub(super) fn serialize<S: Serializer>(held: &HeldPartitions, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(held)
    }

    pub(super) fn deserialize<'a, D: Deserializer<'a>>(deserializer: D) -> Result<HeldPartitions, D::Error> {
        Ok(Vec::<(PartitionRef, i32)>::deserialize(deserializer)?.into_iter().collect_ordered())
    }
}

/// Stores a shared subscription as its value.
mod shared {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::{Arc, Subscription};

    pub(super) fn serialize<S: Serializer>(subscription: &Subscription, serializer: S) -> Result<S::Ok, S::Error> {
        subscription.serialize(serializer)
    }

    pub(super) fn deserialize<'a, D: Deserializer<'a>>(deserializer: D) -> Result<Arc<Subscription>, D::Error> {
        Subscription::deserialize(deserializer).map(Arc::new)
    }
}
