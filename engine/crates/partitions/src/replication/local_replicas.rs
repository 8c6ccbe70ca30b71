//! The local replicas of unsealed segments, as leader or follower. Each has a single handle, which the reconciler, a
//! replication stream or a recovery opens on first use.

use std::collections::hash_map::Entry as Slot;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};
use tokio::time::Instant;
use walrus_common::collections::SortCold;
use walrus_common::platform::exec;
use walrus_common::types::SegmentUid;
use walrus_context::budget::WeakTable;
use walrus_metadata::state::{Replica, SegmentAt};
use walrus_store::{Boundary, Demand, Observer, Segment, SegmentSpec, Store, StoreError, Submitted};

use crate::partition::registry::PartitionRegistry;

/// How long a replica must be unreadable before it counts as lost. This outlasts transient faults such as file
/// descriptor exhaustion, a device reset or a late mount.
pub const LOST_AFTER: Duration = Duration::from_secs(30);

/// The open local replicas, by segment.
pub struct LocalReplicas {
    pub store: Store,
    /// This node and its disk, as they appear in replica sets.
    pub me: Replica,
    partitions: Arc<PartitionRegistry>,
    by_uid: Mutex<HashMap<SegmentUid, Arc<Entry>>>,
    /// Replicas that failed to open, each with the time since which it has been failing. The time is `None` if the last
    /// error was a denied permission, which never counts towards `LOST_AFTER`.
    unreadable: Mutex<HashMap<SegmentUid, Option<Instant>>>,
    /// Time of the last attempt to salvage each unreadable replica.
    salvages: Mutex<HashMap<SegmentUid, Instant>>,
    /// See [`LocalReplicas::lock_file`].
    file_locks: WeakTable<AsyncMutex<()>>,
    /// Held while replicas are opened for a fence request.
    pub opener: tokio::sync::Mutex<()>,
    /// Complete replicas that this node has proposed to add to a replica set, with the outcome still unknown.
    offered: Mutex<HashSet<SegmentUid>>,
    /// Corruption found by reads: the segment and the index of the first corrupt record.
    corrupt: Mutex<BTreeSet<(SegmentUid, u64)>>,
}

struct Entry {
    opened: OnceLock<Result<LocalReplica, StoreError>>,
    /// The end of the batches of a compaction's output that have been read back.
    read_back: Mutex<Boundary>,
}

impl Entry {
    fn new(opened: OnceLock<Result<LocalReplica, StoreError>>) -> Self {
        Entry { opened, read_back: Mutex::new(Boundary::FIRST) }
    }
}

/// An open local replica.
#[derive(Debug, Clone)]
pub struct LocalReplica {
    pub segment: Segment,
    /// Reports the replica's progress to its leader.
    pub reports: Arc<Reports>,
}

impl LocalReplicas {
    /// Creates an empty set for the disk that `me` identifies.
    pub(crate) fn new(store: Store, partitions: Arc<PartitionRegistry>, me: Replica) -> Self {
        let (by_uid, unreadable, salvages, opener, offered, corrupt) = Default::default();
        LocalReplicas {
            file_locks: WeakTable::default(),
            store,
            me,
            partitions,
            by_uid,
            unreadable,
            salvages,
            opener,
            offered,
            corrupt,
        }
    }

    /// Returns true if the replica set includes this node with its current disk.
    pub fn is_named(&self, replicas: &[Replica]) -> bool {
        replicas.contains(&self.me)
    }

    /// Like [`LocalReplicas::open`], and also attaches the replica to its partition's chain.
    pub fn open_in_chain(&self, spec: SegmentSpec) -> Result<LocalReplica, StoreError> {
        let replica = self.open(spec)?;
        self.partitions.attach(&replica.segment);
        Ok(replica)
    }

    /// Persists that this node holds these replicas. See [`Store::record_replicas`]. Blocks.
    pub fn register(&self, segments: &[(Segment, bool)], written: Option<SegmentUid>) -> Result<(), StoreError> {
        self.record_ahead(self.store.record_replicas(segments, written)?);
        Ok(())
    }

    /// Persists in advance that this node may hold replicas of these upcoming segments. Runs in the background, because
    /// no request depends on it.
    fn record_ahead(&self, segments: Vec<SegmentUid>) {
        if !segments.is_empty() {
            let store = self.store.clone();
            exec::spawn_blocking(move || {
                if let Err(error) = store.record_ahead(&segments) {
                    tracing::warn!(%error, "failed to record upcoming replicas in advance");
                }
            });
        }
    }

    /// Waits until no other background task works on the segment's file, and keeps them out until the guard is dropped.
    pub async fn lock_file(&self, uid: SegmentUid) -> OwnedMutexGuard<()> {
        self.file_locks.get(&uid.to_string(), AsyncMutex::default).lock_owned().await
    }

    /// Records that a read found corruption at `index`, for repair to fix.
    pub(crate) fn record_corruption(&self, uid: SegmentUid, index: u64) {
        self.corrupt.lock().insert((uid, index));
    }

    /// Takes the corruption reports that have accumulated since the last call.
    pub fn take_corruption(&self) -> BTreeSet<(SegmentUid, u64)> {
        std::mem::take(&mut self.corrupt.lock())
    }

    /// Returns a segment's local replica. The first call recovers any existing file, and may block.
    pub fn open(&self, spec: SegmentSpec) -> Result<LocalReplica, StoreError> {
        let entry =
            Arc::clone(self.by_uid.lock().entry(spec.uid).or_insert_with(|| Arc::new(Entry::new(OnceLock::new()))));

        // Open outside the lock, so that scanning a large file does not block other segments.
        let opened = entry.opened.get_or_init(|| self.open_or_salvage(spec));
        match opened {
            Ok(_) => self.record_readable(spec.uid),
            Err(error) => self.record_open_failure(spec.uid, &entry, error),
        }
        opened.clone()
    }

    /// Opens a replica's file. If that fails and a salvage is due, salvages the file and tries once more.
    fn open_or_salvage(&self, spec: SegmentSpec) -> Result<LocalReplica, StoreError> {
        let reports = Arc::new(Reports::default());
        let open = || self.store.open_replica(spec, Arc::<Reports>::clone(&reports));
        let (segment, recovered) = match open() {
            Err(_) if self.is_salvage_due(spec.uid) => {
                tracing::error!(
                    partition = %self.partitions.name_of(spec.uid), segment = %spec.uid,
                    "discarding the unreadable part of a replica to salvage the rest"
                );
                let salvaged = self.store.salvage(spec.uid);
                self.salvages.lock().insert(spec.uid, Instant::now());
                salvaged.and_then(|()| open())?
            }
            opened => opened?,
        };

        for range in &recovered.corrupt_ranges {
            tracing::error!(
                partition = %self.partitions.name_of(spec.uid), segment = %spec.uid, ?range,
                "the local replica has corrupt records"
            );
        }
        Ok(LocalReplica { segment, reports })
    }

    fn record_readable(&self, uid: SegmentUid) {
        let unreadable = self.unreadable.lock().remove(&uid);
        if unreadable.is_some() {
            tracing::info!(
                partition = %self.partitions.name_of(uid), segment = %uid,
                "the local replica is readable again"
            );
        }
    }

    /// Removes the `entry` that failed to open, so that the next caller retries, and marks the replica as unreadable.
    fn record_open_failure(&self, uid: SegmentUid, entry: &Arc<Entry>, error: &StoreError) {
        // Only the caller that removes the entry records the failure. If the entry is gone or has been replaced,
        // another caller has already recorded it, or the segment has been removed.
        let mut by_uid = self.by_uid.lock();
        if !by_uid.get(&uid).is_some_and(|found| Arc::ptr_eq(found, entry)) {
            return;
        }
        by_uid.remove(&uid);
        drop(by_uid);

        let mut unreadable = self.unreadable.lock();
        let since = unreadable.entry(uid).or_insert_with(|| {
            tracing::error!(
                partition = %self.partitions.name_of(uid), segment = %uid, %error,
                "failed to open the local replica; will retry"
            );
            None
        });
        // A denied permission does not mean that the records are damaged. However long it lasts, it must not make the
        // replica count as lost.
        *since = (!error.is_permission_denied()).then(|| since.unwrap_or_else(Instant::now));
    }

    /// Returns true if the replica has been unreadable for [`LOST_AFTER`].
    pub(crate) fn is_lost(&self, uid: SegmentUid) -> bool {
        self.unreadable.lock().get(&uid).copied().flatten().is_some_and(|since| since.elapsed() >= LOST_AFTER)
    }

    /// Returns true if the last attempt to open the replica failed.
    pub(crate) fn is_unreadable(&self, uid: SegmentUid) -> bool {
        self.unreadable.lock().contains_key(&uid)
    }

    fn is_salvage_due(&self, uid: SegmentUid) -> bool {
        self.is_lost(uid) && self.salvages.lock().get(&uid).is_none_or(|tried| tried.elapsed() >= LOST_AFTER)
    }

    /// Returns the sorted ids of the replicas that failed to open.
    pub(crate) fn unreadable(&self) -> Vec<SegmentUid> {
        let mut unreadable: Vec<SegmentUid> = self.unreadable.lock().keys().copied().collect();
        unreadable.sort_cold();
        unreadable
    }

    /// Protects a replica from removal while a proposal to add it to the replica set is in flight. Returns false
    /// if the outcome of an earlier proposal is still unknown.
    pub fn offer(&self, uid: SegmentUid) -> bool {
        self.offered.lock().insert(uid)
    }

    /// Ends the protection of [`LocalReplicas::offer`] once the proposal's outcome is applied.
    pub fn withdraw(&self, uid: SegmentUid) {
        self.offered.lock().remove(&uid);
    }

    /// Returns true if the replica must be kept even though the local metadata does not list it.
    pub fn is_offered(&self, uid: SegmentUid) -> bool {
        self.offered.lock().contains(&uid)
    }

    /// Returns a segment's local replica if it is already open.
    pub fn get(&self, uid: SegmentUid) -> Option<LocalReplica> {
        self.by_uid.lock().get(&uid)?.opened.get()?.clone().ok()
    }

    /// Records that an open output has been read back up to `end`, and returns the furthest such end.
    pub(crate) fn advance_read_back(&self, uid: SegmentUid, end: Boundary) -> Boundary {
        let Some(entry) = self.by_uid.lock().get(&uid).cloned() else { return end };
        let mut read_back = entry.read_back.lock();
        *read_back = end.max(*read_back);
        *read_back
    }

    /// Registers the handle of a segment that this node will lead, so that a later fence stops appends through it.
    ///
    /// Returns false if a recovery has already opened another handle for the segment. The caller must not lead it then:
    /// a fence on the other handle would not stop appends through this one.
    pub fn insert(&self, segment: &Segment) -> bool {
        let replica = LocalReplica { segment: segment.clone(), reports: Arc::default() };
        let entry = Entry::new(OnceLock::from(Ok(replica)));
        match self.by_uid.lock().entry(segment.spec().uid) {
            Slot::Occupied(_) => false,
            Slot::Vacant(slot) => {
                slot.insert(Arc::new(entry));
                true
            }
        }
    }

    /// Forgets the replica of a sealed or deleted segment.
    pub fn remove(&self, uid: SegmentUid) -> Option<LocalReplica> {
        self.unreadable.lock().remove(&uid);
        self.close(uid)
    }

    /// Like [`LocalReplicas::close`], but only if the current handle has failed. Another caller may have replaced it.
    pub(crate) fn close_failed(&self, uid: SegmentUid) {
        let mut by_uid = self.by_uid.lock();
        let opened = by_uid.get(&uid).and_then(|entry| entry.opened.get()?.as_ref().ok());
        if opened.is_some_and(|replica| replica.segment.failure().is_some()) {
            by_uid.remove(&uid);
        }
    }

    /// Drops the handle, so that the next use reopens the file.
    pub fn close(&self, uid: SegmentUid) -> Option<LocalReplica> {
        self.by_uid.lock().remove(&uid)?.opened.get()?.clone().ok()
    }
}

/// Forwards a replica's progress to its leader's stream, if one is connected.
#[derive(Debug, Default)]
pub struct Reports {
    to: Mutex<Option<Reported>>,
    /// True once a consumer has read the replica. It is set under the lock of `to`. Otherwise a stream could connect at
    /// the same moment, and neither `connect` nor `note_consumer` would report the consumer to it.
    is_consumed: AtomicBool,
}

#[derive(Debug)]
struct Reported {
    at: SegmentAt,
    outbox: Arc<Outbox>,
    stream: u64,
}

impl Reports {
    /// Directs future progress reports to `outbox`, unless a newer stream is already connected. `stream` increases with
    /// each accepted stream.
    ///
    /// A stream that the leader has abandoned can call this after its replacement, if it was still opening the replica.
    /// Without the check, acknowledgements would then go to a connection that the leader no longer reads.
    pub(crate) fn connect(&self, at: SegmentAt, outbox: &Arc<Outbox>, stream: u64) {
        let mut to = self.to.lock();
        if to.as_ref().is_none_or(|to| to.at != at || to.stream <= stream) {
            *to = Some(Reported { at, outbox: Arc::clone(outbox), stream });
            if self.is_consumed.load(Ordering::Relaxed) {
                outbox.consumed(at);
            }
        }
    }

    /// Tells the leader, once per stream, that a consumer reads the replica.
    pub(crate) fn note_consumer(&self) {
        let to = self.to.lock();
        if !self.is_consumed.swap(true, Ordering::Relaxed) {
            to.iter().for_each(|to| to.outbox.consumed(to.at));
        }
    }

    /// Returns true if the leader of this epoch has connected to the replica.
    pub fn is_connected(&self, at: SegmentAt) -> bool {
        self.to.lock().as_ref().is_some_and(|to| to.at == at)
    }
}

impl Observer for Reports {
    fn demand(&self) -> Demand {
        Demand::Nothing
    }

    fn submitted(&self, _segment: &Segment, _batch: &Submitted) {}

    fn progressed(&self, segment: &Segment) {
        // The old leader must not count records that a recovery has written, so read the local end before the fence
        // epoch. If the replica is still unfenced afterwards, all of `stored` preceded the fence, and the recovery will
        // see those records in the fence response. In the other order, a recovery could fence the replica and write to
        // it between the two reads.
        let stored = segment.local_end();
        let fence_epoch = segment.fence_epoch();
        if let Some(Reported { at, outbox, .. }) = &*self.to.lock()
            && fence_epoch <= at.epoch
        {
            outbox.stored(*at, stored);
        }
    }
}

/// Pending acknowledgements for one leader. Only the highest per segment is kept.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    stored: Mutex<HashMap<SegmentAt, u64>>,
    /// The replicas whose consumers have yet to be reported to the leader.
    consumed: Mutex<Vec<SegmentAt>>,
    /// Notified when the outbox becomes non-empty.
    pub wake: Notify,
}

impl Outbox {
    fn stored(&self, at: SegmentAt, index: u64) {
        let mut stored = self.stored.lock();
        let was_empty = stored.is_empty();
        // Threads can report out of order, so keep the maximum.
        stored.entry(at).and_modify(|pending| *pending = index.max(*pending)).or_insert(index);
        drop(stored);
        if was_empty {
            self.wake.notify_one();
        }
    }

    fn consumed(&self, at: SegmentAt) {
        self.consumed.lock().push(at);
        self.wake.notify_one();
    }

    pub(crate) fn take_consumed(&self) -> Vec<SegmentAt> {
        std::mem::take(&mut *self.consumed.lock())
    }

    /// Takes all pending acknowledgements.
    pub(crate) fn take(&self) -> HashMap<SegmentAt, u64> {
        std::mem::take(&mut *self.stored.lock())
    }
}

#[cfg(all(test, not(feature = "sim")))]
#[allow(clippy::unwrap_used)]
mod tests {
    use walrus_common::types::{Durability, Epoch, NodeId, PartitionId};
    use walrus_store::{SplitPolicy, StoreConfig};

    use super::*;

    fn spec(number: u64) -> SegmentSpec {
        SegmentSpec {
            uid: SegmentUid { partition_id: PartitionId(1), number },
            epoch: Epoch(1),
            durability: Durability::PageCache,
            segment_entries: 10,
            segment_bytes: 1 << 20,
        }
    }

    #[test]
    fn records_written_by_a_recovery_are_not_acknowledged_to_the_old_leader() {
        let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let [source, target] = dirs.each_ref().map(|dir| Store::open(StoreConfig::new(dir.path())).unwrap());
        let led = source.create(spec(1));
        led.try_append(&[b"a", b"b"], SplitPolicy::AllOrNone).unwrap();
        led.write_pending();
        // A store thread may perform the write.
        let wait_written = |segment: &Segment| {
            while segment.local_end() < 2 {
                std::thread::yield_now();
            }
        };
        wait_written(&led);
        let batches = led.read_batches(0, 1 << 20).unwrap();
        let replicas = LocalReplicas::new(
            target.clone(),
            Arc::default(),
            Replica { node_id: NodeId(2), disk_id: "disk 2".into() },
        );
        let (replica, outbox) = (replicas.open(spec(1)).unwrap(), Arc::default());
        replica.reports.connect(SegmentAt { uid: spec(1).uid, epoch: Epoch(1) }, &outbox, 1);
        target.fence(&[(replica.segment.clone(), Epoch(2))]).unwrap();
        replica.segment.append_batches(Epoch(2), &batches.bytes).unwrap();
        replica.segment.start_writing();
        wait_written(&replica.segment);
        assert_eq!(outbox.take().len(), 0);
    }

    #[test]
    fn progress_is_reported_on_the_newest_stream() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(StoreConfig::new(dir.path())).unwrap();
        let (segment, reports) = (store.create(spec(1)), Reports::default());
        let (abandoned, newest) = (Arc::default(), Arc::default());
        let at = SegmentAt { uid: spec(1).uid, epoch: Epoch(1) };
        reports.connect(at, &newest, 2);
        reports.connect(at, &abandoned, 1);
        reports.progressed(&segment);
        assert_eq!((abandoned.take().len(), newest.take().len()), (0, 1));
    }

    #[test]
    fn acknowledgements_never_move_backwards() {
        let (outbox, at) = (Outbox::default(), SegmentAt { uid: spec(1).uid, epoch: Epoch(1) });
        outbox.stored(at, 10);
        outbox.stored(at, 5);
        assert_eq!(outbox.take(), HashMap::from([(at, 10)]));
    }

    #[test]
    fn a_fence_either_reaches_the_leader_handle_or_prevents_its_registration() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(StoreConfig::new(dir.path())).unwrap();
        let me = Replica { node_id: NodeId(1), disk_id: "disk 1".into() };
        let replicas = LocalReplicas::new(store.clone(), Arc::default(), me);
        let led = store.create(spec(1));
        assert!(replicas.insert(&led));
        let met = replicas.open(spec(1)).unwrap().segment;
        store.fence(&[(met, Epoch(2))]).unwrap();
        assert!(matches!(led.try_append(&[b"late"], SplitPolicy::AllOrNone), Err(StoreError::Closed)));
        // This time the recovery opens the replica first.
        replicas.open(spec(2)).unwrap();
        assert!(!replicas.insert(&store.create(spec(2))));
    }
}
