//! This node's copies of segments that are not sealed, led here or elsewhere: one handle each, opened by the first of
//! the metadata, a leader's stream and a recovery to need it.

use std::collections::hash_map::Entry as Slot;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;
use walrus_common::platform::exec;
use walrus_common::platform::lock::lock;
use walrus_common::types::SegmentUid;
use walrus_metadata::state::{Replica, SegmentAt};
use walrus_store::{Batch, Observer, Segment, SegmentSpec, Store, StoreError};

use crate::log::partition::registry::PartitionRegistry;

/// How long a copy must be unreadable before it counts as lost. What passes (a process or a system without
/// descriptors, a device that is reset, a mount that comes late) has passed by then.
pub const LOST_AFTER: Duration = Duration::from_secs(30);

/// The copies by segment.
pub struct LocalReplicas {
    /// Where their records are.
    pub store: Store,
    /// This node as the metadata name the holder of a copy.
    pub me: Replica,
    topics: Arc<PartitionRegistry>,
    by_uid: Mutex<HashMap<SegmentUid, Arc<Entry>>>,
    /// Those that could not be read at the last attempt, and since when.
    unreadable: Mutex<HashMap<SegmentUid, Instant>>,
    /// When this run last tried to save what can be read of them.
    salvages: Mutex<HashMap<SegmentUid, Instant>>,
    /// Held by whoever opens copies that fences ask for.
    pub opener: tokio::sync::Mutex<()>,
    /// Whole copies that this run has asked the metadata to name, and has no outcome yet.
    offered: Mutex<HashSet<SegmentUid>>,
    /// Damage that readers came upon: a segment and the record where it begins.
    damaged: Mutex<HashSet<(SegmentUid, u64)>>,
}

struct Entry {
    opened: OnceLock<Result<LocalReplica, StoreError>>,
}

/// A copy that takes the batches of its leader.
#[derive(Debug, Clone)]
pub struct LocalReplica {
    /// The records.
    pub segment: Segment,
    /// Where it reports what it has stored.
    pub reports: Arc<Reports>,
}

impl LocalReplicas {
    /// None yet, of the topics given, on the disk that `me` names.
    pub fn new(store: Store, topics: Arc<PartitionRegistry>, me: Replica) -> Self {
        let (by_uid, unreadable, salvages, opener, offered, damaged) = Default::default();
        LocalReplicas { store, me, topics, by_uid, unreadable, salvages, opener, offered, damaged }
    }

    /// Is this node, with this disk, among the holders of a copy?
    pub fn is_named(&self, replicas: &[Replica]) -> bool {
        replicas.contains(&self.me)
    }

    /// As [`LocalReplicas::open`], and puts the copy into the chain of its topic.
    pub fn open_in_chain(&self, spec: SegmentSpec) -> Result<LocalReplica, StoreError> {
        let copy = self.open(spec)?;
        self.topics.attach(&copy.segment);
        Ok(copy)
    }

    /// Puts segments on record that may come next. Runs on a thread of its own, since no request needs to wait for it.
    pub fn record_ahead(&self, segments: Vec<SegmentUid>) {
        if !segments.is_empty() {
            let store = self.store.clone();
            exec::spawn_blocking(move || {
                if let Err(error) = store.record_ahead(&segments) {
                    tracing::warn!(%error, "segments could not be put on record ahead of time");
                }
            });
        }
    }

    /// A reader could not read this record of a copy.
    pub fn note_damage(&self, uid: SegmentUid, index: u64) {
        lock(&self.damaged).insert((uid, index));
    }

    /// Takes the damage that was noted since the last call.
    pub fn take_damage(&self) -> HashSet<(SegmentUid, u64)> {
        std::mem::take(&mut lock(&self.damaged))
    }

    /// The copy of a segment; what an earlier run left of it is recovered at the first call. May block.
    pub fn open(&self, spec: SegmentSpec) -> Result<LocalReplica, StoreError> {
        let entry = Arc::clone(
            lock(&self.by_uid).entry(spec.uid).or_insert_with(|| Arc::new(Entry { opened: OnceLock::new() })),
        );
        // Not under the lock: reading a large file must not keep all others waiting.
        let opened = entry.opened.get_or_init(|| {
            let reports = Arc::new(Reports::default());
            let open = || self.store.open_replica(spec, Arc::<Reports>::clone(&reports));
            let (segment, recovered) = match open() {
                Err(_) if self.is_salvage_due(spec.uid) => {
                    tracing::error!(segment = %spec.uid, "what cannot be read of this node's copy is given up, to save the rest");
                    let salvaged = self.store.salvage(spec.uid);
                    lock(&self.salvages).insert(spec.uid, Instant::now());
                    salvaged.and_then(|()| open())?
                }
                opened => opened?,
            };
            for range in &recovered.damaged {
                tracing::error!(segment = %spec.uid, ?range, "records of this copy are damaged");
            }
            Ok(LocalReplica { segment, reports })
        });
        if let Err(error) = opened {
            // The next caller tries again; one may have done so already.
            let mut by_uid = lock(&self.by_uid);
            let is_current = by_uid.get(&spec.uid).is_some_and(|found| Arc::ptr_eq(found, &entry));
            if is_current {
                by_uid.remove(&spec.uid);
            }
            drop(by_uid);
            // Else somebody else has noted it, or the segment has ended, and its file is gone.
            if is_current {
                lock(&self.unreadable).entry(spec.uid).or_insert_with(|| {
                    tracing::error!(segment = %spec.uid, %error, "this node's copy cannot be read now; it is tried again");
                    Instant::now()
                });
            }
        } else {
            let unreadable = lock(&self.unreadable).remove(&spec.uid);
            if unreadable.is_some() {
                tracing::info!(segment = %spec.uid, "this node's copy can be read again");
            }
        }
        opened.clone()
    }

    /// Has a copy been unreadable for so long that it counts as lost?
    pub fn is_lost(&self, uid: SegmentUid) -> bool {
        lock(&self.unreadable).get(&uid).is_some_and(|since| since.elapsed() >= LOST_AFTER)
    }

    /// Has the last attempt to open it failed?
    pub fn is_unreadable(&self, uid: SegmentUid) -> bool {
        lock(&self.unreadable).contains_key(&uid)
    }

    fn is_salvage_due(&self, uid: SegmentUid) -> bool {
        self.is_lost(uid) && lock(&self.salvages).get(&uid).is_none_or(|tried| tried.elapsed() >= LOST_AFTER)
    }

    /// Copies that could not be read at the last attempt, in order.
    pub fn unreadable(&self) -> Vec<SegmentUid> {
        let mut unreadable: Vec<SegmentUid> = lock(&self.unreadable).keys().copied().collect();
        unreadable.sort_unstable();
        unreadable
    }

    /// The metadata are asked to name this node's copy: it must stay until the outcome is applied here.
    pub fn offer(&self, uid: SegmentUid) {
        lock(&self.offered).insert(uid);
    }

    /// The outcome is applied: from now on the metadata decide whether the copy stays.
    pub fn withdraw(&self, uid: SegmentUid) {
        lock(&self.offered).remove(&uid);
    }

    /// Must the copy stay although the metadata do not name it here?
    pub fn is_offered(&self, uid: SegmentUid) -> bool {
        lock(&self.offered).contains(&uid)
    }

    /// The copy of a segment, if it is open already.
    pub fn get(&self, uid: SegmentUid) -> Option<LocalReplica> {
        lock(&self.by_uid).get(&uid)?.opened.get()?.clone().ok()
    }

    /// Adds the copy of a segment that this node is to lead: from now on a fence meets its handle. False:
    /// a recovery was first, and what it was promised binds another handle.
    pub fn insert(&self, segment: &Segment) -> bool {
        let copy = LocalReplica { segment: segment.clone(), reports: Arc::default() };
        let entry = Entry { opened: OnceLock::from(Ok(copy)) };
        match lock(&self.by_uid).entry(segment.spec().uid) {
            Slot::Occupied(_) => false,
            Slot::Vacant(slot) => {
                slot.insert(Arc::new(entry));
                true
            }
        }
    }

    /// The segment is sealed, or gone.
    pub fn remove(&self, uid: SegmentUid) -> Option<LocalReplica> {
        lock(&self.unreadable).remove(&uid);
        self.close(uid)
    }

    /// As [`LocalReplicas::close`], unless somebody else has done so for the same failure.
    pub fn close_failed(&self, uid: SegmentUid) {
        let mut by_uid = lock(&self.by_uid);
        let opened = by_uid.get(&uid).and_then(|entry| entry.opened.get()?.as_ref().ok());
        if opened.is_some_and(|copy| copy.segment.failure().is_some()) {
            by_uid.remove(&uid);
        }
    }

    /// Whoever wants the copy next opens it anew.
    pub fn close(&self, uid: SegmentUid) -> Option<LocalReplica> {
        lock(&self.by_uid).remove(&uid)?.opened.get()?.clone().ok()
    }
}

/// Where a copy's progress goes: to the stream of its leader, if one is connected.
#[derive(Debug, Default)]
pub struct Reports {
    to: Mutex<Option<Reported>>,
}

#[derive(Debug)]
struct Reported {
    at: SegmentAt,
    outbox: Arc<Outbox>,
    stream: u64,
}

impl Reports {
    /// From now on progress is told there, unless a later stream has come: its leader has given up this one, which may
    /// still have been opening the copy. `stream`: rises from each accepted stream to the next.
    pub fn connect(&self, at: SegmentAt, outbox: &Arc<Outbox>, stream: u64) {
        let mut to = lock(&self.to);
        if to.as_ref().is_none_or(|to| to.at != at || to.stream <= stream) {
            *to = Some(Reported { at, outbox: Arc::clone(outbox), stream });
        }
    }

    /// Does the leader of this epoch feed the copy?
    pub fn is_connected(&self, at: SegmentAt) -> bool {
        lock(&self.to).as_ref().is_some_and(|to| to.at == at)
    }
}

impl Observer for Reports {
    fn submitted(&self, _segment: &Segment, _batch: &Arc<Batch>) {}

    fn progressed(&self, segment: &Segment) {
        // In this order: whatever was stored before the promise is in the answer to the recovery. What is stored later may
        // come from the recovery itself, and the old leader must not count it.
        let (stored, promised) = (segment.local_end(), segment.promised());
        if let Some(Reported { at, outbox, .. }) = &*lock(&self.to)
            && promised <= at.epoch
        {
            outbox.stored(*at, stored);
        }
    }
}

/// Acknowledgements that are on their way to one leader: the newest of each segment.
#[derive(Debug, Default)]
pub struct Outbox {
    stored: Mutex<HashMap<SegmentAt, u64>>,
    /// Rings when something is there.
    pub wake: Notify,
}

impl Outbox {
    fn stored(&self, at: SegmentAt, index: u64) {
        let mut stored = lock(&self.stored);
        let was_empty = stored.is_empty();
        // Two threads may have looked, and the one that saw more may be the first to say so.
        stored.entry(at).and_modify(|told| *told = index.max(*told)).or_insert(index);
        drop(stored);
        if was_empty {
            self.wake.notify_one();
        }
    }

    /// Takes what is there.
    pub fn take(&self) -> HashMap<SegmentAt, u64> {
        std::mem::take(&mut *lock(&self.stored))
    }
}

#[cfg(all(test, not(feature = "sim")))]
#[allow(clippy::unwrap_used)]
mod tests {
    use walrus_common::types::Durability;
    use walrus_store::{SplitPolicy, StoreConfig};

    use super::*;

    fn spec(number: u64) -> SegmentSpec {
        SegmentSpec {
            uid: SegmentUid { partition_id: 1, number },
            epoch: 1,
            durability: Durability::PageCache,
            segment_entries: 10,
            segment_bytes: 1 << 20,
        }
    }

    #[test]
    fn a_leader_hears_nothing_of_what_a_recovery_copies() {
        let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let [source, target] = dirs.each_ref().map(|dir| Store::open(StoreConfig::new(dir.path())).unwrap());
        let led = source.create(spec(1));
        led.try_append(&[b"a", b"b"], SplitPolicy::AllOrNone).unwrap();
        led.write_pending();
        // Perhaps by a thread of the store.
        let wait_written = |segment: &Segment| {
            while segment.local_end() < 2 {
                std::thread::yield_now();
            }
        };
        wait_written(&led);
        let batches = led.read_batches(0, 1 << 20).unwrap();
        let copies =
            LocalReplicas::new(target.clone(), Arc::default(), Replica { node_id: 2, disk_id: "disk 2".into() });
        let (copy, outbox) = (copies.open(spec(1)).unwrap(), Arc::default());
        copy.reports.connect(SegmentAt { uid: spec(1).uid, epoch: 1 }, &outbox, 1);
        target.fence(&[(copy.segment.clone(), 2)]).unwrap();
        copy.segment.append_batches(2, &batches.bytes).unwrap();
        copy.segment.start_writing();
        wait_written(&copy.segment);
        assert_eq!(outbox.take().len(), 0);
    }

    #[test]
    fn a_leader_is_told_through_its_newest_stream() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(StoreConfig::new(dir.path())).unwrap();
        let (segment, reports) = (store.create(spec(1)), Reports::default());
        let (declared_dead, newest) = (Arc::default(), Arc::default());
        let at = SegmentAt { uid: spec(1).uid, epoch: 1 };
        reports.connect(at, &newest, 2);
        reports.connect(at, &declared_dead, 1);
        reports.progressed(&segment);
        assert_eq!((declared_dead.take().len(), newest.take().len()), (0, 1));
    }

    #[test]
    fn what_a_leader_was_told_is_not_taken_back() {
        let (outbox, at) = (Outbox::default(), SegmentAt { uid: spec(1).uid, epoch: 1 });
        outbox.stored(at, 10);
        outbox.stored(at, 5);
        assert_eq!(outbox.take(), HashMap::from([(at, 10)]));
    }

    #[test]
    fn a_fence_binds_the_handle_of_the_leader_or_there_is_none() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(StoreConfig::new(dir.path())).unwrap();
        let me = Replica { node_id: 1, disk_id: "disk 1".into() };
        let copies = LocalReplicas::new(store.clone(), Arc::default(), me);
        let led = store.create(spec(1));
        assert!(copies.insert(&led));
        let met = copies.open(spec(1)).unwrap().segment;
        store.fence(&[(met, 2)]).unwrap();
        assert!(matches!(led.try_append(&[b"late"], SplitPolicy::AllOrNone), Err(StoreError::Closed)));
        // The fence comes first.
        copies.open(spec(2)).unwrap();
        assert!(!copies.insert(&store.create(spec(2))));
    }
}
