//! Pauses a connection whose user is over quota. [`walrus_context::access::quotas`] decides for how long.
//!
//! Invariant: a paused connection holds no request memory. The connection of a user with a quota reads so little at a
//! time that what follows a request always fits in the stash of its [`Input`].

use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use walrus_common::platform::net::has_peer_closed;
use walrus_context::access::quotas::QuotaKind;

use super::connection::{Channel, Close, PendingResponses};
use super::input::Input;

impl<O: PendingResponses> Channel<O> {
    /// Returns true if the next request of this kind must wait for [`Channel::pause`].
    #[inline]
    pub(crate) fn must_pause(&mut self, kind: QuotaKind) -> bool {
        self.meter.refresh(&self.session, &self.broker.quota_usage);
        self.meter.paused_until(kind).is_some()
    }

    /// Charges a request to the user's quota. Returns the pause that follows it, in milliseconds.
    #[inline]
    pub(crate) fn charge(&mut self, kind: QuotaKind, bytes: usize) -> i32 {
        self.meter.refresh(&self.session, &self.broker.quota_usage);
        self.meter.charge(&self.broker.quota_usage, kind, bytes)
    }

    /// Charges a decompression to the client's quotas. If the client has a quota on request time, the time is charged.
    /// Otherwise `bytes` are charged to its produce rate.
    pub(crate) fn charge_decompression(&mut self, bytes: usize) {
        if self.meter.is_timed() {
            self.charge_time();
        } else if bytes > 0 {
            self.charge(QuotaKind::Produce, bytes);
        }
    }

    /// Charges the time that the connection has run since the last call. Returns the pause in milliseconds.
    #[inline]
    pub(crate) fn charge_time(&mut self) -> i32 {
        self.meter.refresh(&self.session, &self.broker.quota_usage);
        self.meter.charge_time(&self.broker.quota_usage)
    }

    /// Sends replies until the pause is over, the quota changes or the broker shuts down.
    ///
    /// Once per frame timeout, it checks whether the client has closed the connection, and fails if so. The requests
    /// that the client has left are then dropped, because handling them would let it evade the quota. A shorter pause
    /// skips the check, because the client may have closed only its sending side and still expect its replies.
    pub(crate) async fn pause(&mut self, kind: QuotaKind, input: &mut Input) -> Result<(), Close> {
        input.release_memory();
        if input.holds_memory() {
            // The buffer holds too much input to be released, because it was read before the quota was set. Skip the
            // pause, which must not hold memory. The input is still charged, which makes a later pause longer.
            return Ok(());
        }

        let interval = Duration::from_millis(self.broker.context.config.frame_timeout_ms);
        let mut check_at = Instant::now() + interval;
        while let Some(until) = self.meter.paused_until(kind).filter(|_| !self.broker.context.shutdown.is_stopping()) {
            if check_at <= Instant::now() {
                if has_peer_closed(self.stream.socket()) {
                    return Err(Close::Deadline);
                }
                check_at = Instant::now() + interval;
            }

            let changed = self.session.changed();
            let stopping = self.broker.context.shutdown.stopping();
            let woken = async {
                tokio::select! {
                    () = sleep_until(until.min(check_at)) => {}
                    () = changed => {}
                    () = stopping => {}
                }
            };
            self.send_while(Box::pin(woken)).await?;

            self.session.refresh();
            self.meter.refresh(&self.session, &self.broker.quota_usage);
        }

        self.restart_timeouts();
        match &self.lifetime {
            // A read is the only request that is paused after the session's expiry was checked, so check it again.
            // Otherwise the read could return records that were written hours after the session had ended.
            Some(lifetime) if kind == QuotaKind::Consume => lifetime.check().map_err(Close::Rejected),
            _ => Ok(()),
        }
    }
}
