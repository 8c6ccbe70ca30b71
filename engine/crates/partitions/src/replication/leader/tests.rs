//! Tests of the leader's progress tracking and commit decisions.

use std::collections::BTreeSet;
use std::pin::pin;

use futures_util::FutureExt;
use tokio::time::{Instant, advance};
use walrus_common::types::{Durability, Epoch, PartitionId, SegmentUid};
use walrus_peer::backoff::Backoff;
use walrus_store::disk::faulty::{Fault, FaultDisk};
use walrus_store::{SegmentSpec, SplitPolicy, Store, StoreConfig};

use super::*;
use crate::partition::activity::Activities;

struct Fixture {
    _dir: tempfile::TempDir,
    disk: Arc<FaultDisk>,
    _store: Store,
    segment: Segment,
    leading: Arc<LedSegment>,
}

/// Returns a segment that this node leads, with followers on nodes 2 to `last_node`.
fn led(durability: Durability, needed: usize, last_node: u64) -> Fixture {
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::new(FaultDisk::default());
    let store = Store::open_on(StoreConfig::new(dir.path()), Arc::clone(&disk) as _).unwrap();
    let uid = SegmentUid { partition_id: PartitionId(1), number: 1 };
    let spec = SegmentSpec { uid, epoch: Epoch(1), durability, segment_entries: 1000, segment_bytes: 1 << 20 };
    let queues = (2..=last_node).map(|node| Arc::new(ReplicaQueue::new(NodeId(node), 64 << 20))).collect();
    let activity = Activities::default().register(uid.partition_id);
    let leading =
        LedSegment::new(SegmentAt { uid, epoch: Epoch(1) }, Vec::new(), needed, queues, Lease::endless(), activity);
    let leading = Arc::new(leading);
    let segment = store.create_observed(spec, Arc::<LedSegment>::clone(&leading));
    Fixture { _dir: dir, disk, _store: store, segment, leading }
}

#[test]
fn only_the_fastest_quorum_gets_a_batch_immediately() {
    let Fixture { segment, leading, .. } = &led(Durability::PageCache, 2, 4);
    let awaited = || leading.awaited(&leading.progress.lock());
    for node in (2..=4).map(NodeId) {
        leading.on_position(node, 0, 0);
    }
    assert_eq!(awaited(), 0b010, "one follower is needed, and the partition id breaks the tie");
    segment.try_append(&[&b"x"[..]; 5], SplitPolicy::AllOrNone).unwrap();
    segment.wait_local_end_blocking(5).unwrap();
    for node in (2..=4).map(NodeId) {
        leading.on_position(node, 5, 0);
    }
    leading.on_acknowledged(segment, NodeId(4), 5);
    assert_eq!(awaited(), 0b100, "the others have not answered yet");
    leading.on_acknowledged(segment, NodeId(2), 5);
    leading.pause_follower(NodeId(4));
    assert_eq!(awaited(), 0b001, "an unavailable follower is not awaited");
    assert!(leading.short_of(segment, 5).is_empty(), "node 4 is complete, and node 3 is live");
    assert_eq!(leading.short_of(segment, 6), [NodeId(4)]);
    let Fixture { leading, .. } = &led(Durability::PageCache, 4, 4);
    assert_eq!(leading.awaited(&leading.progress.lock()), 0b111, "all are needed");
}

#[test]
fn a_replica_that_lacks_records_sent_by_a_failed_leader_stays_suspect() {
    let Fixture { disk, segment, leading, .. } = &led(Durability::PageCache, 3, 4);
    segment.try_append(&[&b"x"[..]; 5], SplitPolicy::AllOrNone).unwrap();
    segment.wait_local_end_blocking(5).unwrap();
    // The leader fails to write the next five records, but the three followers commit them.
    disk.set(Fault::Write { errno: libc::EIO, after_bytes: 0 });
    segment.try_append(&[&b"x"[..]; 5], SplitPolicy::AllOrNone).unwrap();
    assert!(segment.wait_local_end_blocking(10).is_err());
    for node in (2..=4).map(NodeId) {
        leading.on_acknowledged(segment, node, 10);
    }
    assert_eq!(segment.committed(), 10);
    // Node 3 loses them in a power failure, and reports its replica as suspect.
    leading.on_position(NodeId(3), 5, 77);
    assert_eq!(leading.on_acknowledged(segment, NodeId(3), 5), None, "five committed records are missing");
    assert_eq!(leading.on_acknowledged(segment, NodeId(3), 10), Some((10, 77)), "the replica is complete again");
}

#[test]
fn a_reconnected_follower_is_sent_the_high_watermark_of_an_idle_segment() {
    let Fixture { segment, leading, .. } = &led(Durability::PageCache, 2, 3);
    segment.try_append(&[&b"x"[..]; 5], SplitPolicy::AllOrNone).unwrap();
    segment.wait_local_end_blocking(5).unwrap();
    leading.on_acknowledged(segment, NodeId(2), 5);
    leading.on_position(NodeId(3), 5, 0);
    assert!(leading.take_commit_due(NodeId(3)));
    assert!(leading.queues[1].waiting.lock().commits.contains(&leading.at));
}

#[tokio::test]
async fn only_a_follower_with_consumers_is_sent_the_high_watermark_without_a_delay() {
    let Fixture { segment, leading, .. } = &led(Durability::PageCache, 2, 3);
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    for queue in &leading.queues {
        let stream = tokio::net::TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        queue.connect(&Arc::new(stream.into()));
        leading.on_position(queue.node_id(), 0, 0);
        leading.take_commit_due(queue.node_id());
    }
    leading.on_has_consumers(segment, NodeId(3));

    segment.try_append(&[&b"x"[..]; 5], SplitPolicy::AllOrNone).unwrap();
    segment.wait_local_end(5).await.unwrap();
    leading.on_acknowledged(segment, NodeId(2), 5);
    leading.on_acknowledged(segment, NodeId(3), 5);
    assert_eq!(segment.committed(), 5);
    assert_eq!([2, 3].map(|node| leading.take_commit_due(NodeId(node))), [true, false], "whose is delayed");
}

#[tokio::test]
async fn a_report_visits_a_segment_only_while_its_follower_may_lag() {
    let Fixture { segment, leading, .. } = &led(Durability::PageCache, 2, 2);
    let follower = NodeId(2);
    let queue = &leading.queues[0];
    let all = LedSegments::default();
    all.insert(segment, leading);
    assert_eq!(all.lagging(), ([follower].into(), [].into()));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    queue.connect(&Arc::new(tokio::net::TcpStream::connect(listener.local_addr().unwrap()).await.unwrap().into()));
    let lagging_and_listed = || (all.lagging().1.len(), queue.may_lag.lock().len());
    assert_eq!(lagging_and_listed(), (1, 1), "its position is unknown");
    leading.on_position(follower, 0, 0);
    assert_eq!(lagging_and_listed(), (0, 0));
    segment.try_append(&[&b"x"[..]; 5], SplitPolicy::AllOrNone).unwrap();
    segment.wait_local_end(5).await.unwrap();
    assert_eq!(lagging_and_listed(), (0, 1), "it is only slightly behind");
    let setbacks: [&dyn Fn(); 4] = [
        &|| leading.pause_follower(follower),
        &|| leading.on_replica_failed(follower),
        &|| leading.reconnected(segment, follower),
        &|| leading.on_position(follower, 2, 0),
    ];
    for setback in setbacks {
        leading.on_position(follower, 5, 0);
        leading.on_acknowledged(segment, follower, 5);
        assert_eq!(lagging_and_listed(), (0, 0));
        setback();
        assert_eq!(lagging_and_listed(), (1, 1));
    }
    all.remove(leading.at.uid);
    leading.on_replica_failed(follower);
    assert_eq!(lagging_and_listed(), (0, 0));
}

#[test]
fn a_suspect_replica_is_cleared_while_appends_continue() {
    let Fixture { segment, leading, .. } = &led(Durability::PageCache, 2, 3);
    segment.try_append(&[&b"x"[..]; 5], SplitPolicy::AllOrNone).unwrap();
    segment.wait_local_end_blocking(5).unwrap();
    leading.on_position(NodeId(2), 0, 77);
    segment.try_append(&[&b"x"[..]; 5], SplitPolicy::AllOrNone).unwrap();
    segment.wait_local_end_blocking(10).unwrap();
    assert_eq!(leading.on_acknowledged(segment, NodeId(2), 4), None, "it may once have acknowledged the fifth");
    assert_eq!(leading.on_acknowledged(segment, NodeId(2), 5), Some((5, 77)), "it cannot have lost later records");
}

/// Appends one record, and waits until it is stored locally.
fn append(segment: &Segment, leading: &LedSegment) {
    segment.try_append(&[b"x"], SplitPolicy::AllOrNone).unwrap();
    segment.wait_local_end_blocking(segment.next_index()).unwrap();
    while leading.progress.lock().stored_here < segment.next_index() {
        std::thread::yield_now();
    }
}

#[tokio::test(start_paused = true)]
async fn records_are_stalled_only_while_no_quorum_makes_progress() {
    let Fixture { segment, leading, .. } = &led(Durability::PageCache, 3, 4);
    let began = Instant::now();
    let stalled_s = |failed: &[u64]| {
        leading.stalled(segment, began, &failed.iter().copied().map(NodeId).collect()).map(|time| time.as_secs())
    };
    let progress = |node: usize| leading.queues[node - 2].record_progress(Instant::now());
    (2..=4).for_each(|node| leading.on_position(NodeId(node), 0, 0));
    assert_eq!(stalled_s(&[]), None);

    append(segment, leading);
    assert_eq!(stalled_s(&[]), Some(0));
    advance(Duration::from_secs(4)).await;
    progress(2);
    assert_eq!(stalled_s(&[]), Some(4), "two followers are needed");

    advance(Duration::from_secs(1)).await;
    progress(3);
    assert_eq!(stalled_s(&[]), Some(1), "the slower one of the quorum counts");
    assert_eq!(stalled_s(&[2]), Some(5), "a node that has given up does not count");

    leading.on_acknowledged(segment, NodeId(2), 1);
    assert_eq!(stalled_s(&[2]), Some(0), "a follower that has the records needs no progress");
    leading.pause_follower(NodeId(3));
    assert_eq!(stalled_s(&[]), Some(5), "a follower that rejects this segment works only on others");
}

#[tokio::test(start_paused = true)]
async fn work_on_other_segments_counts_for_a_limited_time_once_the_records_are_sent() {
    let Fixture { segment, leading, .. } = &led(Durability::PageCache, 2, 3);
    let stalled_s_after = async |seconds| {
        advance(Duration::from_secs(seconds)).await;
        leading.queues[0].record_progress(Instant::now());
        leading.stalled(segment, Instant::now(), &BTreeSet::new()).unwrap().as_secs()
    };
    leading.on_position(NodeId(2), 0, 0);
    // This follower never answers again.
    leading.on_position(NodeId(3), 0, 0);
    append(segment, leading);
    assert_eq!([stalled_s_after(0).await, stalled_s_after(100).await], [0, 0], "the record waits for its turn");

    leading.record_catch_up(NodeId(2), 0, 1);
    assert_eq!([stalled_s_after(29).await, stalled_s_after(1).await], [0, 130]);
}

/// Lets 3 s pass, in which the followers make progress. Returns the stall in seconds if the local disk has made none,
/// and if it has.
async fn stalls_after_three_seconds(segment: &Segment, leading: &LedSegment) -> [u64; 2] {
    let began = Instant::now();
    leading.waiting(segment);
    advance(Duration::from_secs(3)).await;
    leading.queues.iter().for_each(|queue| queue.record_progress(Instant::now()));
    [began, Instant::now()].map(|disk_at| leading.stalled(segment, disk_at, &BTreeSet::new()).unwrap().as_secs())
}

#[tokio::test(start_paused = true)]
async fn records_that_wait_for_their_file_depend_on_the_local_disk() {
    let Fixture { disk, segment, leading, .. } = &led(Durability::Synced, 2, 3);
    let _hanging = disk.hang();
    for node in [2, 3].map(NodeId) {
        leading.on_position(node, 0, 0);
    }
    segment.try_append(&[b"x"], SplitPolicy::AllOrNone).unwrap();
    assert_eq!(stalls_after_three_seconds(segment, leading).await, [3, 0]);
}

#[tokio::test(start_paused = true)]
async fn records_behind_a_local_write_do_not_depend_on_the_local_disk() {
    let Fixture { disk, segment, leading, .. } = &led(Durability::Synced, 2, 3);
    append(segment, leading);
    let _hanging = disk.hang();
    let submit = |end| {
        segment.try_append(&[b"x"], SplitPolicy::AllOrNone).unwrap();
        while leading.progress.lock().submitted < end {
            std::thread::yield_now();
        }
    };
    submit(2);
    for node in [2, 3].map(NodeId) {
        leading.on_position(node, 2, 0);
        leading.on_acknowledged(segment, node, 2);
    }
    submit(3);
    assert_eq!(stalls_after_three_seconds(segment, leading).await, [0, 0]);
}

/// The queues have no connection, so every batch overflows them.
#[test]
fn appends_wait_while_a_quorum_needs_a_follower_that_is_catching_up() {
    let Fixture { segment, leading, .. } = &led(Durability::PageCache, 2, 3);
    append(segment, leading);
    assert!(!segment.is_backlogged(), "no follower can catch up, which is for the watchdog to handle");

    leading.on_position(NodeId(2), 0, 0);
    leading.on_position(NodeId(3), 0, 0);
    let mut waiting = pin!(leading.wait_for_followers(segment));
    assert!(segment.is_backlogged() && waiting.as_mut().now_or_never().is_none());

    leading.record_catch_up(NodeId(2), 0, 1);
    assert!(!segment.is_backlogged() && waiting.now_or_never().is_some(), "one follower is enough");

    leading.on_acknowledged(segment, NodeId(2), 1);
    leading.pause_follower(NodeId(2));
    assert!(!segment.is_backlogged(), "without uncommitted records, nothing would end the wait");
    append(segment, leading);
    assert!(segment.is_backlogged());
}

/// The leader's disk stalls. The followers commit the submitted records, and later records wait.
#[test]
fn records_behind_a_stalled_write_count_as_waiting() {
    let Fixture { disk, segment, leading, .. } = &led(Durability::Synced, 2, 3);
    segment.try_append(&[&b"x"[..]; 5], SplitPolicy::AllOrNone).unwrap();
    segment.wait_local_end_blocking(5).unwrap();
    leading.on_acknowledged(segment, NodeId(2), 5);
    // The leader's own replica is counted shortly after its waiters are woken.
    while segment.committed() < 5 {
        std::thread::yield_now();
    }
    assert_eq!(leading.waiting(segment), None);

    let hanging = disk.hang();
    segment.try_append(&[&b"x"[..]; 5], SplitPolicy::AllOrNone).unwrap();
    while leading.progress.lock().submitted < 10 {
        std::thread::yield_now();
    }
    leading.on_acknowledged(segment, NodeId(2), 10);
    leading.on_acknowledged(segment, NodeId(3), 10);
    assert_eq!((segment.committed(), leading.waiting(segment)), (10, None), "two replicas are enough");
    segment.try_append(&[&b"x"[..]; 5], SplitPolicy::AllOrNone).unwrap();
    assert!(leading.waiting(segment).is_some(), "records 10..15 are appended but not submitted");
    drop(hanging);
    segment.wait_local_end_blocking(15).unwrap();
}

/// Returns the first second in which a follower that stores `share` of ten records per second lags, if any.
async fn late_after(share: f64) -> Option<u64> {
    let Fixture { segment, leading, .. } = &led(Durability::PageCache, 2, 2);
    let listener = walrus_common::platform::net::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let stream = walrus_common::platform::net::connect(&address, Duration::MAX).await.unwrap();
    leading.queues[0].connect(&Arc::new(stream.into()));
    let segments = LedSegments::default();
    segments.insert(segment, leading);
    leading.on_position(NodeId(2), 0, 0);
    let start = Instant::now();
    let late = (1..=90).find(|&second| {
        segment.try_append(&[&b"x"[..]; 10], SplitPolicy::AllOrNone).unwrap();
        segment.wait_local_end_blocking(10 * second).unwrap();
        leading.on_acknowledged(segment, NodeId(2), ((10 * second - 1) as f64 * share) as u64);
        segments.find_late_followers(start + Duration::from_secs(second), &Backoff::default());
        !segments.lagging().1.is_empty()
    })?;
    leading.on_acknowledged(segment, NodeId(2), 10 * late);
    segments.find_late_followers(start + Duration::from_secs(late + 1), &Backoff::default());
    segment.try_append(&[b"x"], SplitPolicy::AllOrNone).unwrap();
    segment.wait_local_end_blocking(10 * late + 1).unwrap();
    segments.find_late_followers(start + 10 * lag::LATE_AFTER, &Backoff::default());
    assert!(leading.lagging(segment).is_empty(), "it has caught up, and the time starts again");
    Some(late)
}

#[tokio::test]
async fn a_follower_lags_once_it_has_not_caught_up_for_30_seconds() {
    assert_eq!(late_after(0.0).await, Some(31));
    assert_eq!(late_after(0.25).await, Some(35), "it is then 26 s behind");
    assert_eq!(late_after(1.0).await, None, "it always lacks the newest record");
}
