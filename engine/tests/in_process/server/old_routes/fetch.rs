//! A consumer at a former leader gets the leader's answers, for as few questions to the leader as possible.

use std::pin::pin;

use futures_util::FutureExt;
use kafka_protocol::messages::{FetchRequest, FetchResponse};
use kafka_protocol::records::RecordBatchDecoder;
use walrus_partitions::read::forward::wait_for_change;
use walrus_partitions::transactions::prepare;
use walrus_testkit::WAIT_TIMEOUT;
use walrus_testkit::frames::{call, response};
use walrus_testkit::timing::NEVER_MS;

use super::{Moved, NOT_LEADER_OR_FOLLOWER, connect, fetch_request, partition, send};
use crate::nodes::{Running, eventually};

/// Before version 11, no follower answers by itself.
const OLD: i16 = 4;
const NEW: i16 = 11;

/// The error code, the high watermark and the first offset of each partition.
type Summary = Vec<(i16, i64, Option<i64>)>;

fn summary(response: FetchResponse) -> Summary {
    let partitions = response.responses.into_iter().flat_map(|topic| topic.partitions);
    let summaries = partitions.map(|data| {
        let batches = RecordBatchDecoder::decode_all(&mut data.records.unwrap_or_default()).expect("batches");
        (data.error_code, data.high_watermark, batches.first().map(|batch| batch.records[0].offset))
    });
    summaries.collect()
}

/// Returns the answer, and the number of questions to the leader that it took.
fn fetch(node: &Running, wanted: &[(&str, i64)], version: i16) -> (Summary, u64) {
    let before = node.log().questions_asked();
    let response = call(&mut connect(node), &fetch_request(wanted, 0), version).expect("is answered");
    (summary(response), node.log().questions_asked() - before)
}

#[test]
fn one_question_serves_all_partitions_that_have_no_news_or_whose_records_are_here() {
    let moved = Moved::start();
    let [a, b] = ["a", "b"].map(|topic| moved.topic(topic, 1));
    moved.put("b");

    for version in [OLD, NEW] {
        let idle = fetch(&moved.former, &[("a", a), ("b", b + 1)], version);
        assert_eq!(idle, (vec![(0, a, None), (0, b + 1, None)], 1));
        let held_here = fetch(&moved.former, &[("a", a), ("b", b - 1)], version);
        assert_eq!(held_here, (vec![(0, a, None), (0, b + 1, Some(b - 1))], 1), "the end is the leader's");
        let only_there = fetch(&moved.former, &[("a", a), ("b", b)], version);
        assert_eq!(only_there, (vec![(0, a, None), (0, b + 1, Some(b))], 2));
    }
}

#[test]
fn the_leader_reads_a_partition_with_transactions() {
    let moved = Moved::start();
    let end = moved.topic("t", 1);
    let at_leader = partition(&moved.leader, "t");
    moved.leader.runtime.block_on(prepare(moved.leader.log(), &[at_leader])).expect("is prepared");
    eventually("the former leader knows", || partition(&moved.former, "t").is_transactional());

    assert_eq!(fetch(&moved.former, &[("t", end - 1)], OLD), (vec![(0, end, Some(end - 1))], 2));
}

#[test]
fn a_follower_answers_by_itself_and_tells_the_leader_that_it_has_consumers() {
    let moved = Moved::start();
    let end = moved.topic("t", 2);
    moved.put("t");
    let (_, leading) = moved.leader.log().led().get(partition(&moved.leader, "t").segment_uid()).expect("is led");
    assert!(!leading.has_consumers_at_a_follower());

    let served = (vec![(0, end + 1, Some(end))], 0);
    eventually("it is in sync", || fetch(&moved.former, &[("t", end)], NEW) == served);
    eventually("the leader knows", || leading.has_consumers_at_a_follower());
}

#[test]
fn a_leader_that_does_not_answer_is_asked_once_for_all_partitions() {
    let moved = Moved::start();
    let [a, b] = ["a", "b"].map(|topic| moved.topic(topic, 1));
    drop(moved.leader);

    let failed = (NOT_LEADER_OR_FOLLOWER, -1, None);
    assert_eq!(fetch(&moved.former, &[("a", a), ("b", b)], OLD), (vec![failed, failed], 1));
}

#[test]
fn a_long_poll_ends_with_each_record_of_the_leader() {
    let moved = Moved::start();
    let end = moved.topic("t", 1);
    let mut stream = connect(&moved.former);

    for offset in end..end + 3 {
        let before = moved.former.log().questions_asked();
        send(&mut stream, &fetch_request(&[("t", offset)], NEVER_MS), OLD);
        eventually("it waits at the leader", || moved.former.log().questions_asked() >= before + 2);
        moved.put("t");
        let answer = response::<FetchRequest>(&mut stream, OLD).expect("is answered");
        assert_eq!(summary(answer), [(0, offset + 1, Some(offset))]);
    }
}

/// A question also ends after 400 ms, so the test above would pass without this.
#[test]
fn a_record_ends_the_wait_at_the_leader() {
    let moved = Moved::start();
    moved.topic("t", 1);
    let id = partition(&moved.leader, "t").id;
    let asked = moved.former.log().offsets_at(moved.leader.context().config.node_id, vec![id]);
    let known = [(id, moved.former.runtime.block_on(asked).expect("it answers")[0].expect("it leads"))];

    moved.leader.runtime.block_on(async {
        let mut changed = pin!(wait_for_change(moved.leader.log(), &known));
        assert!(changed.as_mut().now_or_never().is_none());
        moved.put("t");
        tokio::time::timeout(WAIT_TIMEOUT, changed).await.expect("the wait ends");
    });
}
