//! Tiered storage. [`offload`] writes sealed segments to the bucket, and [`cache`] holds what this node has read from
//! it. Reads of evicted records start in `log/read/bucket.rs`.

pub mod cache;
pub mod offload;
