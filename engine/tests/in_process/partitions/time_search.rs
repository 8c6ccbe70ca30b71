//! Tests of `walrus_partitions::read::time_search`.

use std::ops::RangeInclusive;
use std::sync::Arc;

use walrus_common::records::{kafka, put_record};
use walrus_common::types::{Offset, TopicSettings};
use walrus_partitions::append::{BatchOptions, Payload};
use walrus_partitions::partition::Partition;
use walrus_partitions::read::time_search::{Found, Search};

use crate::nodes::{Running, eventually};

/// Appends a record that fills a time block by itself.
fn append(node: &Running, partition: &Arc<Partition>, time_ms: i64) {
    let mut list = Vec::new();
    put_record(&mut list, &vec![0; 300_000]);
    let bytes = kafka::from_payloads(&list, 1, Offset(0), time_ms as u64);
    let batch = kafka::RecordBatch::parse(&bytes).expect("a valid batch");
    let (log, _runtime) = (node.log(), node.runtime.enter());
    let payload = Payload::Batch { batch, options: BatchOptions::INTERNAL };
    let accepted = eventually("the partition is writable", || log.append(partition, payload).ok());
    assert_eq!(node.runtime.block_on(accepted.outcome(log, partition)).rejection, None);
}

/// Returns the result of a search and the number of its reads.
fn search(node: &Running, times: RangeInclusive<i64>) -> (Option<Found>, usize) {
    let (log, partition) = (node.log(), node.log().partitions().get("t").expect("is there"));
    node.runtime.block_on(async {
        let (mut search, mut reads) = (Search::begin(log, &partition, times, partition.offsets().readable_end), 0);
        while let Some(request) = search.next_read().await.expect("needs no bucket") {
            search.scan(log.read(&partition, request).await.expect("is readable").records).await;
            reads += 1;
        }
        (search.found(), reads)
    })
}

#[test]
fn a_search_in_unordered_timestamps_reads_one_block_also_after_a_crash() {
    let dir = tempfile::tempdir().expect("temp dir");
    let mut node = Running::start(1, dir.path(), &[]);
    node.client().register("t", TopicSettings::default()).expect("is registered");
    let partition = node.log().partitions().get("t").expect("is there");
    // The maximum occurs at offsets 17 and 23.
    let times: Vec<i64> = (0..25).map(|offset| 10 * offset.min(17) + offset % 6).collect();
    times.iter().for_each(|time_ms| append(&node, &partition, *time_ms));
    drop(partition);
    for has_crashed in [false, true] {
        if has_crashed {
            drop(node);
            node = Running::start(1, dir.path(), &[]);
            eventually("it leads again", || node.log().partitions().get("t").filter(|found| found.is_led_here()));
        }
        for time_ms in [0, 11, 12, 95, 171, 175, 176] {
            let first = (0..).zip(&times).find(|(_, found)| **found >= time_ms);
            let expected = first.map(|(offset, found)| (*found, Offset(offset)));
            assert_eq!(search(&node, time_ms..=time_ms), (expected, usize::from(expected.is_some())));
        }
        assert_eq!(search(&node, 0..=i64::MAX), (Some((175, Offset(17))), 1));
    }
    let delete = walrus_broker::topics::delete_records(node.broker(), "t", Some(Offset(18)));
    node.runtime.block_on(delete).expect("are deleted");
    assert_eq!(search(&node, 0..=i64::MAX), (Some((175, Offset(23))), 1));
    assert_eq!(search(&node, 0..=0), (Some((170, Offset(18))), 1));
}
