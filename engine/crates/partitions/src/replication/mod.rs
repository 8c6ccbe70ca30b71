//! Replicates open segments from their leader to its followers.
//!
//! ```text
//! store ──batch──▶ leader ──▶ queue ──▶ sender ──(network)──▶ follower ──▶ local_replicas ──▶ store
//!                    ▲                    │                      │
//!                    └── acknowledgements ◀──────────────────────┘
//!                    │ quorum
//!                    ▼
//!                high watermark ──▶ producer acknowledgements, consumers
//! ```
//! A follower that falls behind is served from the segment file by `catch_up`. So is one whose queue held a
//! [lent batch](walrus_store::LentBatch) that can no longer be sent.
//!
//! Invariants, to which run-time assertions refer by number:
//! 1. The leader submits batches without gaps, and each one before its own replica stores it.
//! 2. The high watermark covers only records that the leader has submitted.
//! 3. A follower registers its replica before it accepts a batch.
//! 4. A queue's byte count equals the size of its batches, so an empty queue accepts the next batch.
//! 5. A frame is sent completely or not at all, or else its connection is closed.

mod catch_up;
mod fair_queue;
pub(crate) mod follower;
mod heartbeat;
pub mod leader;
pub(crate) mod liveness;
pub mod local_replicas;
pub mod messages;
pub(crate) mod progress;
pub mod queue;
pub mod quorum;
mod receive_buffer;
pub mod recoveries;
mod send_buffer;
pub mod sender;
#[cfg(all(test, target_os = "linux", not(feature = "sim")))]
#[allow(clippy::unwrap_used)]
mod tests;
