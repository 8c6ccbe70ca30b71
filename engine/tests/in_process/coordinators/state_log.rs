//! Tests of the state log, with a map of strings in an ordinary topic.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::task::{Context, Waker};

use tokio::time::Instant;
use walrus_common::platform::Platform;
use walrus_common::platform::disk::Disk;
use walrus_common::records::kafka;
use walrus_common::records::kafka::Entry;
use walrus_common::types::{Offset, SegmentUid, TopicSettings};
use walrus_coordinators::state_log::state_machine::StateMachine;
use walrus_coordinators::state_log::{NotLeader, StateLog};
use walrus_metadata::state::{Command, Outcome};
use walrus_partitions::partition::{AppendState, Partition, Route};
use walrus_partitions::read::ReadRequest;
use walrus_store::disk::faulty::FaultDisk;

use crate::nodes::{Running, eventually, failover_config_in};

/// A value that cannot be decoded.
const UNKNOWN: &str = "?";

#[derive(Default)]
struct Map {
    values: BTreeMap<String, String>,
    skipped: Vec<Range<Offset>>,
}

#[derive(Debug, PartialEq, Eq)]
enum MapError {
    NotLeader,
    Exists,
}

impl From<NotLeader> for MapError {
    fn from(_: NotLeader) -> Self {
        MapError::NotLeader
    }
}

impl StateMachine for Map {
    type Event = (String, String);
    type Key = String;
    type Error = MapError;

    fn encode((key, value): &Self::Event) -> Entry {
        Entry { key: Some(key.clone().into()), value: Some(value.clone().into()), headers: Vec::new() }
    }

    fn decode(entry: &Entry) -> Option<Self::Event> {
        let text = |bytes: &Option<Vec<u8>>| String::from_utf8(bytes.clone()?).ok();
        Some((text(&entry.key)?, text(&entry.value).filter(|value| value != UNKNOWN)?))
    }

    fn apply(&mut self, (key, value): Self::Event, _: Instant) {
        self.values.insert(key, value);
    }

    fn keys(&self) -> Vec<String> {
        self.values.keys().cloned().collect()
    }

    fn event_count(&self) -> u64 {
        self.values.len() as u64
    }

    fn events_of(&mut self, key: &String, _: Instant) -> Vec<Self::Event> {
        vec![(key.to_owned(), self.values[key].clone())]
    }

    fn skip(&mut self, offsets: Range<Offset>) {
        self.skipped.push(offsets);
    }

    fn is_damaged(&self) -> bool {
        !self.skipped.is_empty()
    }

    fn bytes(&self) -> usize {
        0
    }

    fn check(&self) {}

    fn check_event(&self, _: &Self::Event) {}
}

struct Fixture {
    node: Running,
    disk: Arc<FaultDisk>,
    partition: Arc<Partition>,
    _dir: tempfile::TempDir,
}

impl Fixture {
    fn start(segment_entries: u64) -> Self {
        let (dir, disk) = (tempfile::tempdir().expect("temp dir"), Arc::new(FaultDisk::default()));
        let platform = Platform { disk: Arc::clone(&disk) as Arc<dyn Disk>, ..Platform::default() };
        let node = Running::start_cluster_as(failover_config_in, &[platform], &[dir.path()]).remove(0);
        let settings = TopicSettings { segment_entries: Some(segment_entries), ..TopicSettings::default() };
        node.client().register("t", settings).expect("is registered");
        let partition = node.log().partitions().get("t").expect("exists");
        Fixture { node, disk, partition, _dir: dir }
    }

    /// Returns a handle that has replayed the log, as that of a new leader would.
    fn replay(&self, checkpoint_after_bytes: u64) -> Arc<StateLog<Map>> {
        let (log, partition) = (Arc::clone(self.node.log()), Arc::clone(&self.partition));
        let map = Arc::new(StateLog::new(log, partition, checkpoint_after_bytes, Map::default));
        self.node.runtime.block_on(map.with(|_, _| Ok(()))).expect("is replayed");
        map
    }

    fn set(&self, map: &Arc<StateLog<Map>>, keys: Range<u32>, value: &str) {
        let events: Vec<_> = keys.map(|key| (key.to_string(), value.to_owned())).collect();
        self.node.runtime.block_on(map.change(|_, _| Ok((events.clone(), ())))).expect("is stored");
    }

    fn batches_from(&self, offset: Offset) -> usize {
        let request = ReadRequest::batches(offset, u64::MAX, 8 << 20);
        let read = self.node.runtime.block_on(self.node.log().read(&self.partition, request));
        read.expect("the log is readable").records.buffers().flat_map(|chunk| kafka::batches(chunk)).count()
    }
}

#[test]
fn a_read_during_a_rollover_is_not_confirmed_until_the_next_leader_is_known() {
    let fixture = Fixture::start(1000);
    let map = fixture.replay(u64::MAX);
    let _entered = fixture.node.runtime.enter();
    let ((), last) = fixture.node.runtime.block_on(map.read(|_, _| Ok(()))).expect("is read");
    fixture.partition.set_append_state(AppendState::RollingOver);
    let mut confirming = Box::pin(map.confirm(last));
    assert!(confirming.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    fixture.partition.set_append_state(AppendState::Open);
    assert!(fixture.node.runtime.block_on(confirming).is_ok());
}

#[test]
fn an_error_waits_until_the_state_behind_it_is_committed() {
    let fixture = Fixture::start(1000);
    let map = fixture.replay(u64::MAX);
    let insert = || {
        Box::pin(map.change(|map, _| {
            if map.values.is_empty() { Ok((vec![("k".to_owned(), "v".to_owned())], ())) } else { Err(MapError::Exists) }
        }))
    };
    let (_entered, stall) = (fixture.node.runtime.enter(), fixture.disk.hang());
    let (mut first, mut second, mut cx) = (insert(), insert(), Context::from_waker(Waker::noop()));
    assert!(first.as_mut().poll(&mut cx).is_pending());
    assert!(second.as_mut().poll(&mut cx).is_pending(), "the first insert may still be lost");
    drop(stall);
    assert_eq!(fixture.node.runtime.block_on(async { (first.await, second.await) }), (Ok(()), Err(MapError::Exists)));
}

#[test]
fn an_event_is_not_stored_behind_changes_that_its_state_lacks() {
    let fixture = Fixture::start(10);
    let paused = fixture.replay(u64::MAX);
    fixture.set(&fixture.replay(u64::MAX), 0..10, "v");
    eventually("the next segment is open", || {
        let (route, last) = fixture.partition.route_and_last();
        (route, last.uid.number) == (Route::Here, 2)
    });
    let (_entered, mut replayed) = (fixture.node.runtime.enter(), paused.replayed.lock());
    let stale = vec![("0".to_owned(), "stale".to_owned())];
    assert!(
        paused
            .append(replayed.as_mut().expect("is replayed"), stale, Instant::now(), walrus_store::Fsync::Required)
            .is_err()
    );
    assert_eq!(fixture.partition.led_segment().expect("is open").next_index(), 0);
}

#[test]
fn a_rewrite_appends_many_keys_at_once_in_batches_of_bounded_size() {
    let fixture = Fixture::start(100_000);
    let map = fixture.replay(u64::MAX);
    for (value, batches) in [("v".to_owned(), 3), ("v".repeat(1500), 4)] {
        fixture.set(&map, 0..2500, &value);
        let start = fixture.partition.offsets().readable_end;
        fixture.node.runtime.block_on(map.rewrite()).expect("is stored");
        assert_eq!((fixture.partition.offsets().readable_end - start, fixture.batches_from(start)), (2500, batches));
    }
}

#[test]
fn the_log_is_checkpointed_only_when_it_is_twice_the_state() {
    let fixture = Fixture::start(100_000);
    let (map, value) = (fixture.replay(1000), "v".repeat(100));
    let is_due = |map: &StateLog<Map>| map.is_checkpoint_due(map.replayed.lock().as_ref().expect("is replayed"));
    fixture.set(&map, 0..100, &value);
    let map = fixture.replay(1000);
    fixture.set(&map, 0..80, &value);
    assert!(!is_due(&map));
    fixture.set(&map, 0..40, &value);
    assert!(is_due(&map));
}

#[test]
fn a_replay_reports_gaps_and_unknown_records_and_a_damaged_state_is_not_rewritten() {
    let fixture = Fixture::start(10);
    let (map, log) = (fixture.replay(u64::MAX), fixture.node.log());
    fixture.set(&map, 0..10, "v");
    eventually("the segment is sealed", || fixture.partition.segment_uid().number > 1);
    fixture.set(&map, 10..11, UNKNOWN);
    fixture.set(&map, 11..12, "v");
    let uid = SegmentUid { partition_id: fixture.partition.id, number: 1 };
    let replicas = log.context().metadata.view(|state| state.segment(uid).expect("exists").replicas.clone());
    fixture.node.runtime.block_on(async {
        let outcome = log.context().metadata.propose(Command::RecordLoss { uid, replicas, count: 10, left: 0 }).await;
        assert!(matches!(outcome, Ok(Outcome::Applied(_))), "{outcome:?}");
        log.wait_reconciled().await;
    });
    let map = fixture.replay(u64::MAX);
    let replayed = map.peek(|map| (map.keys(), map.skipped.clone())).expect("is replayed");
    assert_eq!(replayed, (vec!["11".to_owned()], vec![Offset(0)..Offset(10), Offset(10)..Offset(11)]));
    assert_eq!(fixture.node.runtime.block_on(map.rewrite()), Err(MapError::NotLeader));
}
