//! Tests tiered storage on one node, with a bucket in memory.

mod snapshots;

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tempfile::{TempDir, tempdir};
use walrus_broker::settings::Change;
use walrus_broker::topics;
use walrus_bucket::memory::MemoryObjects;
use walrus_bucket::{Bucket, BucketError, Objects, Response, Upload};
use walrus_client::protocol::status::{ObjectState, RequestKind};
use walrus_common::records::kafka;
use walrus_common::records::kafka::RecordBatch;
use walrus_common::types::{Offset, SegmentUid, TopicSettings};
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_context::jobs::JobKind;
use walrus_metadata::state::{Command, ConfigChange, PartitionInfo, TopicInfo};
use walrus_partitions::append::{BatchOptions, Payload};
use walrus_partitions::bucket_cache::PART_BYTES;
use walrus_partitions::partition::Partition;
use walrus_partitions::partition::producer_state::BatchStatus;
use walrus_partitions::producer_replay;
use walrus_partitions::read::{Isolation, ReadRequest, Reader, peer, time_search};
use walrus_testkit::frames;

use crate::nodes::{RECORDS, Running, eventually};

const EVICT_ALL: (&str, &str) = ("local.retention.bytes", "0");

/// A node with the tiered topic `t`.
struct Fixture {
    node: Running,
    objects: MemoryObjects,
    dir: TempDir,
}

impl Fixture {
    fn start() -> Self {
        let objects = MemoryObjects::default();
        Self::start_on(objects.clone(), Arc::new(objects))
    }

    /// Starts a node that reaches `objects` through `store`.
    fn start_on(objects: MemoryObjects, store: Arc<dyn Objects>) -> Self {
        let dir = tempdir().expect("a directory");
        let node = Running::start_tiered(dir.path(), Bucket::new("memory:", store));
        node.client().register("t", TopicSettings::default()).expect("is registered");
        let fixture = Fixture { node, objects, dir };
        fixture.set(&[("remote.storage.enable", "true"), ("segment.bytes", "1048576")]);
        fixture
    }

    /// Restarts the node, which empties its caches.
    fn restart(self) -> Self {
        let store = Arc::new(self.objects.clone());
        self.restart_on(store, |_| {})
    }

    /// Restarts the node with another way to its objects, and lets `change` at its directory in between.
    fn restart_on(self, store: Arc<dyn Objects>, change: impl FnOnce(&std::path::Path)) -> Self {
        let Fixture { node, objects, dir } = self;
        drop(node);
        change(dir.path());
        let node = Running::start_tiered(dir.path(), Bucket::new("memory:", store));
        let fixture = Fixture { node, objects, dir };
        eventually("it leads", || fixture.node.log().leader_offsets(&fixture.partition()));
        fixture
    }

    fn partition(&self) -> Arc<Partition> {
        self.node.log().partitions().get("t").expect("exists")
    }

    fn info(&self) -> PartitionInfo {
        self.node.context().metadata.view(|state| state.named("t").clone())
    }

    fn propose(&self, command: Command) {
        self.node.runtime.block_on(async {
            self.node.context().metadata.propose(command).await.expect("is committed");
            self.node.log().wait_reconciled().await;
        });
    }

    fn set(&self, settings: &[(&str, &str)]) {
        self.set_topic("t", settings);
    }

    fn set_topic(&self, topic: &str, settings: &[(&str, &str)]) {
        let TopicInfo { id, configured, mut config, .. } =
            self.node.context().metadata.view(|state| state.topics[topic].clone());
        settings.iter().for_each(|(name, value)| config.set(name, Some(value)));
        let changes = vec![ConfigChange::Replace(Box::new(config))];
        self.propose(Command::ConfigureTopic { name: topic.into(), id, configured, changes });
    }

    /// Fills segments with batches of one record.
    fn fill(&self, segments: u64) {
        let mut client = self.node.client();
        (0..segments * RECORDS).for_each(|_| client.put("t", b"value").expect("is stored"));
    }

    /// Waits until the manifest ends at `end`, and the chain starts at `local`.
    fn wait_for(&self, end: u64, local: u64) {
        eventually("the segments are offloaded and evicted", || {
            let info = self.info();
            info.offloaded_end() == Offset(end) && info.segments[0].base_offset == Offset(local)
        });
        self.node.runtime.block_on(self.node.log().wait_reconciled());
    }

    /// Returns the offsets of the batches from `offset` up to the end, or up to the first error.
    fn read(&self, mut offset: u64) -> (Vec<u64>, Option<ErrorKind>) {
        let mut offsets = Vec::new();
        loop {
            let request = ReadRequest::batches(Offset(offset), u64::MAX, 1 << 20);
            let records = match self.node.runtime.block_on(self.node.log().read(&self.partition(), request)) {
                Ok(read) if read.records.count == 0 => return (offsets, None),
                Ok(read) => read.records,
                Err(error) => return (offsets, Some(BrokerError::from(error).kind)),
            };
            let batches = records.buffers().flat_map(|chunk| kafka::batches(chunk));
            offsets.extend(batches.map(|(header, _)| header.base_offset as u64));
            offset = records.next_offset.0;
        }
    }

    /// Returns the keys that end with `suffix`.
    fn keys(&self, suffix: &str) -> Vec<String> {
        self.objects.contents().keys().filter(|key| key.ends_with(suffix)).cloned().collect()
    }

    /// Flips a bit in an object, or flips it back.
    fn flip(&self, suffix: &str, position: usize) {
        let key = self.keys(suffix).pop().expect("the object exists");
        let mut contents = self.objects.contents();
        let mut bytes = contents[&key].to_vec();
        bytes[position] ^= 1;
        contents.insert(key, bytes.into());
    }

    /// Waits until each segment has one object, and the partition one manifest.
    fn wait_for_sweep(&self) {
        eventually("the unused objects are deleted", || {
            let segments = self.info().offloaded.map_or(0, |offloaded| offloaded.segments);
            self.keys(".seg").len() as u64 == segments && self.keys(".manifest").len() == 1
        });
    }

    fn remove(&self, suffix: &str) -> Vec<(String, Bytes)> {
        self.objects.contents().extract_if(.., |key, _| key.ends_with(suffix)).collect()
    }

    fn gaps(&self) -> Vec<(u64, u64)> {
        self.info().lost.iter().map(|gap| (gap.from.0, gap.next.0)).collect()
    }

    fn repair(&self, offset: u64, accepts_loss: bool) -> Result<Option<ObjectState>, ErrorKind> {
        let verified = eventually("the bucket is usable", || {
            let verified = self.node.runtime.block_on(self.node.broker().repair_object("t", offset, accepts_loss));
            Some(verified.map_err(|error| error.kind)).filter(|verified| *verified != Err(ErrorKind::NotReady))
        });
        verified.map(|object| object.map(|object| object.state))
    }

    fn problem(&self) -> Option<String> {
        self.node.log().remote_storage().expect("has a bucket").status().problem
    }
}

fn offsets(range: std::ops::Range<u64>) -> Vec<u64> {
    range.collect()
}

#[test]
fn evicted_records_are_read_searched_and_counted_like_local_ones_across_a_gap() {
    let fixture = Fixture::start();
    fixture.set(&[("remote.log.copy.disable", "true")]);
    fixture.fill(3);
    eventually("all are sealed", || fixture.info().segments.len() == 4);
    let uid = SegmentUid { partition_id: fixture.info().id, number: 2 };
    let replicas = fixture.info().segments[1].replicas.clone();
    fixture.propose(Command::RecordLoss { uid, replicas, count: RECORDS, left: 0 });
    fixture.set(&[("remote.log.copy.disable", "false"), EVICT_ALL]);
    fixture.wait_for(30, 30);
    let fixture = fixture.restart();
    assert_eq!(fixture.read(3), ([offsets(3..10), offsets(20..30)].concat(), None));
    assert_eq!(fixture.read(15), (offsets(20..30), None));
    let (log, partition) = (fixture.node.log(), fixture.partition());
    fixture.node.runtime.block_on(async {
        assert_eq!(log.end_offset(&partition, Isolation::ReadUncommitted).await, Ok(Some(Offset(30))));
        let first = time_search::first_since(log, &partition, 0).await;
        assert_eq!(first.map(|found| found.map(|(_, offset)| offset)), Ok(Some(Offset(0))));
    });
}

#[test]
fn a_kafka_consumer_does_not_wait_for_the_bucket_and_is_woken_by_the_load() {
    let fixture = Fixture::start();
    fixture.set(&[EVICT_ALL]);
    fixture.fill(1);
    fixture.wait_for(10, 10);
    let (log, partition) = (fixture.node.log(), fixture.partition());
    let request = ReadRequest { reader: Reader::KafkaConsumer, ..ReadRequest::batches(Offset(4), u64::MAX, 1 << 20) };
    fixture.node.runtime.block_on(async {
        let version = walrus_partitions::read::PartitionVersion::of(&partition);
        assert_eq!(log.read(&partition, request).await.expect("is no error").records.next_offset, Offset(4));
        tokio::time::timeout(walrus_testkit::WAIT_TIMEOUT, version.outdated()).await.expect("the load ends the wait");
    });
    let read = || fixture.node.runtime.block_on(log.read(&partition, request)).expect("is no error").records.count;
    eventually("the chunk is there", || read() == 6);
}

#[test]
fn a_damaged_object_is_replaced_before_eviction_and_stops_readers_after_it() {
    let fixture = Fixture::start();
    fixture.fill(2);
    fixture.wait_for(20, 0);
    let in_third_batch = 4096 + 2 * 73 + 70;
    fixture.flip("1.seg", in_third_batch);
    let second = fixture.keys("2.seg").pop().expect("is uploaded");
    fixture.objects.contents().remove(&second);
    fixture.set(&[EVICT_ALL]);
    fixture.wait_for(20, 20);
    assert_eq!(fixture.read(0), (offsets(0..20), None));

    eventually("the unused objects are deleted", || {
        fixture.keys(".seg").len() == 2 && fixture.keys(".manifest").len() == 1
    });
    fixture.flip("1.seg", in_third_batch);
    let fixture = fixture.restart();
    assert_eq!(fixture.read(0), (offsets(0..2), Some(ErrorKind::Corrupt)));
    assert_eq!(fixture.read(3), (offsets(3..20), None));
    fixture.flip("1.seg", in_third_batch);
    assert_eq!(fixture.read(2), (offsets(2..20), None));
}

/// The position of a bit in the record `index` of a segment.
fn in_record(index: usize) -> usize {
    4096 + index * 73 + 70
}

#[test]
fn only_an_operator_gives_up_evicted_records_and_only_the_damaged_ones() {
    let fixture = Fixture::start();
    fixture.set(&[EVICT_ALL]);
    fixture.fill(4);
    fixture.wait_for(40, 40);
    fixture.wait_for_sweep();
    fixture.flip("1.seg", in_record(2));
    fixture.remove("2.seg");
    let [third, fourth] = ["3.seg", "4.seg"].map(|suffix| fixture.keys(suffix).remove(0));
    fixture.objects.contents().get_mut(&third).expect("exists").truncate(in_record(5));
    fixture.objects.contents().get_mut(&fourth).expect("exists").truncate(in_record(10));
    let fixture = fixture.restart();
    eventually("the audit finds the missing object", || {
        !fixture.node.log().failures().partitions(RequestKind::Read).is_empty()
    });
    assert_eq!(fixture.read(20), (offsets(20..25), Some(ErrorKind::Corrupt)));
    assert_eq!(fixture.read(30), (offsets(30..40), None));

    let repair =
        |accepts_loss| [0, 10, 25, 39, 40].map(|offset| fixture.repair(offset, accepts_loss).expect("is verified"));
    let states = |state| [Some(state), Some(state), Some(state), Some(ObjectState::Readable), None];
    assert_eq!((repair(false), fixture.gaps()), (states(ObjectState::Damaged), Vec::new()));
    assert_eq!((repair(true), fixture.gaps()), (states(ObjectState::GivenUp), vec![(2, 3), (10, 20), (25, 30)]));
    assert_eq!(fixture.repair(0, false), Ok(Some(ObjectState::Intact)));
    assert_eq!(fixture.read(0), ([0..2, 3..10, 20..25, 30..40].into_iter().flatten().collect(), None));
    eventually("the manifest has the gaps", || fixture.info().offloaded.is_some_and(|it| it.segments == 3));
}

#[test]
fn the_object_of_a_segment_on_disk_is_uploaded_again() {
    let fixture = Fixture::start();
    fixture.fill(2);
    fixture.wait_for(20, 0);
    fixture.wait_for_sweep();
    fixture.flip("1.seg", in_record(2));
    fixture.remove("2.seg");
    let fixture = fixture.restart();
    eventually("the audit has the missing one replaced", || fixture.keys("2.seg").len() == 1);
    assert_eq!(
        [0; 2].map(|_| fixture.repair(5, true)),
        [ObjectState::Replaced, ObjectState::Intact].map(|it| Ok(Some(it)))
    );
    assert_eq!(fixture.gaps(), []);
}

#[test]
fn a_lost_manifest_is_rebuilt_from_the_labels() {
    let fixture = Fixture::start();
    fixture.set(&[EVICT_ALL]);
    fixture.fill(3);
    fixture.wait_for(30, 30);
    fixture.wait_for_sweep();
    let before = fixture.info().offloaded.expect("has a manifest");
    fixture.remove(".manifest");
    let fixture = fixture.restart();
    let after = eventually("a new manifest is written", || fixture.info().offloaded.filter(|it| *it != before));
    assert_eq!((after.segments, after.bytes, after.oldest), (before.segments, before.bytes, before.oldest));
    assert_eq!(fixture.read(0), (offsets(0..30), None));
}

#[test]
fn no_manifest_leaves_out_records_whose_object_may_come_back() {
    let fixture = Fixture::start();
    fixture.set(&[EVICT_ALL]);
    fixture.fill(3);
    fixture.wait_for(30, 30);
    fixture.wait_for_sweep();
    fixture.flip("2.seg", 1600);
    assert_eq!(fixture.repair(10, false), Ok(Some(ObjectState::Readable)), "the label is verified");
    fixture.remove(".manifest");
    let fixture = fixture.restart();
    eventually("the pass fails", || fixture.node.context().jobs.errors(JobKind::Offload) > 0);
    assert_eq!(
        (fixture.read(0), fixture.read(20)),
        ((offsets(0..10), Some(ErrorKind::Corrupt)), (offsets(20..30), None))
    );
    assert_eq!((fixture.repair(10, true), fixture.keys(".manifest").len()), (Err(ErrorKind::PolicyViolation), 0));
    fixture.remove("2.seg");
    eventually("the loss is accepted", || fixture.repair(10, true) == Ok(Some(ObjectState::GivenUp)));
    fixture.fill(1);
    fixture.wait_for(40, 40);
    assert_eq!(fixture.read(0), ([offsets(0..10), offsets(20..40)].concat(), None));
}

#[test]
fn the_newest_manifest_is_that_of_the_history_that_continues() {
    let fixture = Fixture::start();
    fixture.fill(1);
    fixture.wait_for(10, 0);
    fixture.wait_for_sweep();
    let own = fixture.keys(".manifest").remove(0);
    let abandoned = format!("{}/0000000099-0000000000000001.manifest", own.rsplit_once('/').expect("has a folder").0);
    fixture.objects.contents().insert(abandoned.clone(), Bytes::new());
    let fixture = fixture.restart();
    eventually("it is overtaken", || fixture.info().offloaded.is_some_and(|it| it.attempt.version == 100));
    eventually("it is swept", || !fixture.objects.contents().contains_key(&abandoned));
}

#[test]
fn retention_and_deletion_remove_the_objects() {
    let fixture = Fixture::start();
    fixture.set(&[EVICT_ALL]);
    fixture.fill(4);
    fixture.wait_for(40, 40);
    let segment_bytes = fixture.info().offloaded.expect("has a manifest").bytes / 4;
    fixture.set(&[("retention.bytes", &(3 * segment_bytes).to_string())]);
    eventually("the oldest object is deleted", || fixture.keys(".seg").len() == 3);
    assert_eq!(fixture.read(10), (offsets(10..40), None));
    assert!(matches!(fixture.read(9), (_, Some(ErrorKind::OffsetOutOfRange { .. }))));

    let delete = topics::delete_records(fixture.node.broker(), "t", Some(Offset(25)));
    fixture.node.runtime.block_on(delete).expect("are deleted");
    eventually("the second object is deleted", || fixture.keys(".seg").len() == 2);
    assert_eq!(fixture.read(25), (offsets(25..40), None));

    fixture.set(&[("retention.ms", "1")]);
    eventually("all have expired", || fixture.keys(".seg").is_empty());
    assert_eq!((fixture.info().first_offset(), fixture.info().offloaded_end()), (Offset(40), Offset(40)));

    let manifest = fixture.keys(".manifest").pop().expect("the last manifest stays");
    fixture.objects.contents().insert(format!("{manifest}.note"), Bytes::new());
    fixture.propose(Command::DeleteTopic { name: "t".into(), id: fixture.info().id });
    eventually("the manifest is deleted", || fixture.keys(".manifest").is_empty());
    assert_eq!(fixture.keys(".note").len(), 1, "other objects are left alone");
}

#[test]
fn a_new_leader_recognises_the_retry_of_an_evicted_batch_without_the_bucket() {
    let fixture = Fixture::start();
    fixture.set(&[EVICT_ALL]);
    let bytes = frames::idempotent_batch(&["x"; RECORDS as usize], (7, 0, 0));
    let batch = || RecordBatch::parse(&bytes).expect("a valid batch");
    let load = |fixture: &Fixture| {
        let loaded = fixture.node.runtime.block_on(producer_replay::load(fixture.node.log(), &fixture.partition()));
        loaded.expect("the bucket is available");
    };
    load(&fixture);
    fixture.node.runtime.block_on(async {
        let (log, partition) = (fixture.node.log(), fixture.partition());
        let accepted = log.append(&partition, Payload::Batch { batch: batch(), options: BatchOptions::INTERNAL });
        assert_eq!(accepted.expect("is accepted").outcome(log, &partition).await.rejection, None);
    });
    fixture.wait_for(10, 10);
    // The node finds nothing in this bucket.
    let fixture = fixture.restart_on(Arc::new(MemoryObjects::default()), |_| {});
    load(&fixture);
    let sequence = kafka::batches(&bytes).next().and_then(|(header, _)| header.sequence).expect("is idempotent");
    assert_eq!(fixture.partition().producers().classify(&sequence), Ok(BatchStatus::Duplicate(Offset(0))));
}

#[test]
fn a_foreign_token_stops_offloading_until_the_remedy_is_applied() {
    let fixture = Fixture::start();
    fixture.fill(1);
    fixture.wait_for(10, 0);
    let owner = fixture.node.log().remote_storage().expect("has a bucket").folder().owner_folder();
    fixture.objects.contents().insert(format!("{owner}/9999999999-0000000000000001"), Bytes::new());
    eventually("the conflict is written", || fixture.problem().is_some() && fixture.keys("/conflict").len() == 1);
    fixture.set(&[EVICT_ALL]);
    fixture.fill(1);
    fixture.objects.contents().retain(|key, _| !key.starts_with(&owner));
    let problem = eventually("the token is missed", || fixture.problem().filter(|problem| problem.contains("lacks")));
    assert_eq!((fixture.info().offloaded_end(), fixture.info().evicted()), (Offset(10), None));

    let token = problem.rsplit('/').next().expect("the remedy ends with the token");
    fixture.objects.contents().insert(format!("{owner}/{token}"), Bytes::new());
    fixture.wait_for(20, 20);
    eventually("the problem is gone", || fixture.problem().is_none());
}

#[test]
fn the_owner_folder_keeps_only_the_last_two_tokens() {
    let fixture = Fixture::start();
    let owner = fixture.node.log().remote_storage().expect("has a bucket").folder().owner_folder();
    let sequence = |key: &String| key.strip_prefix(&owner)?[1..].split('-').next()?.parse::<u64>().ok();
    eventually("the first token is deleted", || {
        let kept: Vec<u64> = fixture.objects.contents().keys().filter_map(sequence).collect();
        matches!(kept[..], [previous, current] if previous > 1 && current == previous + 1)
    });
}

#[test]
fn a_replica_is_repaired_from_its_object_and_only_what_both_lack_is_lost() {
    let fixture = Fixture::start();
    fixture.fill(4);
    fixture.wait_for(40, 0);
    let (id, store) = (fixture.info().id, Arc::new(fixture.objects.clone()));
    for (suffix, index) in [("1.seg", 3), ("2.seg", 5), ("2.seg", 6), ("3.seg", 9)] {
        fixture.flip(suffix, in_record(index));
    }
    let fixture = fixture.restart_on(store, |dir| {
        let path = |number: u64| dir.join(format!("segments/{:016x}-{number:010}.seg", id.0));
        let mut second = std::fs::read(path(2)).expect("exists");
        second[in_record(4)..in_record(5)].fill(0);
        std::fs::write(path(2), second).expect("is written");
        [1, 3, 4].into_iter().for_each(|number| std::fs::remove_file(path(number)).expect("exists"));
    });
    let intact: Vec<u64> = (0..40).filter(|offset| ![3, 15, 29].contains(offset)).collect();
    eventually("all other records are back", || fixture.read(0) == (intact.clone(), None));
    assert_eq!(fixture.gaps(), [(3, 4), (15, 16), (29, 30)]);
    fixture.set(&[EVICT_ALL]);
    fixture.wait_for(40, 40);
    let summarized = fixture.node.runtime.block_on(async {
        let storage = fixture.node.log().remote_storage().expect("has a bucket");
        let listing = storage.listing(id, &fixture.info().offloaded.expect("has a manifest")).await.expect("is intact");
        storage.trailer(id, &listing.segments[1]).await.expect("is intact").summary().end()
    });
    assert_eq!(summarized, RECORDS, "the upload has the summary from before the loss, which knows its transactions");
    assert_eq!(fixture.restart().read(0), (intact, None));
}

#[test]
fn an_object_that_nothing_describes_still_repairs_its_replica() {
    let fixture = Fixture::start();
    fixture.fill(2);
    fixture.wait_for(20, 0);
    fixture.wait_for_sweep();
    let (id, store) = (fixture.info().id, Arc::new(fixture.objects.clone()));
    fixture.flip("1.seg", 1600);
    fixture.flip("2.seg", 1600);
    fixture.remove(".manifest");
    let file = format!("segments/{:016x}-0000000001.seg", id.0);
    let fixture = fixture.restart_on(store, |dir| std::fs::remove_file(dir.join(file)).expect("exists"));
    let read = eventually("the segment is repaired", || Some(fixture.read(0)).filter(|(_, error)| error.is_none()));
    assert_eq!((read.0, fixture.gaps()), (offsets(0..20), Vec::new()));
}

#[test]
fn the_summary_of_an_evicted_segment_comes_from_the_bucket() {
    let fixture = Fixture::start();
    fixture.set(&[EVICT_ALL]);
    fixture.fill(1);
    fixture.wait_for(10, 10);
    let partition = fixture.partition();
    let summarised = |number| {
        let uid = SegmentUid { partition_id: partition.id, number };
        let summary = peer::summary_anywhere(fixture.node.log(), &partition, uid, RECORDS, peer::Needs::Times);
        fixture.node.runtime.block_on(summary).end()
    };
    assert_eq!([1, 2].map(summarised), [RECORDS, 0]);
}

/// A bucket that denies deletions of segments, and notes the sizes of the parts that it gets.
#[derive(Clone, Default)]
struct WatchedObjects {
    objects: MemoryObjects,
    part_sizes: Arc<Mutex<Vec<usize>>>,
    ignores_ranges: bool,
    reads_hang: bool,
    refuses_deletions: bool,
    /// The limit on the size of all objects.
    quota_bytes: Arc<Mutex<Option<usize>>>,
}

impl WatchedObjects {
    fn used_bytes(&self) -> usize {
        self.objects.contents().values().map(Bytes::len).sum()
    }

    fn start(&self) -> Fixture {
        Fixture::start_on(self.objects.clone(), Arc::new(self.clone()))
    }
}

impl Objects for WatchedObjects {
    fn put(&self, key: &str, bytes: Bytes) -> Response<()> {
        if self.quota_bytes.lock().is_some_and(|quota| self.used_bytes() + bytes.len() > quota) {
            return Box::pin(async { Err(BucketError::Unavailable("quota exceeded".to_owned())) });
        }
        self.objects.put(key, bytes)
    }

    fn begin_upload(&self, key: &str) -> Response<Box<dyn Upload>> {
        let upload = self.objects.begin_upload(key);
        let part_sizes = Arc::clone(&self.part_sizes);
        Box::pin(async move { Ok(Box::new(WatchedUpload { upload: upload.await?, part_sizes }) as Box<dyn Upload>) })
    }

    fn get(&self, key: &str, range: Option<std::ops::Range<u64>>) -> Response<Bytes> {
        if self.reads_hang {
            return Box::pin(std::future::pending());
        }
        self.objects.get(key, range.filter(|_| !self.ignores_ranges))
    }

    fn list(&self, folder: &str) -> Response<Vec<String>> {
        self.objects.list(folder)
    }

    fn delete(&self, key: &str) -> Response<()> {
        if self.refuses_deletions && key.contains(".seg") {
            return Box::pin(async { Err(BucketError::Unavailable("access denied".to_owned())) });
        }
        self.objects.delete(key)
    }
}

struct WatchedUpload {
    upload: Box<dyn Upload>,
    part_sizes: Arc<Mutex<Vec<usize>>>,
}

impl Upload for WatchedUpload {
    fn put_part(&mut self, bytes: Bytes) -> Response<()> {
        self.part_sizes.lock().push(bytes.len());
        self.upload.put_part(bytes)
    }

    fn complete(self: Box<Self>) -> Response<()> {
        self.upload.complete()
    }
}

#[test]
fn only_the_last_part_of_an_upload_is_smaller_than_s3_allows() {
    let bucket = WatchedObjects::default();
    let fixture = bucket.start();
    fixture.set(&[("segment.bytes", "16777216"), EVICT_ALL]);
    fixture.fill(1);
    let mut client = fixture.node.client();
    let value = vec![b'x'; 600 << 10];
    (0..RECORDS).for_each(|_| client.put("t", &value).expect("is stored"));
    fixture.wait_for(20, 20);
    let sizes = bucket.part_sizes.lock().clone();
    assert!(matches!(sizes[..], [PART_BYTES, _]), "{sizes:?}");
    assert_eq!(fixture.read(0), (offsets(0..20), None));
}

#[test]
fn a_deletion_that_fails_is_counted_and_repeated() {
    let fixture = WatchedObjects { refuses_deletions: true, ..WatchedObjects::default() }.start();
    fixture.fill(1);
    fixture.wait_for(10, 0);
    fixture.propose(Command::DeleteTopic { name: "t".into(), id: fixture.info().id });
    eventually("two sweeps have failed", || fixture.node.context().jobs.errors(JobKind::Sweep) >= 2);
}

#[test]
#[ignore = "slow"]
fn a_store_that_lists_but_never_returns_an_object_is_reported() {
    let fixture = Fixture::start();
    let store = WatchedObjects { objects: fixture.objects.clone(), reads_hang: true, ..WatchedObjects::default() };
    let fixture = fixture.restart_on(Arc::new(store), |_| {});
    eventually("the probe times out", || fixture.problem().is_some_and(|it| it.contains("it does not respond")));
}

#[test]
fn a_store_that_returns_no_ranges_is_refused() {
    let fixture = Fixture::start();
    let store = WatchedObjects { objects: fixture.objects.clone(), ignores_ranges: true, ..WatchedObjects::default() };
    let fixture = fixture.restart_on(Arc::new(store), |_| {});
    eventually("the probe fails", || fixture.problem().is_some_and(|it| it.contains("nothing could be restored")));
    let broker = fixture.node.broker();
    let set = |name, value| [Change::set(name, Some(value))];
    let enable = set("remote.storage.enable", "true");
    fixture.node.client().register("plain", TopicSettings::default()).expect("is registered");
    fixture.node.runtime.block_on(async {
        let created = topics::create(broker, None, "new", TopicSettings::default(), &enable, false).await;
        let altered = topics::configure(broker, "plain", &enable, false).await;
        let kinds = [created.err(), altered.err()].map(|error| error.map(|error| error.kind));
        assert_eq!(kinds, [Some(ErrorKind::InvalidConfig); 2]);
        topics::configure(broker, "t", &set("retention.ms", "-1"), false).await.expect("it was tiered before");
    });

    // Three tasks probe the store once per round, so this leaves time for several rounds of offloading.
    fixture.fill(1);
    eventually("the segment is sealed", || fixture.info().segments.len() == 2);
    for _ in 0..12 {
        fixture.remove("/probe");
        eventually("the node probes again", || fixture.keys("/probe").len() == 1);
    }
    assert_eq!(fixture.keys(".seg"), [""; 0]);
}

#[test]
fn a_full_bucket_is_freed_with_and_without_room_for_a_manifest() {
    for room_bytes in [3000, 0] {
        let bucket = WatchedObjects::default();
        let fixture = bucket.start();
        fixture.set(&[EVICT_ALL]);
        fixture.fill(4);
        fixture.wait_for(40, 40);
        fixture.wait_for_sweep();
        *bucket.quota_bytes.lock() = Some(bucket.used_bytes() + room_bytes);
        fixture.fill(1);
        eventually("the upload fails", || fixture.node.context().jobs.errors(JobKind::Offload) > 0);
        fixture.propose(Command::Trim { partition_id: fixture.info().id, upto: Offset(30), configured: None });
        fixture.wait_for(50, 50);
        assert_eq!(fixture.read(30), (offsets(30..50), None));
    }
}

#[test]
fn an_idle_partition_whose_whole_folder_is_lost_is_uploaded_again() {
    let fixture = Fixture::start();
    fixture.fill(2);
    fixture.wait_for(20, 0);
    fixture.wait_for_sweep();
    fixture.objects.contents().retain(|key, _| !key.contains(".seg") && !key.contains(".manifest"));
    fixture.wait_for_sweep();
}
