//! Tests of what the offline tools find in the files of a stopped store.

use super::*;
use crate::inspect::{Finding, SegmentFile, StoppedStore};

fn summarize(findings: &[Finding]) -> Vec<(bool, u64, Option<std::ops::Range<u64>>)> {
    findings.iter().map(|found| (found.is_damage, found.position.unwrap(), found.records.clone())).collect()
}

#[test]
fn a_scan_reports_a_torn_tail_a_corrupt_summary_and_corrupt_records() {
    let (_dir, store, _) = new_store();
    let segment = store.create(spec(1, Durability::PageCache));
    [0..10, 10..20].into_iter().for_each(|batch| append_durably(&segment, batch));
    let path = store.running.shared.files.path(segment.spec().uid);
    let scan = || summarize(&SegmentFile::open(&path).unwrap().scan(|_, _, _| Ok(())).unwrap().findings);
    let damage = |position| segment_file(&store, segment.spec().uid).write_all_at(&[0xff; 8], position).unwrap();
    let end = segment.size_bytes();
    damage(end);
    assert_eq!(scan(), [(false, end, None)]);
    segment.end_at(20);
    assert!(is_finished(&segment) && scan().is_empty());
    [DATA_START, end].into_iter().for_each(damage);
    assert_eq!(scan(), [(true, DATA_START, Some(0..10)), (true, end, None)]);
}

#[test]
fn an_invalid_round_of_the_journal_is_damage_unless_it_is_the_last() {
    let (dir, store, _) = new_store();
    let segment = store.create(spec(1, Durability::Synced));
    (0..3).for_each(|index| append_durably(&segment, index..index + 1));
    crash(store);
    let journal = std::fs::File::options().write(true).open(dir.path().join("journal")).unwrap();
    let round_bytes = DATA_START;
    [1, 3].into_iter().for_each(|round| journal.write_all_at(&[0xff; 8], round * round_bytes + 100).unwrap());
    let findings = StoppedStore::open(dir.path(), false).unwrap().verify_control_files();
    assert_eq!(summarize(&findings), [(true, round_bytes, None), (false, 3 * round_bytes, None)]);
}
