//! Accounts for the memory of one reply until it is sent.

use std::sync::Arc;

use walrus_context::budget::{Budget, Reservation};
use walrus_context::error::{BrokerError, ErrorKind};

/// Replies up to this size need no reservation.
pub(crate) const SMALL_BYTES: usize = 64 << 10;

/// The memory available for one reply: [`SMALL_BYTES`], or a larger reservation from the shared reply budget.
#[derive(Default)]
#[cfg_attr(feature = "testing", visibility::make(pub))]
pub(crate) struct ReplyMemory {
    reserved: Option<Reservation>,
    /// The size that `reserved` stands for.
    covered_bytes: usize,
}

impl ReplyMemory {
    /// Returns the size of the largest reply that this memory covers.
    pub(crate) fn reply_bytes_max(&self) -> usize {
        self.covered_bytes.max(SMALL_BYTES)
    }

    /// Ensures that a reply of `bytes` is covered. On `Overloaded`, the previous reservation is released too.
    pub(crate) fn grow(&mut self, replies: &Arc<Budget>, bytes: usize) -> Result<(), BrokerError> {
        if bytes > self.reply_bytes_max() {
            *self = ReplyMemory::default();
            // A reply that exceeds the whole budget takes all of it. Reads limit it to `Config::reply_bytes_max`.
            self.reserved = replies.try_reserve_message(bytes.min(replies.limit()));
            if self.reserved.is_none() {
                return Err(BrokerError::new(ErrorKind::Overloaded, "too many replies are waiting for their clients"));
            }
            self.covered_bytes = bytes;
        }
        Ok(())
    }

    /// Returns the reservation, which the caller must hold until the reply is sent.
    pub(crate) fn into_reservation(self) -> Option<Reservation> {
        self.reserved
    }
}
