//! Leases, which let a node trust by its own clock that it still leads its segments.
//!
//! ```text
//!      node (own clock)                          Raft leader (its own clock)        its quorum
//!   t_send │── request ────────────────────────────▶│── new ReadIndex round ────────────▶│
//!          │                                        │◀────────────── still your term ────│
//!          │◀─ grant{log index} ────────────────────│ t_grant
//!          │  once that index is applied: valid     │ reassigns the node's segments only
//!          ▼  while now < t_send + L(1−ρ)           ▼ when now ≥ t_grant + L(1+ρ)
//! ```
//! L is the length that the grant names, and ρ is the tolerated clock drift of 1 %. The node's side is `holder.rs`, and
//! the Raft leader's is `granter.rs`. Both take the time as a parameter, so that tests can try any clock rates.
//!
//! The index covers every committed entry, and every entry that takes segments from the node. It leaves out the other
//! uncommitted entries. Otherwise each renewal would wait for their fsyncs, and slow disks would end all leases.
//!
//! Each node asks for its own length: its setting, multiplied by its [backoff](walrus_peer::backoff). A new Raft leader
//! knows neither, but must outwait the leases of its predecessors. The metadata therefore holds a *lease limit*.
//!
//! **Invariant:** no valid lease is longer than the committed limit (`tla/LeaseLimit.tla`). The Raft leader grants
//! longer leases only after it has committed a higher limit. It proposes a lower limit only after it has stopped
//! granting longer leases and all of them have expired.

pub(crate) mod granter;
pub(crate) mod holder;
#[cfg(test)]
mod isolation_tests;
pub(crate) mod liveness;
mod pacing;
mod renewal;
pub(crate) mod self_check;
#[cfg(test)]
mod tests;

use std::time::Duration;

use walrus_common::platform::clock::Instant;

pub use self::holder::Lease;

/// Returns the exclusive end, by the holder's clock, of a lease that was requested at `sent`: L(1−ρ) later.
fn valid_until(sent: Instant, length: Duration) -> Instant {
    sent.plus(length * 99 / 100)
}

/// Returns L(1+ρ): how long another node must wait before it treats a lease of this length as expired.
pub fn waited(length: Duration) -> Duration {
    length * 101 / 100
}

/// Converts a lease length to the unit of messages and of the metadata.
pub(crate) fn to_ms(length: Duration) -> u32 {
    u32::try_from(length.as_millis()).unwrap_or(u32::MAX)
}

/// Reverses [`to_ms`].
#[inline]
pub(crate) fn from_ms(length_ms: u32) -> Duration {
    Duration::from_millis(length_ms.into())
}
