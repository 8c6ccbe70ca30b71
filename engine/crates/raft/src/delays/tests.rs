use super::disk_speed::DiskSpeed;
use super::*;

const ME: NodeId = NodeId(1);
const MB: u64 = 1_000_000;

fn disk(disk_ms: u32) -> Delays {
    Delays { disk_ms, ..Delays::default() }
}

fn voters(count: u64) -> BTreeSet<NodeId> {
    (1..=count).map(NodeId).collect()
}

/// Returns the table of node 1, to which the nodes from 2 on have replied.
fn table(own_ms: u32, others_ms: &[u32]) -> DelayTable {
    let table = DelayTable::default();
    table.update(disk(own_ms), REPORT_LIFETIME);
    (2..).zip(others_ms).for_each(|(id, ms)| table.record(NodeId(id), disk(*ms), Duration::ZERO, Instant::now()));
    table
}

#[tokio::test(start_paused = true)]
async fn a_node_is_outpaced_only_by_a_much_faster_majority_of_the_voters() {
    let is_outpaced = |others_ms: &[u32], count| table(1500, others_ms).is_outpaced(from_ms(1500), 0, &voters(count));
    assert!(is_outpaced(&[2, 500], 3));
    assert!(!is_outpaced(&[2, 501], 3));
    assert!(!is_outpaced(&[2], 3), "the third node is down, so the majority needs this one");
    assert!(!is_outpaced(&[2, 1400, 2], 3), "a learner does not count");
    assert!(is_outpaced(&[2, 1400, 2, 2], 5));
    assert!(!is_outpaced(&[2, 2], 4), "half is no majority");
}

#[tokio::test(start_paused = true)]
async fn an_old_report_is_no_evidence() {
    let table = table(1500, &[0, 0]);
    tokio::time::advance(from_ms(600)).await;
    assert!(!table.is_outpaced(from_ms(1500), 0, &voters(3)));
    assert!(table.is_outpaced(from_ms(60_000), 0, &voters(3)));
    tokio::time::advance(from_ms(400)).await;
    table.update(disk(60_000), REPORT_LIFETIME);
    assert!(!table.is_outpaced(from_ms(60_000), 0, &voters(3)));
}

#[tokio::test(start_paused = true)]
async fn the_timeouts_cover_the_majority_and_a_node_that_cannot_give_up() {
    let covered_ms = |own_ms, others_ms: &[u32]| {
        let table = table(own_ms, others_ms);
        to_ms(table.delay_to_cover(table.majority_delay(ME, &voters(3))))
    };
    assert_eq!(covered_ms(9000, &[2, 199]), 0, "one slow disk must not delay its own failover");
    assert_eq!(covered_ms(9000, &[]), 0, "this node is cut off");
    assert_eq!(covered_ms(9000, &[2]), 9000);
    assert_eq!(covered_ms(300, &[1500, 9000]), 1500);
    assert_eq!(covered_ms(2000, &[2, 1500]), 2000);
    assert_eq!(covered_ms(9000, &[2, 200]), 600);
}

#[tokio::test(start_paused = true)]
async fn a_fast_node_tests_its_disk_and_follows_the_slow_ones_until_they_fall_silent() {
    assert!(table(200, &[]).needs_test_writes());
    let table = table(199, &[199]);
    assert!(!table.needs_test_writes() && !table.has_slow_threads(NodeId(2)));
    table.record(NodeId(2), Delays { threads_ms: 3000, ..Delays::default() }, from_ms(1500), Instant::now());
    assert!(table.needs_test_writes() && table.has_slow_threads(NodeId(2)));
    assert_eq!(table.delay_to_cover(Duration::ZERO), from_ms(1500));
    tokio::time::advance(REPORT_LIFETIME).await;
    table.update(disk(0), REPORT_LIFETIME);
    assert!(!table.needs_test_writes() && table.delay_to_cover(Duration::ZERO).is_zero());
}

/// Lets an fsync wait behind 75 MB for 30 s at most, while the two other nodes report `others`. `speed_at` gives the
/// device's bytes per second at each time in milliseconds. Returns when this node gives up.
async fn gives_up_after_ms(speed_at: impl Fn(u32) -> u64, others: Delays) -> Option<u32> {
    let table = DelayTable::default();
    let mut speed = DiskSpeed::default();
    let mut written_bytes = 0;
    for ms in (0..30_000).step_by(100) {
        tokio::time::advance(from_ms(100)).await;
        written_bytes += speed_at(ms) / 10;
        speed.record((from_ms(ms) >= SLOW).then_some(written_bytes), STALL_TIMEOUT);
        [2, 3].into_iter().for_each(|id| table.record(NodeId(id), others, Duration::ZERO, Instant::now()));

        let progress = speed.progress_bytes_per_s(from_ms(ms), 75 * MB);
        if from_ms(ms) >= STALL_TIMEOUT && table.is_outpaced(from_ms(ms), progress, &voters(3)) {
            return Some(ms);
        }
    }
    None
}

fn writing(mb_per_s: u64) -> Delays {
    Delays { disk_bytes_per_s: mb_per_s * MB, ..disk(80) }
}

#[tokio::test(start_paused = true)]
async fn a_disk_that_works_off_its_queue_gives_up_only_if_the_others_write_much_more() {
    assert_eq!(gives_up_after_ms(|_| 5 * MB, writing(5)).await, None);
    assert_eq!(gives_up_after_ms(|_| 5 * MB, writing(14)).await, None);
    assert_eq!(gives_up_after_ms(|_| 5 * MB, disk(1)).await, None, "the others are idle");
    assert_eq!(gives_up_after_ms(|_| 5 * MB, writing(15)).await, Some(1_000));
}

#[tokio::test(start_paused = true)]
async fn a_disk_that_hangs_gives_up_after_a_second_whatever_its_backlog() {
    for others in [disk(1), writing(15)] {
        assert_eq!(gives_up_after_ms(|_| 0, others).await, Some(1_000));
        assert_eq!(gives_up_after_ms(|_| 100_000, others).await, Some(1_000), "a trickle is no excuse");
    }
    let hangs_later = |ms| if ms <= 3_000 { 15 * MB } else { 0 };
    assert_eq!(gives_up_after_ms(hangs_later, disk(1)).await, Some(4_000));
}

#[tokio::test(start_paused = true)]
async fn a_write_that_the_device_passes_over_makes_no_progress() {
    assert_eq!(gives_up_after_ms(|_| 100 * MB, writing(100)).await, Some(3_200));
}
