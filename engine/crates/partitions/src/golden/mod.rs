//! Pins the replication messages and the calls between nodes. See [`walrus_common::golden`].

use walrus_common::golden;
use walrus_common::types::{Epoch, PartitionId, SegmentUid};
use walrus_metadata::state::SegmentAt;

use super::replication::messages::{Message, Open};
use super::rpc::messages::{ReplicaRequest, ReplicaResponse};
use super::rpc::transactions;

#[test]
fn calls() {
    golden::check::<ReplicaRequest>(concat!(
        include_str!("level1/calls.json"),
        include_str!("level2/calls.json"),
        include_str!("level3/lag_calls.json"),
        include_str!("level3/brief_report.json"),
        include_str!("level4/next_intact.json"),
        include_str!("level5/throttled_read.json"),
        include_str!("level5/fsync_deferred.json")
    ));
}

#[test]
fn call_replies() {
    golden::check::<ReplicaResponse>(concat!(
        include_str!("level1/call_replies.json"),
        include_str!("level2/call_replies.json"),
        include_str!("level3/lag_replies.json"),
        include_str!("level3/index_limits.json"),
        include_str!("level4/holes.json"),
        include_str!("level4/next_intact_replies.json"),
        include_str!("level5/throttled_read_replies.json"),
        include_str!("level5/fsync_deferred_replies.json")
    ));
}

#[test]
fn transaction_calls() {
    golden::check::<transactions::Request>(include_str!("level2/transaction_requests.json"));
    golden::check::<transactions::Response>(include_str!("level2/transaction_responses.json"));
}

#[test]
fn open() {
    golden::check::<Open>(include_str!("level1/open.json"));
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
    ];
    let encoded = messages.map(|message| golden::written(|out| message.encode(out)));
    golden::check_bytes(include_str!("level1/replication.hex"), encoded);
    let has_consumers = golden::written(|out| Message::HasConsumers { at }.encode(out));
    golden::check_bytes(include_str!("level3/replication.hex"), [has_consumers]);
}
