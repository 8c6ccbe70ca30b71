//! The plan of a forced recovery that keeps several nodes: the id and the first snapshot of their new cluster.
//!
//! One survivor writes it to a file, and every survivor replaces its metadata with it. A node that loses its vote and
//! log normally needs a new Raft id. The survivors can keep theirs, because the discarded votes and logs belong to the
//! old cluster id.
//!
//! *Invariant* (`RecoveryComplete` in `tla/Membership.tla`): no node adopts a plan that was made from an older log than
//! its own. Such a node may have deleted or moved replicas because of entries that the plan lacks, and the plan would
//! still list those replicas.

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use serde::{Deserialize, Serialize};
use walrus_common::platform::random::random_u128;
use walrus_common::types::{NodeId, SegmentUid};
use walrus_metadata::state::State;

use super::StoppedMetadata;
use crate::MetadataError;
use crate::raft::types::LogId;

/// Why a plan cannot be made or adopted.
#[derive(Debug, thiserror::Error)]
pub enum PlanError {
    #[error(
        "this node's metadata does not list node {0}; check the id, or make the plan on a node with newer metadata"
    )]
    UnknownNode(NodeId),
    #[error("node {0} with this data directory is not among the nodes to keep; check --keep-nodes")]
    NotKept(NodeId),
    #[error(
        "this node has newer metadata than the plan; make a new plan here for all nodes or, if the new cluster has \
         already started, move this directory aside and join it"
    )]
    Outdated,
    #[error("this node has already adopted the plan; start it as usual")]
    Adopted,
    #[error("the plan is for another cluster; check the file and the data directory")]
    OtherCluster,
    #[error("the file is not a plan of this release, or is damaged; copy it again")]
    Damaged,
    #[error("failed to access the plan: {0}")]
    Io(#[from] io::Error),
}

/// See the [module](self).
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecoveryPlan {
    old_cluster_id: u128,
    new_cluster_id: u128,
    /// The last entry of the log from which the plan was made.
    last: Option<LogId>,
    /// [`State::commands`] after that entry.
    last_command: u64,
    state: State,
}

impl RecoveryPlan {
    /// Reads and verifies a file.
    pub fn read(path: &Path) -> Result<Self, PlanError> {
        let bytes = fs::read(path)?;
        let (_, json) =
            bytes.split_first_chunk().filter(|(crc, json)| **crc == checksum(json)).ok_or(PlanError::Damaged)?;
        serde_json::from_slice(json).map_err(|_| PlanError::Damaged)
    }

    /// Creates a file that only its owner can read, because the metadata includes credentials. Never overwrites one:
    /// some nodes may have adopted it, and the others then need the same plan.
    pub fn write(&self, path: &Path) -> Result<(), PlanError> {
        let json = serde_json::to_vec(self).map_err(io::Error::from)?;
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
        file.write_all(&checksum(&json))?;
        file.write_all(&json)?;
        Ok(file.sync_all()?)
    }

    /// Returns the metadata of the new cluster, in which the lost nodes are declared dead.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Returns the id of the new cluster, as 32 hex digits.
    pub fn cluster_id(&self) -> String {
        format!("{:032x}", self.new_cluster_id)
    }

    /// Returns true if the segment was opened after the last entry that the plan includes.
    pub fn is_older_than(&self, uid: SegmentUid) -> bool {
        uid.partition_id.0 > self.last_command || self.state.is_older_than(uid)
    }
}

fn checksum(bytes: &[u8]) -> [u8; 4] {
    (crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, bytes) as u32).to_le_bytes()
}

impl StoppedMetadata {
    /// Plans a new cluster of the `kept` nodes. Changes nothing.
    pub fn plan(&self, kept: &BTreeSet<NodeId>) -> Result<RecoveryPlan, PlanError> {
        if let Some(unknown) = kept.iter().find(|node_id| !self.state.nodes.contains_key(node_id)) {
            return Err(PlanError::UnknownNode(*unknown));
        }
        let mut state = self.state.clone();
        state.keep_nodes(kept);
        Ok(RecoveryPlan {
            old_cluster_id: self.identity.cluster_id(),
            new_cluster_id: random_u128()?,
            last: self.last,
            last_command: self.state.commands,
            state,
        })
    }

    /// Checks that this node may adopt the plan. A node that was started before adopting it is stopped by the new
    /// cluster and marked as superseded. It may still adopt the plan, so this clears the mark.
    pub fn accept(&mut self, plan: &RecoveryPlan, disk_id: &str) -> Result<(), PlanError> {
        let node_id = self.node_id();
        let listed = plan.state.nodes.get(&node_id).filter(|_| !plan.state.declared_dead.contains(&node_id));
        if self.identity.cluster_id() == plan.new_cluster_id {
            Err(PlanError::Adopted)
        } else if self.identity.cluster_id() != plan.old_cluster_id {
            Err(PlanError::OtherCluster)
        } else if listed.is_none_or(|info| info.generation != self.identity.generation || info.disk_id != disk_id) {
            Err(PlanError::NotKept(node_id))
        } else if self.last > plan.last {
            Err(PlanError::Outdated)
        } else {
            self.identity.superseded_by = None;
            Ok(())
        }
    }

    /// Replaces the files with those of the cluster in a plan that [`Self::accept`] has checked.
    pub fn adopt(self, plan: RecoveryPlan) -> Result<(), MetadataError> {
        assert!(self.last <= plan.last, "the plan is at least as new as the local log");
        let last_index = plan.last.map_or(0, |last| last.index);
        StoppedMetadata { state: plan.state, last_index, ..self }.replace(plan.new_cluster_id).map(drop)
    }
}
