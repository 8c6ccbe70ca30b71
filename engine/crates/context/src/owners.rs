//! Reports how much each user's topics hold, and which quotas the user has.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, RwLock};
use walrus_common::collections::CollectOrdered;
use walrus_metadata::state::{Held, OwnerIndex};
use walrus_raft::Metadata;
use walrus_security::quota::QuotaKind;

use crate::error::{BrokerError, ErrorKind};

/// A view of the local metadata by owner. Do not call it from within [`Metadata::view`].
pub struct Owners {
    metadata: Metadata,
    /// Lock order: take this lock only while holding the metadata's, never the other way round.
    index: Mutex<OwnerIndex>,
    /// The users whose topics have reached `max_storage_bytes`.
    full: RwLock<BTreeSet<String>>,
    is_any_full: AtomicBool,
}

impl Owners {
    pub(crate) fn new(metadata: Metadata) -> Self {
        Owners { metadata, index: Mutex::default(), full: RwLock::default(), is_any_full: AtomicBool::new(false) }
    }

    /// Returns the user's limit, in the unit of its kind. There is none without a user.
    pub fn quota(&self, user: Option<&str>, kind: QuotaKind) -> Option<NonZeroU64> {
        let user = user?;
        self.metadata.access().borrow().quotas.limit(user, kind)
    }

    /// Returns what the topics of one user hold.
    pub fn held(&self, owner: &str) -> Held {
        self.metadata.view(|state| self.index.lock().held(state, owner))
    }

    /// Returns what the topics of each user hold.
    pub fn all(&self) -> BTreeMap<String, Held> {
        self.metadata.view(|state| self.index.lock().update(state).clone())
    }

    /// Recomputes which users have reached their storage quota. [`Owners::check_storage`] uses the result.
    pub fn update_storage(&self) {
        let full: BTreeSet<String> = self.metadata.view(|state| {
            let mut index = self.index.lock();
            let full = index.update(state).iter().filter(|(owner, held)| {
                let quota = state.access.quotas.limit(owner, QuotaKind::StorageBytes);
                quota.is_some_and(|quota| held.sealed_bytes >= quota.get())
            });
            full.map(|(owner, _)| owner.clone()).collect_ordered()
        });
        for user in full.difference(&self.full.read()) {
            tracing::warn!(?user, "rejecting writes to a user's topics, which have reached max_storage_bytes");
        }
        self.is_any_full.store(!full.is_empty(), Ordering::Relaxed);
        *self.full.write() = full;
    }

    /// Returns false if [`Owners::check_storage`] succeeds for every owner. It costs one atomic load.
    #[inline]
    pub fn is_any_full(&self) -> bool {
        self.is_any_full.load(Ordering::Relaxed)
    }

    /// Fails with `PolicyViolation` if the topics of `owner` may take no more records.
    pub fn check_storage(&self, owner: Option<&str>) -> Result<(), BrokerError> {
        if owner.is_some_and(|owner| self.full.read().contains(owner)) {
            let text = "the topic's owner has reached its max_storage_bytes; nothing was stored. Delete records, or \
                        ask an administrator to raise the quota";
            return Err(BrokerError::new(ErrorKind::PolicyViolation, text));
        }
        Ok(())
    }
}
