//! Reports this node's security mode to the cluster, and stops a node that would open a secure cluster again.

use std::sync::Arc;
use std::time::Duration;

use walrus_common::level::Level;

use crate::raft::RaftNode;
use crate::state::{Command, Incarnation, SecurityMode};
use crate::{Metadata, MetadataError};

/// Delay before a report that has not taken effect is repeated.
const RETRY: Duration = Duration::from_millis(100);

/// Keeps the recorded mode of this node up to date, until secure mode is final.
pub(crate) async fn report(raft_node: Arc<RaftNode>) {
    let by = Incarnation { node_id: raft_node.node_id, incarnation_id: raft_node.info.incarnation_id };
    let mode = raft_node.security_mode;
    let mut applied = raft_node.view.index();
    while !raft_node.view.read(|state| state.security.is_final()) {
        let is_due = raft_node.view.read(|state| {
            state.level >= Level::SECURITY_MODES
                && state.is_current(by.node_id, by.incarnation_id)
                && state.security.of(by.node_id) != mode
        });
        if is_due {
            // The state shows whether it has worked.
            let _ = raft_node.propose(Command::ReportSecurity { by, mode }).await;
            tokio::time::sleep(RETRY).await;
        } else if applied.changed().await.is_err() {
            return;
        }
    }
    // A half-open node is about to stop, but handing over its partitions takes seconds.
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
        let is_forbidden = async {
            loop {
                self.raft_node.check_security_mode()?;
                if applied.changed().await.is_err() {
                    return Ok::<(), MetadataError>(());
                }
            }
        };
        match tokio::try_join!(is_forbidden, self.check_level_for_migration()) {
            Err(error) => error,
            Ok(_) => std::future::pending().await,
        }
    }

    /// Fails if this node is half open at a level at which the other nodes could not learn of that.
    async fn check_level_for_migration(&self) -> Result<(), MetadataError> {
        if self.raft_node.security_mode == SecurityMode::HalfOpen {
            self.was_ready().await;
            if self.level() < Level::SECURITY_MODES {
                let feature = "nodes with --migrate-security";
                return Err(MetadataError::LevelTooLow { feature, needed: Level::SECURITY_MODES });
            }
        }
        Ok(())
    }
}
