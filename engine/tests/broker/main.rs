//! Black-box tests of a single node, over real TCP. Most run the broker in this process; those that need to kill or
//! measure it run the real binary.

mod support;

mod admin;
mod bad_frames;
mod bad_requests;
mod corruption;
mod cursors;
mod data_directory;
mod disk_full;
mod earlier_version;
mod fd_limit;
mod fetch;
mod groups;
mod kafka;
mod killed;
mod large_replies;
mod large_requests;
mod layers;
mod lifecycle;
mod many_topics;
mod partitions;
mod pipelining;
mod power_loss;
mod retention;
mod revision_d547933;
mod rollover;
mod slow_clients;
mod stalled_disk;
mod status;
