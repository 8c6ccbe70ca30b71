//! Tests of `walrus_partitions::schedule`.

use std::cell::Cell;

use walrus_common::types::{Offset, TopicSettings};
use walrus_metadata::state::Command;
use walrus_partitions::partition::Partition;
use walrus_partitions::partition::activity::Watcher;
use walrus_partitions::schedule::Schedule;

use crate::nodes::Running;

const ROUND_MS: u64 = 10_000;

/// Starts a node with the idle topics `a` and `b`.
fn start(dir: &tempfile::TempDir) -> (Running, Schedule) {
    let node = Running::start(1, dir.path(), &[]);
    for name in ["a", "b"] {
        node.client().register(name, TopicSettings::default()).expect("is registered");
    }
    node.runtime.block_on(node.log().wait_reconciled());
    // A single node has no other use for this watcher.
    (node, Schedule::new(Watcher::Load))
}

#[test]
fn a_partition_sleeps_until_it_is_written_or_changed_or_the_clock_is_set_back() {
    let dir = tempfile::tempdir().expect("temp dir");
    let (node, mut schedule) = start(&dir);
    let mut due = |now_ms, has_work: bool| {
        node.runtime.block_on(node.log().wait_reconciled());
        let due = schedule.due(node.log(), now_ms, |_, _| has_work);
        due.iter().map(|partition| &*partition.name).collect::<String>()
    };
    assert_eq!([due(5, true), due(5, true), due(5, false), due(5, true)], ["ab", "ab", "", ""]);
    node.client().put("a", b"a record").expect("is stored");
    assert_eq!([due(5, true), due(5, false)], ["a", ""]);
    let partition_id = node.log().partitions().get("b").expect("exists").id;
    let change = Command::DeleteRecords { partition_id, upto: Offset(0) };
    node.context().metadata.propose_blocking(change).expect("is applied");
    assert_eq!([due(5, true), due(5, false)], ["b", ""]);
    assert_eq!([due(4, true), due(4, false)], ["ab", ""]);
}

#[test]
fn a_deadline_is_met_in_the_first_round_after_it_with_few_checks() {
    let dir = tempfile::tempdir().expect("temp dir");
    let (node, mut schedule) = start(&dir);
    for deadline in [1, 2, 100, 359, 360, 361, 1000] {
        let checks = Cell::new(0);
        let has_work = |partition: &Partition, at_ms| {
            checks.set(checks.get() + 1);
            &*partition.name == "a" && at_ms >= deadline * ROUND_MS
        };
        let rounds = (0..=deadline).filter(|round| !schedule.due(node.log(), round * ROUND_MS, has_work).is_empty());
        let rounds: Vec<u64> = rounds.collect();
        assert!(rounds.last() == Some(&deadline) && rounds.len() <= 3, "{deadline}: {rounds:?}");
        assert!(checks.get() < 100, "{deadline}: {checks:?}");
    }
}
