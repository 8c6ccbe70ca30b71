//! Limits how fast the current task's client changes the metadata (KIP-599).
//!
//! One request can hold thousands of changes, so the delay applies to each change, not to the next request. A change
//! waits only for the debt of earlier changes, not for its own cost. Otherwise a request for a topic with more
//! partitions than the burst allows could never finish before its timeout.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use walrus_security::quota::{QuotaKind, THOUSANDTHS};

use super::{QuotaUsage, current};
use crate::Context;

const KIND: QuotaKind = QuotaKind::Mutations;

impl QuotaUsage {
    /// Charges `count` changes to the client, and waits until the debt of its earlier changes is paid. Background tasks
    /// never wait.
    ///
    /// The caller must hold no lock or permit, because other users would then wait for this one's quota.
    pub async fn admit_mutations(&self, context: &Context, count: u32) {
        let Some(mut session) = current::session() else { return };
        // Boxed, because this future would otherwise add to the size of every text connection's future.
        Box::pin(async move {
            let client_id = current::client_id();
            let mut charged = None;
            let mut turn_at = Instant::now();
            loop {
                let now = Instant::now();
                let Some(bucket) = self.find(&session, &client_id, KIND, now) else { return };
                if !charged.as_ref().is_some_and(|charged| Arc::ptr_eq(charged, &bucket)) {
                    let debt = bucket.charge(0, now);
                    bucket.charge(u64::from(count) * THOUSANDTHS, now);
                    self.record_delay(KIND, debt);
                    turn_at = now + debt;
                    charged = Some(bucket);
                }
                if turn_at <= now {
                    return;
                }
                tokio::select! {
                    biased;
                    () = sleep_until(turn_at) => return,
                    () = context.shutdown.stopping() => return,
                    () = session.changed() => session.refresh(),
                }
            }
        })
        .await;
    }

    /// Returns how long the client's next change would wait for a quota that an operator has set, if at all.
    ///
    /// The built-in rate does not count. It must never cause an error, because not every client retries one.
    pub fn mutation_debt(&self) -> Option<Duration> {
        let session = current::session()?;
        let client_id = current::client_id();
        session.quota(&client_id, KIND)?;
        let now = Instant::now();
        let debt = self.find(&session, &client_id, KIND, now)?.charge(0, now);
        (!debt.is_zero()).then_some(debt)
    }
}
