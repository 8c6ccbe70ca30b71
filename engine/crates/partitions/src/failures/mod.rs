//! Remembers the requests that fail, and tells those that keep failing from those that a retry overcomes.
//!
//! ```text
//! first failure ──▶ suspected ── another one, LASTING later ──▶ lasting: logged once, and in the node's report
//!                       └────────────── it works again ◀───────────┘
//! ```
//!
//! Requests report only their errors to this module, so a request that succeeds costs nothing. As a result, the module
//! does not see when requests work again. [`recheck`] finds that out by repeating them.
//!
//! *Invariant:* a failure is reported for as long as its request would fail on this node, even after its client has
//! given up.

pub mod recheck;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;
use walrus_client::protocol::status::{FailingRequest, RequestKind};
use walrus_common::injected_bugs::{self, Bug};
use walrus_common::records::RecordFormat;
use walrus_common::types::{Offset, PartitionId};
use walrus_context::jobs::{LASTING, NAMED_MAX};

use super::partition::Partition;

/// Maximum number of failures of one kind that are remembered.
const FAILURES_MAX: usize = 1000;

/// What has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Attempt {
    Read {
        offset: Offset,
        format: RecordFormat,
        reads_committed: bool,
    },
    Write {
        /// The high watermark at the time of the failure. If it advances, appends work again. `None` if the cause
        /// affects only some producers, because a commit of other producers' records then proves nothing.
        high_watermark: Option<Offset>,
    },
}

impl Attempt {
    fn key(&self, id: PartitionId) -> Key {
        match self {
            Attempt::Read { .. } => (RequestKind::Read, id),
            Attempt::Write { .. } => (RequestKind::Write, id),
        }
    }
}

type Key = (RequestKind, PartitionId);

struct Failure {
    partition: Arc<str>,
    attempt: Attempt,
    first_at: Instant,
    last_at: Instant,
    /// When [`recheck`] last tried the request, or else `first_at`.
    checked_at: Instant,
    /// The last error, once the failure is lasting.
    error: Option<String>,
}

impl Failure {
    /// Returns `None` unless the failure is lasting.
    fn report(&self, (kind, _): &Key) -> Option<FailingRequest> {
        Some(FailingRequest {
            kind: *kind,
            count: 1,
            error: Some(self.error.clone()?),
            partition: Some(self.partition.to_string()),
            group: None,
            offset: if let Attempt::Read { offset, .. } = self.attempt { Some(offset.0) } else { None },
        })
    }

    fn log_start(&self, key: &Key) {
        let Some(FailingRequest { offset, error, .. }) = self.report(key) else { return };
        let message = match self.attempt {
            Attempt::Read { .. } => "reads of a partition keep failing",
            Attempt::Write { .. } => "writes to a partition keep failing",
        };
        tracing::warn!(partition = %self.partition, offset, error, "{message}");
    }

    fn log_end(&self, (kind, _): &Key) {
        if self.error.is_some() {
            tracing::info!(partition = %self.partition, request = ?kind, "a lasting failure has ended");
        }
    }
}

/// The failures on this node. No other lock is taken while this one is held.
#[derive(Default)]
pub struct Failures(Mutex<ByKind>);

type ByKind = BTreeMap<RequestKind, BTreeMap<Key, Failure>>;

impl Failures {
    /// Records that an attempt has failed for a reason that is not its client's fault.
    #[cold]
    pub fn record(&self, partition: &Partition, attempt: Attempt, error: &dyn Display) {
        self.record_named(partition.id, &partition.name, attempt, error);
    }

    fn record_named(&self, id: PartitionId, name: &Arc<str>, attempt: Attempt, error: &dyn Display) {
        let key = attempt.key(id);
        let now = Instant::now();
        let mut all = self.0.lock();
        let of_kind = all.entry(key.0).or_default();
        let is_full = of_kind.len() >= FAILURES_MAX;

        match of_kind.get_mut(&key) {
            Some(failure) if failure.attempt == attempt => {
                failure.last_at = now;
                if now >= failure.first_at + LASTING && failure.error.replace(error.to_string()).is_none() {
                    failure.log_start(&key);
                }
                return;
            }
            // The high watermark has advanced since the recorded failure, so that one has ended. This is a new failure,
            // as with two rollovers in a row, and it replaces the old one.
            Some(failure @ Failure { attempt: Attempt::Write { high_watermark: Some(_) }, .. }) => {
                failure.log_end(&key);
            }
            // Keep the recorded attempt. If the new one replaced it, two consumers that are stuck at different offsets
            // would keep resetting each other's timer, and neither would be reported.
            Some(_) => return,
            None if is_full => return,
            None => {}
        }

        let partition = Arc::clone(name);
        of_kind.insert(key, Failure { partition, attempt, first_at: now, last_at: now, checked_at: now, error: None });
    }

    /// Records that the attempt has succeeded, or is no longer needed.
    fn end(&self, id: PartitionId, attempt: &Attempt) {
        self.end_if(id, attempt, |_| true);
    }

    fn end_if(&self, id: PartitionId, attempt: &Attempt, has_ended: impl FnOnce(&Failure) -> bool) {
        let key = attempt.key(id);
        let mut all = self.0.lock();
        if let Some(of_kind) = all.get_mut(&key.0)
            && of_kind.get(&key).is_some_and(|failure| failure.attempt == *attempt && has_ended(failure))
        {
            of_kind.remove(&key).inspect(|failure| failure.log_end(&key));
        }
    }

    /// Returns the partitions in which requests of this kind have failed.
    pub fn partitions(&self, kind: RequestKind) -> Vec<PartitionId> {
        self.0.lock().get(&kind).into_iter().flat_map(BTreeMap::keys).map(|(_, id)| *id).collect()
    }

    /// Returns the lasting failures.
    pub fn lasting(&self) -> Vec<FailingRequest> {
        let mut reported = Vec::new();
        for (kind, of_kind) in self.0.lock().iter().filter(|_| !injected_bugs::is_on(Bug::FailureNotReported)) {
            let mut lasting = of_kind.iter().filter_map(|(key, failure)| failure.report(key));
            reported.extend(lasting.by_ref().take(NAMED_MAX));
            let others = lasting.count() as u64;
            if others > 0 {
                reported.push(FailingRequest::unnamed(*kind, others));
            }
        }
        reported
    }
}

#[cfg(test)]
mod tests;
