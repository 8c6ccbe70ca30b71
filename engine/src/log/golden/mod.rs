//! Pins the JSON of replication messages and calls between nodes. See [`walrus_common::golden`].

use super::replication::messages::Open;
use super::rpc::messages::{ReplicaRequest, ReplicaResponse};
use walrus_common::golden;

#[test]
fn calls() {
    golden::check::<ReplicaRequest>(include_str!("calls.json"));
}

#[test]
fn call_replies() {
    golden::check::<ReplicaResponse>(include_str!("call_replies.json"));
}

#[test]
fn open() {
    golden::check::<Open>(include_str!("open.json"));
}
