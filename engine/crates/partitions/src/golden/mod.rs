//! Pins the replication messages and the calls between nodes. See [`walrus_common::golden`].

use walrus_common::golden;
use walrus_common::types::{Epoch, PartitionId, SegmentUid};
use walrus_metadata::state::SegmentAt;

use super::read::forward;
use super::replication::messages::{Message, Open};
use super::rpc::messages::{ReplicaRequest, ReplicaResponse};
use super::rpc::transactions;

#[test]
fn calls() {
    golden::check::<ReplicaRequest>(golden::fixture!("calls.json"));
}

#[test]
fn call_replies() {
    golden::check::<ReplicaResponse>(golden::fixture!("call_replies.json"));
}

#[test]
fn transaction_calls() {
    golden::check::<transactions::Request>(golden::fixture!("transaction_requests.json"));
    golden::check::<transactions::Response>(golden::fixture!("transaction_responses.json"));
}

#[test]
fn forwarded_reads() {
    golden::check::<forward::Request>(golden::fixture!("read_requests.json"));
    golden::check_except::<forward::Answer>(golden::fixture!("read_answers.json"), &["Corrupt"]);
}

#[test]
fn open() {
    golden::check::<Open>(golden::fixture!("open.json"));
}

#[test]
fn replication_frames() {
    let at = SegmentAt { uid: SegmentUid { partition_id: PartitionId(2), number: 3 }, epoch: Epoch(4) };
    let messages = [
        Message::Append { at, committed: 5, batches: "batches".into(), fsync: walrus_store::Fsync::Required },
        Message::Commit { at, committed: 5 },
        Message::ClearSuspect { at, length: 5, token: 6 },
        Message::Stored { at, stored: 5 },
        Message::Position { at, next: 5, token: 6 },
        Message::Rejected { at, fence_epoch: Epoch(5) },
        Message::Ping,
        Message::Later { at },
        Message::HasConsumers { at },
    ];
    let encoded = messages.map(|message| golden::written(|out| message.encode(out)));
    golden::check_bytes(golden::fixture!("replication.hex"), encoded);
}
