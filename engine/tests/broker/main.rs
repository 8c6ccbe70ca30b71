//! Black-box tests of a single node, over real TCP. Most run the broker in this process; those that need to kill or
//! measure it run the real binary.
#![cfg_attr(not(target_os = "linux"), allow(unused, reason = "the tests of faults and of /proc need Linux"))]

mod support;

mod admin;
mod compaction;
mod config;
mod fuzz;
mod kafka;
mod layers;
mod lifecycle;
mod limits;
mod metrics;
mod mirrors;
mod queues;
mod read_committed;
mod security;
mod status;
mod storage;
mod text;
mod tiering;
mod transaction_coordinator;
