//! Tiered storage. [`offload`] writes sealed segments to the bucket, and [`cache`] holds what this node has read from
//! it. Repair uses the objects through `copies`. Reads of evicted records start in `log/read/bucket.rs`.

pub mod cache;
mod cluster_token;
pub(super) mod copies;
pub mod offload;

pub use self::cluster_token::why_unsuitable;
