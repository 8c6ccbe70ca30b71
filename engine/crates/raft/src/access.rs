//! Reads and changes the cluster's users, ACLs and quotas.

use std::sync::Arc;

use tokio::sync::watch;
use walrus_metadata::state::{Command, Outcome};
use walrus_security::Secret;
use walrus_security::access::{AccessSnapshot, Change, ChangeError};

use crate::{Metadata, MetadataError};

/// Maximum number of changes per command. A valid change encodes to less than 5 KiB, and a command may have 1 MiB.
const CHANGES_MAX: usize = 200;

impl Metadata {
    /// Subscribes to the locally applied users, ACLs and quotas. `has_changed` costs one atomic load, and other changes
    /// to the metadata do not trigger it. The value may be out of date until [`Metadata::caught_up`] succeeds.
    pub fn access(&self) -> watch::Receiver<Arc<AccessSnapshot>> {
        self.raft_node.view.access()
    }

    /// Validates and applies changes in order, and returns one result for each once [`Metadata::access`] shows them on
    /// this node. Fails with `HalfOpen` if a change sets credentials while the cluster is still migrating to secure
    /// mode. After any other error, some changes may have been applied.
    pub async fn change_access(&self, changes: &[Change]) -> Result<Vec<Result<(), ChangeError>>, MetadataError> {
        if changes.iter().any(|change| matches!(change, Change::SetCredentials { .. })) && self.is_half_open() {
            return Err(MetadataError::HalfOpen);
        }
        let mut results: Vec<_> = changes.iter().map(|change| change.validate().map_err(ChangeError::from)).collect();
        let mut valid: Vec<_> = changes.iter().zip(&mut results).filter(|(_, result)| result.is_ok()).collect();
        for chunk in valid.chunks_mut(CHANGES_MAX) {
            let seed = Secret::random()
                .map_err(|error| MetadataError::io("generate a seed for", &self.dir, std::io::Error::other(error)))?;
            let changes = chunk.iter().map(|(change, _)| (*change).clone()).collect();
            let Outcome::Applied(flags) = self.propose(Command::ChangeAccess { changes, seed }).await? else {
                return Err(MetadataError::Unknown);
            };
            for ((change, result), _) in chunk.iter_mut().zip(flags).filter(|(_, is_applied)| !is_applied) {
                **result = Err(change.skip_reason());
            }
        }
        Ok(results)
    }
}
