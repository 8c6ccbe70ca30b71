//! The metadata of a stopped node, for the offline tools: reads it, and replaces it with that of a new cluster.
//!
//! The replacement changes three files, and a crash must leave either all old or all new ones:
//!
//! ```text
//! write the files in metadata/next.tmp/ ─▶ rename it to metadata/next/ ─▶ move each file up ─▶ remove next/
//!                                          (the commit point)             (also done by the next start)
//! ```

mod plan;

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::{fs, io};

use walrus_common::level::{LevelTracker, Levels};
use walrus_common::platform::atomic_file::sync_dir;
use walrus_common::platform::clock::now_ms;
use walrus_common::platform::random::random_u128;
use walrus_common::types::{DirectoryStamp, Member, NodeId, SegmentUid};
use walrus_metadata::state::{DEFAULT_LEASE_LENGTH, Holdings, NodeInfo, Remains, State};
use walrus_peer::backoff::Backoff;
use walrus_peer::handshake::fingerprint;
use walrus_peer::{Local, NodeRecord, PeerError, Peers};
use walrus_security::tls::Tls;

pub use self::plan::{PlanError, RecoveryPlan};
use crate::MetadataError;
use crate::controller::voters;
use crate::identity::{Identity, MISMATCH};
use crate::raft::log::file;
use crate::raft::log::stored::{self, StoredLog};
use crate::raft::state_machine::stored::{StoredState, write_first_snapshot};
use crate::raft::types::{LeaderId, LogId};

const IDENTITY: &str = "cluster.json";
const LOG: &str = "log";
const SNAPSHOT: &str = "snapshot";
/// The folder that holds the files of a committed replacement until they are moved into the metadata directory.
const COMMITTED: &str = "next";

/// The contents of a metadata directory. The caller holds the lock of the data directory.
pub struct StoppedMetadata {
    /// The state after applying all entries in the Raft log. This includes the last ones, which this node may not know
    /// to be committed, because a majority may have committed and acted on them.
    pub state: State,
    /// Term of the last entry.
    pub last_term: u64,
    /// Index of the last entry.
    pub last_index: u64,
    /// The Raft log ends with an invalid record, as after a crash during a write.
    pub is_log_torn: bool,
    /// Id of the last entry. It also orders the leaders of one term, of which openraft can have several.
    last: Option<LogId>,
    dir: PathBuf,
    identity: Identity,
    stamp: Option<u64>,
}

impl StoppedMetadata {
    /// Reads and verifies the files without changing them. Returns `None` if there is no identity file, and otherwise
    /// fails with one error per damaged file.
    pub fn read(dir: &Path) -> Result<Option<Self>, Vec<MetadataError>> {
        let log_path = current(dir, LOG);
        let snapshot_path = current(dir, SNAPSHOT);
        let Some(identity) = Identity::read(&current(dir, IDENTITY)).transpose() else { return Ok(None) };
        let (identity, log, mut stored) =
            match (identity, StoredLog::read(&log_path), StoredState::read(&snapshot_path)) {
                (Ok(identity), Ok(log), Ok(stored)) => (identity, log, stored),
                (identity, log, stored) => {
                    return Err([identity.err(), log.err(), stored.err()].into_iter().flatten().collect());
                }
            };

        if stored.cluster_id.as_ref().is_some_and(|id| *id != identity.member().cluster_id) {
            return Err(vec![MetadataError::forgotten(&snapshot_path, "belongs to another cluster")]);
        }
        if stored.last_index() < log.purged_index {
            return Err(vec![MetadataError::forgotten(&snapshot_path, "is missing or older than the Raft log")]);
        }

        stored.apply(log.entries).map_err(|error| vec![error.into()])?;
        Ok(Some(StoppedMetadata {
            last: stored.last(),
            last_term: stored.last().map_or(0, |id| id.leader_id.term),
            last_index: stored.last_index(),
            state: stored.into_state(),
            is_log_torn: log.is_torn,
            dir: dir.to_owned(),
            identity,
            stamp: file::read_stamp(&log_path).map_err(|error| vec![error])?,
        }))
    }

    /// Fails if a broker would refuse to start on these files, given the store's `stamp` and `member`.
    pub fn check(&self, stamp: DirectoryStamp, member: Option<&Member>) -> Result<(), MetadataError> {
        if !stamp.accepts(self.stamp) {
            return Err(MetadataError::forgotten(&self.dir.join(LOG), MISMATCH));
        }
        self.identity.check(&self.dir.join(IDENTITY), member)
    }

    /// Returns the first of `segments` that is newer than the metadata, so that no entry of the Raft log has created
    /// it. Always returns `None` in a cluster of several nodes.
    pub fn first_unknown(&self, segments: impl IntoIterator<Item = SegmentUid>) -> Option<SegmentUid> {
        segments.into_iter().find(|uid| self.state.nodes.len() <= 1 && self.state.is_older_than(*uid))
    }

    pub fn node_id(&self) -> NodeId {
        self.identity.node_id
    }

    /// Returns the cluster id, as 32 hex digits.
    pub fn cluster_id(&self) -> String {
        self.identity.member().cluster_id
    }

    /// Returns the ids of the other nodes.
    pub fn other_members(&self) -> Vec<NodeId> {
        self.state.nodes.keys().copied().filter(|node_id| *node_id != self.node_id()).collect()
    }

    /// Returns the first other node that answers at its peer address as a member of this cluster. Fails if TLS
    /// prevents an answer, because that node may be a member too.
    pub async fn running_member(&self, tls: Option<Tls>) -> Result<Option<NodeId>, PeerError> {
        let local = Local {
            node_id: self.node_id(),
            incarnation_id: 0,
            address: String::new(),
            membership: OnceLock::new(),
            former_clusters: OnceLock::new(),
            level: Arc::new(LevelTracker::new(Levels::SUPPORTED)),
            tls,
        };
        // Use five times the usual timeouts, so that a busy member is not mistaken for a stopped one.
        let backoff = Backoff::new(5 * DEFAULT_LEASE_LENGTH);
        let peers = Peers::new(Arc::new(local), Arc::new(|_| NodeRecord::default()), backoff);
        for node_id in self.other_members() {
            match peers.probe(&self.state.nodes[&node_id].peer_address).await {
                Ok(reply) if fingerprint(reply.membership.cluster_id) == fingerprint(self.identity.cluster_id()) => {
                    return Ok(Some(node_id));
                }
                Err(PeerError::Tls { address, reason, .. }) => return Err(PeerError::Tls { node_id, address, reason }),
                _ => {}
            }
        }
        Ok(None)
    }

    /// Changes [`Self::state`] to a cluster of only this node, and returns what remains of each partition. Writes
    /// nothing. Returns `None` if the metadata does not list this node.
    pub fn keep_only_this_node(&mut self, disk_id: String, held: &Holdings) -> Option<Vec<Remains>> {
        let known = self.state.nodes.get(&self.node_id())?.clone();
        let info = NodeInfo { generation: self.identity.generation, disk_id, ..known };
        Some(self.state.keep_only(self.identity.node_id, info, held, now_ms()))
    }

    /// Replaces the files with those of a new cluster that starts from [`Self::state`]. Returns its cluster id.
    pub fn write_new_cluster(self) -> Result<String, MetadataError> {
        assert!(self.state.nodes.keys().eq([&self.node_id()]), "the new cluster consists of this node");
        let cluster_id =
            random_u128().map_err(|error| MetadataError::io("generate a cluster id for", &self.dir, error))?;
        self.replace(cluster_id)
    }

    fn replace(self, cluster_id: u128) -> Result<String, MetadataError> {
        let dir = self.dir.clone();
        let cluster_id = self.commit(cluster_id)?;
        complete_replacement(&dir)?;
        Ok(cluster_id)
    }

    fn commit(self, cluster_id: u128) -> Result<String, MetadataError> {
        complete_replacement(&self.dir)?;
        let staged = self.dir.join(COMMITTED).with_extension("tmp");
        let failed = |error| MetadataError::io("write", &staged, error);
        // An earlier attempt may have been interrupted.
        ignore_missing(fs::remove_dir_all(&staged)).and_then(|()| fs::create_dir(&staged)).map_err(failed)?;
        let identity = self.identity.successor(cluster_id);
        let cluster_id = identity.member().cluster_id;
        // The new log starts out purged up to `first`, so a node that joins receives the snapshot instead of entries.
        // Every surviving node computes `first` from the same state, so their logs match.
        let voter = voters::first_membership(&self.state).voter_ids().min().expect("this node stays");
        let first = LogId::new(LeaderId { term: 1, node_id: voter }, self.last_index + 1);
        write_first_snapshot(&staged.join(SNAPSHOT), first, &cluster_id, self.state).map_err(failed)?;
        stored::write_purged(&staged.join(LOG), first)?;
        file::write_stamp(&staged.join(LOG), self.stamp.unwrap_or(0))?;
        identity.write(&staged.join(IDENTITY))?;
        fs::rename(&staged, self.dir.join(COMMITTED)).and_then(|()| sync_dir(&self.dir)).map_err(failed)?;
        Ok(cluster_id)
    }
}

/// Fails if a committed replacement is another cluster's, whose files would overwrite those of this directory.
pub(crate) fn check_replacement(dir: &Path, member: Option<&Member>) -> Result<(), MetadataError> {
    // This file is moved last, so it is there while any other is.
    let path = dir.join(COMMITTED).join(IDENTITY);
    match Identity::read(&path)? {
        Some(identity) if identity.check(&path, member).is_err() => {
            Err(MetadataError::ForeignReplacement { path: dir.join(COMMITTED) })
        }
        _ => Ok(()),
    }
}

/// Moves the files of a committed replacement into place, if there is one.
pub(crate) fn complete_replacement(dir: &Path) -> Result<(), MetadataError> {
    let committed = dir.join(COMMITTED);
    let complete = || {
        if !committed.try_exists()? {
            return Ok(());
        }
        // The process that committed may have crashed before its rename was durable.
        sync_dir(dir)?;
        for name in [SNAPSHOT, LOG, IDENTITY] {
            ignore_missing(fs::rename(committed.join(name), dir.join(name)))?;
        }
        sync_dir(dir)?;
        fs::remove_dir_all(&committed)?;
        sync_dir(dir)
    };
    complete().map_err(|error| MetadataError::io("install the files of", &committed, error))
}

/// Returns the path of a file, taking into account a replacement that is committed but not complete.
fn current(dir: &Path, name: &str) -> PathBuf {
    Some(dir.join(COMMITTED).join(name)).filter(|path| path.exists()).unwrap_or_else(|| dir.join(name))
}

fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}
