//! Tests of waiting and queueing in local reads.

use walrus_common::records::RecordFormat;
use walrus_common::types::{Durability, Epoch, PartitionId, SegmentUid};
use walrus_config::Config;
use walrus_store::{Observer, SegmentSpec, SplitPolicy, Store, StoreConfig, Submitted};

use super::*;
use crate::partition::AppendState;
use crate::partition::fixtures::partition_named;
use crate::read::budget::BACKFILLS_MAX;
use crate::read::wait::wait_past;

/// Stands in for followers. The tests set the committed count directly.
#[derive(Debug)]
struct Others;

impl Observer for Others {
    fn submitted(&self, _segment: &Segment, _batch: &Submitted) {}
    fn progressed(&self, _segment: &Segment) {}
}

/// Returns a partition that this node leads, and its open segment.
fn led(store: &Store) -> (Arc<Partition>, Segment) {
    let (partition, uid) = (partition_named("t"), SegmentUid { partition_id: PartitionId(1), number: 1 });
    let spec = SegmentSpec {
        uid,
        epoch: Epoch(1),
        durability: Durability::PageCache,
        segment_entries: 1000,
        segment_bytes: 1 << 20,
    };
    let segment = store.create_observed(spec, Arc::new(Others));
    partition.change(|chain| {
        chain.segments[0].segment = Some(segment.clone());
        chain.writing = AppendState::Open;
    });
    (partition, segment)
}

async fn read(partition: &Arc<Partition>, request: ReadRequest) -> Result<Records, SourceError> {
    super::read(&ReadBudget::new(&Config::default()), partition, request).await
}

fn ten_from(offset: u64) -> ReadRequest {
    ReadRequest { format: RecordFormat::Plain, ..ReadRequest::batches(Offset(offset), 10, 1000) }
}

#[tokio::test]
async fn a_reader_waits_for_records_that_only_followers_have() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = Store::open(StoreConfig::new(dir.path())).expect("a store");
    let (partition, segment) = led(&store);
    segment.commit(5);
    let write = async {
        segment.try_append(&[&b"x"[..]; 5], SplitPolicy::AllOrNone).expect("appended");
        segment.write_pending();
    };
    // Read from the start, and from a high watermark that the consumer learned elsewhere.
    let (from_start, at_tail, ()) = tokio::join!(read(&partition, ten_from(0)), read(&partition, ten_from(5)), write);
    assert_eq!(from_start.expect("records").count, 5);
    assert_eq!(at_tail.expect("nothing yet").count, 0);
}

#[tokio::test]
async fn backfills_queue_without_delaying_consumers_of_the_open_segment() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = Store::open(StoreConfig::new(dir.path())).expect("a store");
    let (partition, segment) = led(&store);
    // Too large for a read on the calling thread.
    segment.try_append(&[&vec![7; 200_000]], SplitPolicy::AllOrNone).expect("appended");
    segment.wait_local_end(1).await.expect("written");
    segment.commit(1);
    let budget = ReadBudget::new(&Config::default());
    let others = budget.backfills.try_acquire_many(BACKFILLS_MAX as u32).expect("none is in use");
    assert_eq!(super::read(&budget, &partition, ten_from(0)).await.expect("a record").count, 1);
    partition.change(|chain| {
        chain.segments.push_back(SegmentEntry {
            number: 2,
            base_offset: Offset(1),
            segment: None,
            ..chain.last().clone()
        });
        chain.segments[0].sealed_count = Some(1);
    });
    let mut backfill =
        std::pin::pin!(super::read(&budget, &partition, ReadRequest { reader: Reader::Client, ..ten_from(0) }));
    assert!(tokio::time::timeout(Duration::from_millis(50), &mut backfill).await.is_err());
    assert_eq!(super::read(&budget, &partition, ten_from(0)).await.expect("recovery does not queue").count, 1);
    drop(others);
    assert_eq!(backfill.await.expect("a record").count, 1);
}

/// A new segment appears in the chain shortly before it accepts appends.
#[tokio::test]
async fn a_waiting_reader_is_woken_when_the_segment_opens() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = Store::open(StoreConfig::new(dir.path())).expect("a store");
    let (partition, segment) = led(&store);
    partition.change(|chain| chain.segments[0].segment = None);
    let open = async { partition.change(|chain| chain.segments[0].segment = Some(segment)) };
    let waited = async { tokio::join!(wait_past(&partition, Offset(0)), open) };
    tokio::time::timeout(Duration::from_secs(10), waited).await.expect("the waiter is woken");
}

#[tokio::test]
async fn a_lagging_leader_replica_returns_an_error_instead_of_an_empty_read() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = Store::open(StoreConfig::new(dir.path())).expect("a store");
    let (partition, segment) = led(&store);
    segment.commit(5);
    let error = read(&partition, ten_from(0)).await.expect_err("it has none of the five");
    assert!(matches!(error, SourceError::Rejected(rejection) if rejection.kind == ErrorKind::NotReady));
}
