//! Pins forwarded requests, their responses and their errors. See [`walrus_common::golden`].

use bytes::Bytes;
use walrus_common::golden::{self, written};
use walrus_common::types::{Epoch, Offset, PartitionId, SegmentUid};
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_metadata::state::SegmentAt;
use walrus_partitions::read::Records;
use walrus_store::SplitPolicy;

use super::BrokerResponse;
use super::forward::batches::{BatchOutcome, ForwardedProduce};
use super::forward::messages::{BrokerRequest, Remainder, WriteOutcome, put_group, put_response, put_written};
use super::share_groups::peers;

#[test]
fn forwarded_requests() {
    golden::check::<BrokerRequest<'_>>(golden::fixture!("requests.json"));
}

#[test]
fn forwarded_produce_requests() {
    golden::check::<ForwardedProduce>(golden::fixture!("produce_requests.json"));
    golden::check::<BatchOutcome>(golden::fixture!("batch_outcomes.json"));
}

#[test]
fn requests_for_share_groups() {
    golden::check::<peers::Request>(golden::fixture!("queue_requests.json"));
    golden::check_except::<peers::Response>(golden::fixture!("queue_responses.json"), &["NotShareGroup"]);
}

#[test]
fn error_kinds() {
    golden::check::<ErrorKind>(golden::fixture!("error_kinds.json"));
}

#[test]
fn forwarded_writes_and_responses() {
    let at = SegmentAt { uid: SegmentUid { partition_id: PartitionId(2), number: 3 }, epoch: Epoch(4) };
    let error = || BrokerError::new(ErrorKind::DiskFull, "full");
    let groups = [SplitPolicy::AllOrNone, SplitPolicy::UpToLimit]
        .map(|take| written(|out| put_group(out, "orders/1", at, take, &[b"a", b"bc"])));
    let outcomes = [Remainder::Nothing, Remainder::NotLeader, Remainder::Rejected(error())]
        .map(|rest| written(|out| put_written(out, &WriteOutcome { first_offset: Offset(5), stored: 6, rest })));
    let read = Records { next_offset: Offset(5), count: 1, chunks: vec![Bytes::from_static(b"\x01\0\0\0a").into()] };
    let responses = [
        Ok(BrokerResponse::Done),
        Ok(BrokerResponse::Record { partition: 2, offset: Offset(5), payload: "a".into() }),
        Ok(BrokerResponse::NoRecord),
        Ok(BrokerResponse::Json("{}".into())),
        Ok(BrokerResponse::Records(read)),
        Ok(BrokerResponse::NotLeader),
        Ok(BrokerResponse::TooLarge { bytes: 7 }),
        Err(error()),
    ];
    let responses = responses.map(|response| written(|out| put_response(out, &response)));
    golden::check_bytes(golden::fixture!("forwarded.hex"), groups.into_iter().chain(outcomes).chain(responses));
}
