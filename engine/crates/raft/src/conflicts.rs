//! Stops a node that learns that it runs on the wrong data directory.
//!
//! | It learns that | The next start |
//! |---|---|
//! | another cluster lists it, so it has founded its own by mistake | fails |
//! | its cluster was replaced by one that was formed from a survivor | fails |
//! | the cluster has accepted another directory at its address | rejoins with the records |
//! | the directory is [an earlier snapshot](crate::incarnations) | finds that again |

use std::sync::Arc;

use tokio::sync::{SetOnce, watch};
use walrus_peer::Claim;

use crate::identity::{self, Identity};
use crate::{Metadata, MetadataError};

/// How this process became a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Arrival {
    /// It founded its cluster from an empty directory, which may have been a mistake.
    Founded,
    /// An earlier process on this directory did.
    ResumedAsFounder,
    /// It joined under a new generation, with the records of an earlier one.
    RejoinedWithRecords,
    Other,
}

/// The evidence against this node's data directory.
#[derive(Clone)]
pub(crate) struct Conflicts {
    arrival: Arrival,
    claims: watch::Receiver<Option<Claim>>,
    /// A claim counts even if its sender is not known to be a node.
    believes_strangers: bool,
    outdated: Arc<SetOnce<()>>,
}

impl Conflicts {
    pub(crate) fn new(arrival: Arrival, claims: watch::Receiver<Option<Claim>>, believes_strangers: bool) -> Self {
        Conflicts { arrival, claims, believes_strangers, outdated: Arc::default() }
    }

    /// Records that the directory is an earlier snapshot of the one that the cluster knows.
    pub(crate) fn report_outdated(&self) {
        // An error means that it has been reported before.
        let _ = self.outdated.set(());
    }
}

impl Metadata {
    /// Returns true if this node has joined under a new generation, with the records of an earlier one. The cluster
    /// may have gone on without them.
    pub fn has_rejoined_with_records(&self) -> bool {
        self.conflicts.arrival == Arrival::RejoinedWithRecords
    }

    /// Completes when this node learns that it runs on the wrong data directory, and returns the error to stop with.
    /// Its lease is revoked, so it acknowledges nothing more.
    pub async fn claimed(&self) -> MetadataError {
        let path = identity::path_in(&self.dir);
        let peers = &self.raft_node.peers;
        let error = tokio::select! {
            member = self.claiming_member() => MetadataError::Claimed { path: path.clone(), member },
            member = peers.superseded() => MetadataError::Superseded { path: path.clone(), member },
            member = peers.displaced() => MetadataError::Replaced { member },
            () = self.conflicts.outdated.wait() => {
                MetadataError::Outdated { path: self.dir.parent().unwrap_or(&self.dir).to_owned() }
            }
        };
        self.raft_node.holder.lease().revoke();

        let mark = |it: &mut Identity| match &error {
            MetadataError::Claimed { member, .. } => it.claimed_by = Some(member.clone()),
            MetadataError::Superseded { member, .. } => it.superseded_by = Some(member.clone()),
            MetadataError::Replaced { member } => it.replaced_by = Some(member.clone()),
            _ => {}
        };
        match identity::update(&path, mark) {
            Ok(()) => error,
            // Without the mark, the node would restart over and over.
            Err(failure) if matches!(error, MetadataError::Replaced { .. }) => failure,
            Err(failure) => {
                tracing::warn!(error = %failure, "failed to record the conflict; the next start will not know of it");
                error
            }
        }
    }

    /// Waits until another cluster addresses this node as its member, and this node's cluster is the likelier mistake.
    /// Returns the address of a member that has confirmed the other cluster.
    async fn claiming_member(&self) -> String {
        let mut claims = self.conflicts.claims.clone();
        loop {
            let claim = claims.borrow_and_update().clone();
            if let Some(claim) = claim
                && self.yields_to(&claim)
            {
                return claim.member;
            }
            if claims.changed().await.is_err() {
                // The acceptor is gone, so the node is stopping.
                return std::future::pending().await;
            }
        }
    }

    /// Two clusters with the same nodes claim each other's, so only a sign of being the newer one makes a node yield.
    fn yields_to(&self, claim: &Claim) -> bool {
        if !claim.is_trusted && !self.conflicts.believes_strangers {
            return false;
        }
        match self.conflicts.arrival {
            // Other nodes without their disks may have joined this one, but not the caller.
            Arrival::Founded => {
                self.raft_node.is_alone() || self.view(|state| state.generation(claim.caller).is_none())
            }
            Arrival::ResumedAsFounder => self.raft_node.is_alone(),
            Arrival::RejoinedWithRecords | Arrival::Other => false,
        }
    }
}
