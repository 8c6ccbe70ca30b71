//! Tests of lent batches on their way through a queue and a real socket.

use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::io::AsyncReadExt;
use walrus_common::platform::net::{TcpStream, bind, connect};
use walrus_common::types::{Durability, Epoch, NodeId, PartitionId, SegmentUid};
use walrus_metadata::state::SegmentAt;
use walrus_raft::lease::Lease;
use walrus_security::Stream;
use walrus_security::tls::{Tls, TlsPaths};
use walrus_store::format::BatchHeader;
use walrus_store::{Demand, Observer, Segment, SegmentSpec, Store, StoreConfig, Submitted};
use walrus_testkit::secure::SecurityFiles;

use super::leader::{LedSegment, LedSegments, Next};
use super::messages::{Message, next_message};
use super::queue::ReplicaQueue;
use crate::partition::activity::Activities;

const AT: SegmentAt = SegmentAt { uid: SegmentUid { partition_id: PartitionId(1), number: 1 }, epoch: Epoch(1) };
const FOLLOWER: NodeId = NodeId(2);
const LARGE_BYTES: usize = 256 << 10;
/// More than the buffers of a socket hold.
const HUGE_BYTES: usize = 12 << 20;

/// Keeps the last batch that was submitted.
#[derive(Debug, Default)]
struct Keep(Mutex<Option<Submitted>>);

impl Observer for Keep {
    fn demand(&self) -> Demand {
        Demand::BufferedOrLent
    }
    fn submitted(&self, _: &Segment, batch: &Submitted) {
        *self.0.lock() = Some(batch.clone());
    }
    fn progressed(&self, _: &Segment) {}
}

/// A leader's segment, and a queue that is connected to `follower`.
struct Fixture {
    segment: Segment,
    keep: Arc<Keep>,
    queue: Arc<ReplicaQueue>,
    stream: Arc<Stream>,
    follower: TcpStream,
    store: Store,
    dir: tempfile::TempDir,
}

async fn socket_pair() -> (TcpStream, TcpStream) {
    let listener = bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (near, far) = tokio::join!(connect(&address, Duration::MAX), listener.accept());
    (near.unwrap(), far.unwrap().0)
}

impl Fixture {
    async fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(StoreConfig::new(dir.path())).unwrap();
        let spec = SegmentSpec {
            uid: AT.uid,
            epoch: AT.epoch,
            durability: Durability::PageCache,
            segment_entries: 1 << 20,
            segment_bytes: 1 << 30,
        };
        let keep = Arc::new(Keep::default());
        let segment = store.create_observed(spec, Arc::<Keep>::clone(&keep));
        let (near, follower) = socket_pair().await;
        let stream = Arc::new(Stream::from(near));
        stream.writable().await.unwrap();
        let queue = Arc::new(ReplicaQueue::new(FOLLOWER, 64 << 20));
        queue.connect(&stream);
        Fixture { segment, keep, queue, stream, follower, store, dir }
    }

    /// Appends one record of `bytes`, and returns its batch.
    fn append(&self, bytes: usize) -> Submitted {
        let index = self.segment.next_index();
        let list = [&(bytes as u32).to_le_bytes()[..], &vec![1 + index as u8 % 200; bytes]].concat();
        self.segment.try_append_list(&list, 1).unwrap();
        self.segment.wait_local_end_blocking(index + 1).unwrap();
        self.keep.0.lock().take().unwrap()
    }

    /// Appends until a batch is lent. The ones for which the store must first reserve space are not.
    fn lend(&self, bytes: usize) -> Submitted {
        (0..100).map(|_| self.append(bytes)).find(|batch| matches!(batch, Submitted::Lent(_))).unwrap()
    }

    /// Queues a batch, and returns what the follower should receive.
    fn push(&self, batch: &Submitted) -> Bytes {
        assert!(self.queue.push_batch(&self.segment, AT, batch, true));
        self.segment.read_batches(batch.indices().start, 1).unwrap().bytes
    }

    async fn seal_before(&self, batch: &Submitted) {
        self.segment.end_at(batch.indices().start);
        assert!(self.segment.finished().await);
    }

    /// Sends everything and a message. Returns the batches that arrive before the message.
    async fn deliver(&mut self) -> io::Result<Vec<Bytes>> {
        assert!(self.queue.push_message(&Message::Commit { at: AT, committed: 0 }));
        let send = async {
            while !self.queue.send()? || self.queue.due().is_some() {
                self.stream.writable().await?;
            }
            Ok::<_, io::Error>(())
        };
        let receive = async {
            let mut input = BytesMut::new();
            let mut found = Vec::new();
            loop {
                match next_message(&mut input).unwrap() {
                    Some(Message::Append { batches, .. }) => found.push(batches),
                    Some(_) => return Ok(found),
                    None => _ = self.follower.read_buf(&mut input).await?,
                }
            }
        };
        tokio::try_join!(send, receive).map(|((), found)| found)
    }

    fn lapsed(&self) -> Vec<u64> {
        self.queue.waiting.lock().lapsed.iter().map(|(_, from)| *from).collect()
    }

    fn file(&self) -> std::fs::File {
        let files = std::fs::read_dir(self.dir.path().join("segments")).unwrap().map(|entry| entry.unwrap().path());
        let path = files.filter(|path| path.extension().is_some_and(|extension| extension == "seg")).max().unwrap();
        std::fs::File::options().write(true).open(path).unwrap()
    }

    fn leading(&self) -> Arc<LedSegment> {
        let activity = Activities::default().register(AT.uid.partition_id);
        Arc::new(LedSegment::new(AT, Vec::new(), 2, vec![Arc::clone(&self.queue)], Lease::endless(), activity))
    }
}

/// Returns true if a follower would accept the bytes.
fn is_intact(batch: &[u8]) -> bool {
    BatchHeader::decode(batch).unwrap().verify(batch).is_ok()
}

#[tokio::test]
async fn lent_and_buffered_batches_arrive_in_order() {
    let mut fixture = Fixture::new().await;
    let small = fixture.append(10);
    for bytes in [LARGE_BYTES, HUGE_BYTES] {
        let lent = fixture.lend(bytes);
        let expected = [&small, &lent, &small].map(|batch| fixture.push(batch));
        assert_eq!(fixture.queue.waiting.lock().buffered_bytes, 2 * small.total_bytes());
        assert!(fixture.deliver().await.unwrap() == expected);
    }
    assert!(fixture.lapsed().is_empty());
}

#[tokio::test]
async fn lent_batches_have_a_limit_of_their_own_which_follows_the_rate() {
    let mut fixture = Fixture::new().await;
    let small = fixture.append(10);
    let lent = fixture.lend(LARGE_BYTES);
    let fill = |fixture: &Fixture| {
        (0..1000).take_while(|_| fixture.queue.push_batch(&fixture.segment, AT, &lent, true)).count()
    };
    assert_eq!(fill(&fixture), 15);
    fixture.push(&small);
    assert_eq!(fixture.deliver().await.unwrap().len(), 16);
    let counts = (0..1000).map(|_| {
        while fixture.queue.waiting.lock().pop().is_some() {}
        fill(&fixture)
    });
    assert_eq!(counts.max(), Some(127));
}

#[tokio::test]
async fn a_batch_counts_as_unsent_until_the_socket_has_taken_all_of_it() {
    let mut fixture = Fixture::new().await;
    let huge = fixture.lend(HUGE_BYTES);
    fixture.push(&huge);
    assert!(fixture.queue.has_unsent(AT.uid));
    assert!(!fixture.queue.send().unwrap() && fixture.queue.has_unsent(AT.uid));

    fixture.deliver().await.unwrap();
    assert!(!fixture.queue.has_unsent(AT.uid));
    assert!(fixture.queue.sent_bytes() > HUGE_BYTES as u64);
}

#[tokio::test]
async fn a_queued_batch_that_is_truncated_is_left_out() {
    let mut fixture = Fixture::new().await;
    let [kept, cut] = [(); 2].map(|()| fixture.lend(LARGE_BYTES));
    let expected = fixture.push(&kept);
    fixture.push(&cut);
    fixture.seal_before(&cut).await;
    assert!(fixture.deliver().await.unwrap() == [expected]);
    assert_eq!(fixture.lapsed(), [cut.indices().start]);
}

#[tokio::test]
async fn a_truncation_in_the_middle_of_a_frame_ends_the_connection() {
    let mut fixture = Fixture::new().await;
    let cut = fixture.lend(HUGE_BYTES);
    fixture.push(&cut);
    assert!(!fixture.queue.send().unwrap());
    fixture.seal_before(&cut).await;
    // An appending thread ignores the error, so the sender task must get it too.
    assert!(fixture.queue.send().is_err() && fixture.deliver().await.is_err());
}

#[tokio::test]
async fn a_batch_that_is_truncated_in_the_socket_is_intact_or_rejected() {
    let mut fixture = Fixture::new().await;
    let cut = fixture.lend(LARGE_BYTES);
    let expected = fixture.push(&cut);
    while !fixture.queue.send().unwrap() {
        fixture.stream.writable().await.unwrap();
    }
    fixture.seal_before(&cut).await;
    let received = fixture.deliver().await.unwrap().remove(0);
    assert!(received == expected || !is_intact(&received));
}

#[tokio::test]
async fn another_valid_batch_at_the_same_position_is_rejected() {
    let mut fixture = Fixture::new().await;
    let [lent, other] = [(); 2].map(|()| fixture.lend(LARGE_BYTES));
    let other = fixture.segment.read_batches(other.indices().start, 1).unwrap().bytes;
    fixture.push(&lent);
    let Submitted::Lent(lent) = lent else { unreachable!() };
    fixture.file().write_all_at(&other, lent.records().start - lent.header().len() as u64).unwrap();
    assert!(is_intact(&other) && !is_intact(&fixture.deliver().await.unwrap()[0]));
}

#[tokio::test]
async fn after_a_deletion_only_the_frame_that_has_begun_is_finished() {
    let mut fixture = Fixture::new().await;
    let begun = fixture.lend(HUGE_BYTES);
    let waiting = fixture.lend(LARGE_BYTES);
    let expected = fixture.push(&begun);
    assert!(!fixture.queue.send().unwrap());
    fixture.store.remove(AT.uid).unwrap();
    assert!(fixture.deliver().await.unwrap() == [expected]);
    // The store's own threads may have the file open for a moment longer.
    let Submitted::Lent(loan) = &waiting else { unreachable!() };
    walrus_testkit::eventually("the file is closed", || loan.file(loan.records().start).is_none());
    assert!(fixture.queue.push_batch(&fixture.segment, AT, &waiting, true));
    assert!(fixture.deliver().await.unwrap().is_empty());
}

#[tokio::test]
async fn a_follower_catches_up_from_a_batch_that_was_left_out() {
    let fixture = Fixture::new().await;
    let first = fixture.append(10);
    let leading = fixture.leading();
    let led = LedSegments::default();
    led.insert(&fixture.segment, &leading);
    leading.on_position(FOLLOWER, 0, 0);
    leading.submitted(&fixture.segment, &first);
    assert_eq!(leading.next_for(FOLLOWER), Next::Nothing);
    fixture.queue.waiting.lock().lapsed.push((AT, 0));
    fixture.queue.rewind_lapsed(&led);
    assert_eq!(leading.next_for(FOLLOWER), Next::From(0));
    assert_eq!(fixture.queue.waiting.lock().lagging, [AT.uid]);
}

#[tokio::test]
async fn a_connection_with_tls_gets_no_lent_batch() {
    let fixture = Fixture::new().await;
    let leading = fixture.leading();
    assert_eq!(leading.demand(), Demand::BufferedOrLent);
    let lent = fixture.lend(LARGE_BYTES);
    fixture.push(&lent);
    let files = SecurityFiles::generate();
    let tls = Tls::load(TlsPaths { dir: files.node_dir(1, "127.0.0.1"), listener: None, client_ca: None }).unwrap();
    let (near, far) = socket_pair().await;
    let (near, _far) = tokio::join!(tls.connect_peer(near), tls.accept_peer(far));
    fixture.queue.disconnect();
    fixture.queue.connect(&Arc::new(near.unwrap()));
    assert_eq!(leading.demand(), Demand::Buffered);
    assert!(!fixture.queue.push_batch(&fixture.segment, AT, &lent, true) && fixture.queue.due().is_none());
}
