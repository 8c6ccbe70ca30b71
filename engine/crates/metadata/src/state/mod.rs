//! The metadata state machine: nodes, topics, partitions with their segment chains, and consumer cursors.
//!
//! The state machine is deterministic: the same commands in the same order produce the same state on every node. It
//! uses no clock, disk or randomness; commands carry such inputs. Every change is a compare-and-set, so a command based
//! on outdated state changes nothing and returns [`Outcome::Stale`].
//!
//! ```text
//! partition      chain:  [1: Sealed{100}] [2: Sealed{80}] [4: Open]        (3 was empty and was dropped)
//!                offset:  0 ……………………… 100 ………………… 180 ………▶ tail
//! ```
//! A segment begins where its predecessor ended, or after a gap if the predecessor lost records (see [`Loss`]).

mod command;
mod compaction;
mod config;
mod cursors;
mod defaults;
pub mod fixtures;
mod gaps;
pub(crate) mod level;
mod nodes;
mod offload;
mod only_copies;
mod owners;
mod partition;
mod partitions;
mod producers;
mod racks;
mod reassignment;
mod security;
pub mod segment_spec;
mod segments;
mod spaces;
mod survivor;
mod throttles;
pub mod timeline;
mod topics;
mod transactions;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
pub use walrus_common::counts::Loss;
use walrus_common::disk_space::DiskSpace;
use walrus_common::level::{Level, is_default};
use walrus_common::types::{NodeId, PartitionId, SegmentUid};
use walrus_security::access::Access;

pub use self::command::{Closing, Command, ConfigChange, CursorCommit, CursorMove, Outcome, Placement, SegmentAt};
pub use self::compaction::{CLEANED_MAX, Cleaned, CompactionClaim, CompactionState, CompactionStep};
pub use self::config::{
    AppendRules, Compaction, DURABILITY, LEADER_RACKS, Mirror, OWNER, ROTATION, SEGMENT_BYTES, Tiering, TopicConfig,
};
pub use self::cursors::CursorInfo;
pub use self::defaults::{INTERNAL_TOPICS, REPLICATION_FACTOR, SettingValues, TopicDefaults};
pub use self::nodes::{DEFAULT_LISTENER, NodeInfo};
pub use self::offload::{Attempt, EvictedBatch, Offloaded, OwnerToken, OwnerTokens};
pub use self::owners::{Held, OwnerIndex};
use self::partition::open_segment;
pub use self::partition::{PartitionInfo, Phase, Replica, SegmentInfo};
pub use self::partitions::{PartitionIndex, Partitions, PartitionsVersion, Totals};
pub use self::producers::ProducerFilter;
pub use self::reassignment::{Reassignment, ReassignmentChange};
pub use self::security::{SecurityMode, SecurityModes};
pub use self::segments::{ChainVersion, Segments};
pub use self::survivor::{Holdings, Remains};
pub use self::throttles::{ThrottleRates, Throttles};
pub use self::topics::TopicInfo;
pub use self::transactions::TransactionBounds;

/// The default length of a lease, and the lease limit of a new cluster.
pub const DEFAULT_LEASE_LENGTH: Duration = Duration::from_millis(1000);

/// One lifetime of a node's process. Each start draws a new incarnation id, so a restarted process does not inherit the
/// segments that its predecessor led or was recovering.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Incarnation {
    /// [`NodeId::NONE`] until a node has been chosen.
    pub node_id: NodeId,
    pub incarnation_id: u64,
}

/// The complete metadata of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct State {
    /// The last command number used. Each command takes one number. A command that creates partitions takes one per
    /// partition, which becomes the partition's id.
    pub commands: u64,
    /// The cluster's feature level. Every registered node supports it. See [`walrus_common::level`].
    pub level: Level,
    /// Nodes by id.
    pub nodes: BTreeMap<NodeId, NodeInfo>,
    /// Nodes that are being decommissioned.
    pub leaving: BTreeSet<NodeId>,
    /// Leaving nodes whose disks an operator has declared lost. Recovery and repair do not wait for them while they are
    /// unreachable.
    pub declared_dead: BTreeSet<NodeId>,
    /// Latest generation of every node id ever registered, including removed nodes.
    pub(crate) generations: BTreeMap<NodeId, u64>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub security: SecurityModes,
    /// Topics by name.
    pub topics: BTreeMap<String, TopicInfo>,
    /// The partitions of all topics.
    pub partitions: Partitions,
    /// See [`State::lease_limit`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) lease_limit_ms: Option<u32>,
    /// Users, ACLs and quotas.
    #[serde(default, skip_serializing_if = "is_default")]
    pub access: Access,
    #[serde(default, skip_serializing_if = "is_default")]
    pub topic_defaults: TopicDefaults,
    #[serde(default, skip_serializing_if = "is_default")]
    pub throttles: Throttles,
    /// Identifies this cluster in its bucket.
    #[serde(default, skip_serializing_if = "is_default")]
    pub owner_tokens: OwnerTokens,
    /// The space that each node has last reported.
    #[serde(default, skip_serializing_if = "is_default")]
    pub spaces: BTreeMap<NodeId, DiskSpace>,
}

impl State {
    /// Applies the next command.
    pub fn apply(&mut self, command: &Command) -> Outcome {
        self.commands += 1;
        let outcome = self.execute(command);
        self.partitions.end_command();
        outcome
    }

    fn execute(&mut self, command: &Command) -> Outcome {
        match command {
            Command::RegisterNode { node_id, info } => self.register_node(*node_id, info),
            Command::LeaveNode { node_id, generation, lost } => self.leave_node(*node_id, *generation, *lost),
            Command::RemoveNode { node_id, generation } => self.remove_node(*node_id, *generation),
            Command::ReportSecurity { by, mode } => self.report_security(*by, *mode),
            Command::ReportSpace { by, space } => self.report_space(*by, *space),
            Command::SetLevel { level } => self.set_level(*level),
            Command::CreateTopic { name, config, placement, others, at_ms } => {
                self.create_topic(name, config, placement, others, *at_ms)
            }
            Command::AddPartitions { name, id, partitions, placements, at_ms } => {
                self.add_partitions(name, *id, *partitions, placements, *at_ms)
            }
            Command::ConfigureTopic { name, id, configured, changes } => {
                self.configure_topic(name, *id, *configured, changes)
            }
            Command::RequestDefaults { by, values } => self.request_defaults(*by, values),
            Command::SetDefaults { version, values } => self.set_defaults(*version, values),
            Command::SetThrottles { node_id, from, to } => self.set_throttles(*node_id, *from, *to),
            Command::DeleteRecords { partition_id, upto } => self.delete_records(*partition_id, *upto),
            Command::DeleteTopic { name, id } => self.delete_topic(name, *id),
            Command::BeginSeal { segments, recoverers, .. } => {
                let recoverer = |index: usize| recoverers.get(index).copied().unwrap_or_default();
                let seal = |(index, at): (usize, &SegmentAt)| self.begin_seal(*at, recoverer(index));
                Outcome::Applied(segments.iter().enumerate().map(seal).collect())
            }
            Command::SealAndOpen { closings, at_ms } => {
                Outcome::Applied(closings.iter().map(|closing| self.seal_and_open(closing, *at_ms)).collect())
            }
            Command::SetReplicas { incarnation_id, uid, from, to } => {
                let proposer = self
                    .nodes
                    .iter()
                    .find(|(_, node)| node.incarnation_id == *incarnation_id)
                    .map(|(node_id, _)| *node_id);
                proposer.map_or(Outcome::Stale, |proposer| self.set_replicas(proposer, *uid, from, to))
            }
            Command::Reassign { changes } => {
                Outcome::Applied(changes.iter().map(|change| self.reassign(change)).collect())
            }
            Command::RecordLoss { uid, replicas, count, left } => self.record_loss(*uid, replicas, *count, *left),
            Command::RecordGap { uid, replicas, records } => self.record_gap(*uid, replicas, records),
            Command::RecordEvictedLoss { partition_id, offsets } => self.record_evicted_loss(*partition_id, offsets),
            Command::RecordAbortedByLoss { partition_id, offsets } => {
                self.record_aborted_by_loss(*partition_id, offsets)
            }
            Command::AcceptLosses { partitions } => {
                Outcome::Applied(partitions.iter().map(|(id, losses)| self.accept_losses(*id, *losses)).collect())
            }
            Command::Trim { partition_id, upto, configured } => {
                let is_meant = |partition| configured.is_none_or(|known| self.has_settings(partition, known));
                if self.partition_by_id(*partition_id).is_some_and(is_meant) {
                    self.trim(*partition_id, *upto)
                } else {
                    Outcome::Stale
                }
            }
            Command::Compact { partition_id, steps, step } => self.compact(*partition_id, *steps, step),
            Command::RenewOwnerToken { token } => self.renew_owner_token(*token),
            Command::CommitCursors { commits } => {
                Outcome::Applied(commits.iter().map(|commit| self.commit_cursors(commit)).collect())
            }
            Command::DeleteGroups { segment, groups } => self.delete_groups(*segment, groups),
            Command::Seek { segment, group, generation, offset, delivered } => {
                self.seek(*segment, group, *generation, *offset, delivered)
            }
            Command::ChangeAccess { changes, seed } => {
                Outcome::Applied(self.access.apply(self.commands, seed, changes))
            }
            Command::SetLeaseLimit { ms } => {
                self.lease_limit_ms = Some(*ms);
                Outcome::Applied(vec![true])
            }
        }
    }

    /// Returns the length of the longest lease that any node may hold.
    pub fn lease_limit(&self) -> Duration {
        self.lease_limit_ms.map_or(DEFAULT_LEASE_LENGTH, |limit_ms| Duration::from_millis(limit_ms.into()))
    }

    /// Returns the target number of replicas: the replication factor, capped at the number of members.
    pub fn target_replicas(&self, config: &TopicConfig) -> usize {
        (config.replicas as usize).min(self.members()).max(1)
    }

    /// Returns true if the replica's node is still registered with the same disk.
    pub fn exists(&self, replica: &Replica) -> bool {
        self.nodes.get(&replica.node_id).is_some_and(|node| node.disk_id == replica.disk_id)
    }

    /// Returns the partition with this id.
    pub fn partition_by_id(&self, id: PartitionId) -> Option<&PartitionInfo> {
        self.partitions.get(&id)
    }

    /// Returns the segment that has this file, unless compaction has replaced it.
    pub fn segment(&self, uid: SegmentUid) -> Option<&SegmentInfo> {
        self.partition_by_id(uid.partition_id)?.segments.by_file(uid)
    }
}

#[cfg(test)]
mod mirror_tests;
#[cfg(test)]
mod tests;
