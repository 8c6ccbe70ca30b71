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
//! A follower that falls behind is served from the segment file by `catch_up`.

mod catch_up;
pub mod follower;
pub mod leader;
pub mod liveness;
pub mod local_replicas;
pub mod messages;
pub mod queue;
pub mod quorum;
pub mod recoveries;
mod send_buffer;
pub mod sender;
