//! Tells the leader that a follower is getting work done, although it has no batch to acknowledge.
//!
//! A batch can take seconds to cross a full link or to reach a busy disk. Without a sign of progress, the leader would
//! take the follower for failed. The sign is an acknowledgement of no records, which every release accepts.
//!
//! **Invariant:** while a batch waits for the disk, only the disk's progress counts. Otherwise a follower with a hanging
//! disk would look healthy for as long as its buffers take more bytes.

use std::time::Duration;

use tokio::time::Instant;
use walrus_metadata::state::SegmentAt;
use walrus_store::{Segment, Store};

use super::messages::Message;

/// The shortest interval between two heartbeats.
pub(super) const INTERVAL: Duration = Duration::from_millis(100);

/// The progress of one incoming stream.
pub(super) struct Heartbeat {
    /// The replica that was opened or appended to last.
    latest: Option<(SegmentAt, Segment)>,
    checked_at: Instant,
    /// The disk's count of completed work, as of the last check.
    disk_progress: u64,
    /// Bytes have arrived since the last check.
    has_received: bool,
    /// A batch may be waiting for the disk.
    is_storing: bool,
}

impl Heartbeat {
    pub(super) fn new() -> Self {
        Heartbeat { latest: None, checked_at: Instant::now(), disk_progress: 0, has_received: false, is_storing: false }
    }

    /// Records that a read has returned only a part of a frame.
    pub(super) fn record_partial_frame(&mut self) {
        self.has_received = true;
    }

    /// Records that a replica has been opened or has got batches.
    pub(super) fn record_use(&mut self, at: SegmentAt, segment: &Segment) {
        if self.latest.as_ref().is_none_or(|(latest, _)| *latest != at) {
            self.latest = Some((at, segment.clone()));
        }
        self.is_storing = true;
    }

    /// Returns when the next check is due.
    pub(super) fn due(&self) -> Instant {
        self.checked_at + INTERVAL
    }

    /// Returns false if a check would find nothing, so that an idle stream needs no timer.
    pub(super) fn is_needed(&self) -> bool {
        self.has_received || self.is_storing
    }

    /// Returns a heartbeat if there was progress since the last check. `is_blocked` means that the follower has stopped
    /// reading because it waits for its disk.
    pub(super) fn check(&mut self, store: &Store, is_blocked: bool) -> Option<Message> {
        self.checked_at = Instant::now();
        let has_received = std::mem::take(&mut self.has_received);
        let (at, segment) = self.latest.as_ref()?;

        let disk_progress = store.health().progress(segment.spec().durability);
        let has_written = std::mem::replace(&mut self.disk_progress, disk_progress) != disk_progress;
        self.is_storing = is_blocked || segment.local_end() < segment.next_index();

        let has_progressed = if self.is_storing { has_written } else { has_received };
        has_progressed.then_some(Message::Stored { at: *at, stored: 0 })
    }
}

#[cfg(all(test, not(feature = "sim")))]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::Arc;

    use walrus_common::types::{Durability, Epoch, PartitionId, SegmentUid};
    use walrus_store::disk::faulty::FaultDisk;
    use walrus_store::{SegmentSpec, SplitPolicy, StoreConfig};

    use super::*;

    #[test]
    fn bytes_that_arrive_count_as_progress_only_while_the_disk_keeps_up() {
        let dir = tempfile::tempdir().unwrap();
        let disk = Arc::new(FaultDisk::default());
        let store = Store::open_on(StoreConfig::new(dir.path()), Arc::clone(&disk) as _).unwrap();
        let at = SegmentAt { uid: SegmentUid { partition_id: PartitionId(1), number: 1 }, epoch: Epoch(1) };
        let segment = store.create(SegmentSpec {
            uid: at.uid,
            epoch: at.epoch,
            durability: Durability::Synced,
            segment_entries: 9,
            segment_bytes: 1 << 20,
        });
        let mut heartbeat = Heartbeat::new();
        heartbeat.record_use(at, &segment);
        assert_eq!(heartbeat.check(&store, false), None);
        assert!(!heartbeat.is_needed(), "the stream is idle");

        heartbeat.record_partial_frame();
        assert_eq!(heartbeat.check(&store, false), Some(Message::Stored { at, stored: 0 }));

        let hanging = disk.hang();
        segment.try_append(&[b"x"], SplitPolicy::AllOrNone).unwrap();
        heartbeat.record_use(at, &segment);
        heartbeat.record_partial_frame();
        assert_eq!(heartbeat.check(&store, false), None);
        assert!(heartbeat.is_needed());

        drop(hanging);
        segment.wait_local_end_blocking(1).unwrap();
        while heartbeat.check(&store, true).is_none() {
            std::thread::yield_now();
        }
    }
}
