//! The writing side of tiered storage. [`offload`] copies sealed segments to the bucket, and repair uses those objects
//! through `copies`. Reads of evicted records start in `read/bucket.rs` of `walrus-partitions`.

mod cluster_token;
pub(crate) mod copies;
pub mod offload;

pub use self::cluster_token::why_unsuitable;
