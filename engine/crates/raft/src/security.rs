//! Reports this node's security mode to the cluster, and stops a node that would open a secure cluster again.

use std::sync::Arc;
use std::time::Duration;

use walrus_metadata::state::{Command, Incarnation, SecurityMode};

use crate::raft::RaftNode;
use crate::{Metadata, MetadataError};

/// Delay before a report that has not taken effect is repeated.
const RETRY: Duration = Duration::from_millis(100);

/// Keeps the recorded mode of this node up to date, until secure mode is final.
pub(crate) async fn report(raft_node: Arc<RaftNode>) {
    let by = Incarnation { node_id: raft_node.node_id, incarnation_id: raft_node.info.incarnation_id };
    let mode = raft_node.security_mode;
    let mut applied = raft_node.view.index();
    while !raft_node.view.read(|state| state.security.is_final()) {
        let is_due = raft_node
            .view
            .read(|state| state.is_current(by.node_id, by.incarnation_id) && state.security.of(by.node_id) != mode);
        if is_due {
            // The result can be ignored. The loop checks the state, and proposes again if the report has not taken
            // effect.
            let _ = raft_node.propose(Command::ReportSecurity { by, mode }).await;
            tokio::time::sleep(RETRY).await;
        } else if applied.changed().await.is_err() {
            return;
        }
    }
    // Secure mode is final, so stop using plaintext with other nodes now. A half-open node is about to stop anyway, but
    // handing over its partitions takes seconds.
    raft_node.peers.set_half_open(false);
}

impl RaftNode {
    /// Fails if the applied metadata forbids this node's mode.
    pub(crate) fn check_security_mode(&self) -> Result<(), MetadataError> {
        if self.security_mode != SecurityMode::Secure && self.view.read(|state| state.security.is_final()) {
            return Err(MetadataError::MustBeSecure);
        }
        Ok(())
    }
}

impl Metadata {
    /// Returns true if this node has `--migrate-security`, or another one had it when it last ran.
    pub fn is_half_open(&self) -> bool {
        self.raft_node.security_mode == SecurityMode::HalfOpen || self.view(|state| state.security.has_half_open_node())
    }

    /// Completes when this node learns that it may not run in its security mode, and returns the error to exit with.
    pub async fn forbidden_security_mode(&self) -> MetadataError {
        let mut applied = self.applied();
        loop {
            if let Err(error) = self.raft_node.check_security_mode() {
                return error;
            }
            if applied.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }
}
