//! Describes a share group for admin clients, the console and the metrics.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use walrus_common::collections::{CollectOrdered, SortCold};
use walrus_common::types::{Offset, PartitionId};
use walrus_metadata::state::{PartitionInfo, State as Metadata};
use walrus_partitions::ends::Ends;

use super::partition::{MemberHash, Outcomes, RecordState, SharePartition};
use super::{ShareGroup, ShareMember};
use crate::groups::{Coordinator, Description, GroupError, GroupType, PartitionRef};

/// Maximum number of locks that are listed for a partition. Those with the lowest offsets come first.
const LISTED_LOCKS_MAX: usize = 200;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ShareDescription {
    pub group: String,
    pub epoch: i32,
    /// The settings that were made on the group.
    pub settings: BTreeMap<String, String>,
    pub members: Vec<ShareMemberDescription>,
    /// Sorted by topic and index. Deleted partitions are left out.
    pub partitions: Vec<SharePartitionDescription>,
}

impl ShareDescription {
    /// Returns Kafka's name for the group state.
    pub fn state(&self) -> &'static str {
        state(self.members.len())
    }
}

fn state(members: usize) -> &'static str {
    if members == 0 { "Empty" } else { "Stable" }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ShareMemberDescription {
    pub id: String,
    pub member: ShareMember,
    /// Empty in a summary.
    pub assignment: BTreeSet<PartitionRef>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SharePartitionDescription {
    pub id: PartitionId,
    pub topic: String,
    pub index: u32,
    /// All records below it are finished.
    pub start_offset: Offset,
    /// The first offset that was never handed out.
    pub next_offset: Offset,
    /// `None` until [`SharePartitionDescription::set_lag`] is called.
    pub lag: Option<u64>,
    /// Number of records that wait for a redelivery.
    pub available: u64,
    pub locked: u64,
    /// Number of records that wait for their dead letters.
    pub dead: u64,
    /// Time since the oldest lock was taken or renewed, or 0.
    pub oldest_lock_ms: u64,
    pub outcomes: Outcomes,
    /// The first locks. Empty in a summary.
    pub locks: Vec<LockDescription>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LockDescription {
    pub first_offset: Offset,
    pub last_offset: Offset,
    pub deliveries: u16,
    /// The holder's index in [`ShareDescription::members`], or `None` if it has left the group.
    pub member: Option<usize>,
    /// Time since the lock was taken or renewed.
    pub age_ms: u64,
}

impl SharePartitionDescription {
    /// Returns the number of records that were handed out, and are not finished.
    pub fn unfinished(&self) -> u64 {
        self.available + self.locked + self.dead
    }

    /// Sets the number of records that are unfinished or were never handed out, if the partition's end is known.
    pub fn set_lag(&mut self, metadata: &Metadata, ends: &Ends) {
        let end = metadata.partition_by_id(self.id).map(|info| ends.get(info)).filter(|end| end.is_known);
        self.lag = end.map(|end| end.records_from(self.next_offset) + self.unfinished());
    }

    /// Lists the locks if `holders` has the indexes of the members.
    fn of(
        partition: &SharePartition,
        info: &PartitionInfo,
        holders: Option<&BTreeMap<MemberHash, usize>>,
        now: Instant,
    ) -> Self {
        let mut described = SharePartitionDescription {
            id: info.id,
            topic: info.topic.clone(),
            index: info.index,
            start_offset: partition.start_offset().max(info.first_offset()),
            next_offset: partition.next().max(info.first_offset()),
            lag: None,
            available: 0,
            locked: 0,
            dead: 0,
            oldest_lock_ms: 0,
            outcomes: partition.outcomes(),
            locks: Vec::new(),
        };

        for run in partition.runs() {
            match run.state {
                RecordState::Available => described.available += run.count(),
                RecordState::Dead(_) => described.dead += run.count(),
                RecordState::Locked(holder, _) => {
                    let age_ms = (now - run.since).as_millis() as u64;
                    described.locked += run.count();
                    described.oldest_lock_ms = described.oldest_lock_ms.max(age_ms);
                    if let Some(holders) = holders
                        && described.locks.len() < LISTED_LOCKS_MAX
                    {
                        described.locks.push(LockDescription {
                            first_offset: run.first,
                            last_offset: run.end - 1,
                            deliveries: run.deliveries,
                            member: holders.get(&holder).copied(),
                            age_ms,
                        });
                    }
                }
            }
        }
        described
    }
}

impl ShareGroup {
    /// Returns Kafka's name for the group state.
    pub(crate) fn state(&self) -> &'static str {
        state(self.members.len())
    }

    /// Returns what `ListGroups` reports.
    pub(crate) fn listing(&self) -> Description {
        Description {
            group_type: GroupType::Share,
            state: self.state(),
            protocol_type: GroupType::Share.name().to_owned(),
            protocol: String::new(),
            members: Vec::new(),
            waiting: None,
        }
    }

    /// Describes the group. Unless it `has_details`, the result is a summary without assignments and locks.
    pub(super) fn describe(
        &self,
        name: &str,
        has_details: bool,
        metadata: &Metadata,
        now: Instant,
    ) -> ShareDescription {
        let members = self.members.iter().map(|(id, member)| ShareMemberDescription {
            id: id.clone(),
            member: member.stored().clone(),
            assignment: if has_details { self.assignment(id, metadata) } else { BTreeSet::new() },
        });
        let holders = has_details.then(|| self.members.keys().map(|id| MemberHash::of(id)).zip(0..).collect_ordered());
        let partitions = self.partitions.iter().filter_map(|(id, partition)| {
            Some(SharePartitionDescription::of(partition, metadata.partition_by_id(*id)?, holders.as_ref(), now))
        });
        let mut partitions: Vec<_> = partitions.collect();
        partitions.sort_cold_by(|a, b| (&a.topic, a.index).cmp(&(&b.topic, b.index)));
        ShareDescription {
            group: name.to_owned(),
            epoch: self.epoch,
            settings: self.stored_settings.values.clone(),
            members: members.collect(),
            partitions,
        }
    }
}

impl ShareDescription {
    /// Iterates over the group's topics with their partitions.
    pub fn topics(&self) -> impl Iterator<Item = (&String, &[SharePartitionDescription])> {
        self.partitions.chunk_by(|a, b| a.topic == b.topic).map(|partitions| (&partitions[0].topic, partitions))
    }
}

impl Coordinator {
    /// Returns each share group with the topics that it has subscribed to. Unlike `ListGroups`, this includes the
    /// groups that have only settings.
    pub async fn share_subscriptions(&self) -> Result<Vec<(String, Vec<String>)>, GroupError> {
        let listing = self.state.with(|state, _| {
            let shares = state.groups.iter().filter_map(|(name, group)| Some((name, group.share.as_ref()?)));
            Ok(shares.map(|(name, share)| (name.clone(), share.topics.keys().cloned().collect())).collect())
        });
        listing.await
    }
}
