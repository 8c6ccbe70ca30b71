//! Tests of when a queue sends.

use tokio::io::AsyncReadExt;
use walrus_common::platform::net::{bind, connect};
use walrus_common::types::{Durability, Epoch, PartitionId};
use walrus_security::tls::{Tls, TlsPaths};
use walrus_store::{Observer, SegmentSpec, SplitPolicy, Store, StoreConfig};
use walrus_testkit::WAIT_TIMEOUT;
use walrus_testkit::secure::SecurityFiles;

use super::*;
use crate::replication::messages::APPEND_HEAD_BYTES;

/// Keeps the last batch that was submitted.
#[derive(Debug, Default)]
struct Keep(Mutex<Option<Submitted>>);

impl Observer for Keep {
    fn submitted(&self, _: &Segment, batch: &Submitted) {
        *self.0.lock() = Some(batch.clone());
    }
    fn progressed(&self, _: &Segment) {}
}

/// Returns a segment and one of its batches.
fn batch() -> (tempfile::TempDir, Store, Segment, Submitted) {
    let dir = tempfile::tempdir().expect("a directory");
    let store = Store::open(StoreConfig::new(dir.path())).expect("a store");
    let uid = SegmentUid { partition_id: PartitionId(1), number: 1 };
    let spec = SegmentSpec {
        uid,
        epoch: Epoch(1),
        durability: Durability::PageCache,
        segment_entries: 9,
        segment_bytes: 1 << 20,
    };
    let keep = Arc::new(Keep::default());
    let segment = store.create_observed(spec, Arc::<Keep>::clone(&keep));
    segment.try_append(&[b"x"], SplitPolicy::AllOrNone).expect("appended");
    segment.wait_local_end_blocking(1).expect("written");
    let batch = keep.0.lock().take().expect("submitted");
    (dir, store, segment, batch)
}

#[test]
fn only_recently_taken_bytes_count() {
    let start = Instant::now();
    let mut taken = Taken::default();
    taken.add(5, start);
    taken.add(2, start + RATE_WINDOW / 2);
    taken.add(3, start + RATE_WINDOW);
    assert_eq!(taken.recently(start + RATE_WINDOW), 7);
    assert_eq!(taken.recently(start + 2 * RATE_WINDOW), 3);
    taken.add(9, start + 2 * RATE_WINDOW);
    assert_eq!(taken.recently(start + 4 * RATE_WINDOW), 0);
}

#[tokio::test]
async fn a_delayed_batch_is_sent_with_the_next_urgent_one() {
    let (_dir, _store, segment, batch) = batch();
    let at = SegmentAt { uid: segment.spec().uid, epoch: Epoch(1) };
    let listener = bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    let (stream, accepted) = tokio::join!(connect(&address, Duration::MAX), listener.accept());
    let mut other_end = accepted.expect("accepts").0;
    let queue = ReplicaQueue::new(NodeId(2), 64 << 20);
    assert!(!queue.push_batch(&segment, at, &batch, true), "there is no connection");

    queue.connect(&Arc::new(stream.expect("connects").into()));
    assert!(queue.push_batch(&segment, at, &batch, false));
    queue.send_due();
    assert!(queue.due().is_some(), "the batch is delayed");
    assert!(queue.push_batch(&segment, at, &batch, true));
    queue.send_due();
    assert_eq!(queue.due(), None, "both are sent");
    let each = APPEND_HEAD_BYTES + batch.total_bytes();
    other_end.read_exact(&mut vec![0; 2 * each]).await.expect("both come");

    assert!(queue.push_batch(&segment, at, &batch, false));
    queue.hurry();
    assert!(queue.send().expect("sent"), "the sender task sends everything");
    other_end.read_exact(&mut vec![0; each]).await.expect("the batch arrives");
}

#[tokio::test]
async fn with_tls_only_the_sender_task_writes_and_a_slow_follower_gets_the_last_byte() {
    let dir = SecurityFiles::generate();
    let paths = TlsPaths { dir: dir.node_dir(1, "127.0.0.1"), listener: None, client_ca: None };
    let tls = Tls::load(paths).expect("is valid");
    let listener = bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    let (near, far) = tokio::join!(connect(&address, Duration::MAX), listener.accept());
    let (near, far) = tokio::join!(tls.connect_peer(near.expect("connects")), tls.accept_peer(far.expect("accepts").0));
    let (near, mut follower) = (Arc::new(near.expect("is trusted")), far.expect("is trusted"));
    let queue = ReplicaQueue::new(NodeId(2), 64 << 20);
    queue.connect(&near);

    // Each message fits into the TLS session, so the one that fills the socket is accepted but not sent.
    let mut sent = Vec::new();
    while !near.has_unsent() {
        let message = vec![(sent.len() % 251) as u8; 30_000];
        sent.extend_from_slice(&message);
        assert!(queue.push(Item::Message(None, message)));
        queue.send_due();
        assert!(queue.due().is_some(), "the appending thread has written");
        assert_eq!(queue.send().expect("is connected"), !near.has_unsent());
    }
    let sender_task = async {
        while !queue.send().expect("is connected") {
            near.writable().await.expect("is connected");
        }
    };
    let mut received = vec![0; sent.len()];
    let both = async { tokio::join!(sender_task, follower.read_exact(&mut received)).1 };
    tokio::time::timeout(WAIT_TIMEOUT, both).await.expect("the tail is flushed").expect("is read");
    assert!(received == sent, "the bytes differ");
}
