//! Copies of open segments on other nodes.
//!
//! ```text
//! store ──batch──▶ leader ──▶ queue ──▶ sender ──(other node)──▶ replica ──▶ copies ──▶ its store
//!                    ▲                    │                         │
//!                    └── stored up to ... ◀─────────────────────────┘
//!                    │ quorum
//!                    ▼
//!                committed tail ──▶ acknowledgements, readers
//! ```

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
