//! The follower's side of a replication stream. It verifies incoming batches, stores them verbatim, and sends one
//! acknowledgement per segment after each socket read.
//!
//! A batch is acknowledged only once it is stored with the segment's durability and the existence of the replica is
//! persisted. The follower rejects a leader whose epoch is fenced, and segments that the metadata shows as sealed or
//! deleted.

use std::collections::HashMap;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};
use walrus_common::platform::exec;
use walrus_common::types::{Epoch, SegmentUid};
use walrus_metadata::state::{SegmentAt, SegmentInfo, State};
use walrus_peer::frame::FrameTimer;
use walrus_peer::load::LoadMeter;
use walrus_raft::Metadata;
use walrus_security::Stream;
use walrus_store::{BatchError, Fsync, Segment, SegmentSpec, Store, StoreError};

use super::heartbeat::{self, Heartbeat};
use super::local_replicas::{LocalReplica, LocalReplicas, Outbox};
use super::messages::{Message, Open, next_message};
use super::receive_buffer::{READ_BYTES, ReceiveBuffer};
use super::sender::PING_AFTER;

/// Idle timeout of a stream. A live leader sends pings while it has no batches.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
const _: () = assert!(PING_AFTER.as_millis() < IDLE_TIMEOUT.as_millis());

/// The state of one incoming replication stream.
struct ReplicaSession<'a> {
    replicas: &'a Arc<LocalReplicas>,
    metadata: &'a Metadata,
    following: HashMap<SegmentUid, Following>,
    outbox: Arc<Outbox>,
    /// Shared with the loop that sends heartbeats while the session waits for the disk.
    heartbeat: &'a Mutex<Heartbeat>,
    /// The stream's sequence number. See [`serve`].
    stream: u64,
    /// Segments that received batches in the current socket read.
    touched: Vec<SegmentUid>,
    /// A segment that has used up its share of the writeback backlog. While this is set, the follower does not read
    /// from the stream, so that the disk can catch up.
    throttled: Option<Segment>,
    /// Replicas whose suspect flag can be cleared, each with its leader's epoch.
    complete: Vec<(Segment, Epoch)>,
    /// Encoded responses that have not been sent yet.
    out: Vec<u8>,
    /// Size of `following` at which sealed segments are pruned from it.
    forget_at: usize,
}

/// Lower bound for `forget_at`.
const FORGET_AT_MIN: usize = 256;

/// A segment that is replicated over this stream.
struct Following {
    replica: LocalReplica,
    at: SegmentAt,
    /// The follower has received a batch that starts past its local end, and has answered with a `Position`. Until the
    /// leader resumes from there, further such batches are dropped without another `Position`.
    position_sent: bool,
    /// The segment is already listed in `ReplicaSession::touched`.
    touched: bool,
    registration: Registration,
}

/// Whether the store has persisted that this node holds the replica.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Registration {
    Done,
    /// Not persisted yet. `fresh` means that the leader has just opened the segment, so the empty replica is complete.
    Missing {
        fresh: bool,
    },
}

/// Serves a replication stream until the leader disconnects. `number` must increase with each accepted stream. It lets
/// a replica report to the leader's newest stream, even if an abandoned one opens the replica later.
pub(crate) async fn serve(
    replicas: &Arc<LocalReplicas>,
    metadata: &Metadata,
    mut stream: Stream,
    number: u64,
    mut meter: LoadMeter,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let heartbeat = Mutex::new(Heartbeat::new());
    let mut incoming = ReplicaSession {
        replicas,
        metadata,
        following: HashMap::new(),
        outbox: Arc::default(),
        heartbeat: &heartbeat,
        stream: number,
        touched: Vec::new(),
        throttled: None,
        complete: Vec::new(),
        out: Vec::new(),
        forget_at: FORGET_AT_MIN,
    };
    let outbox = Arc::clone(&incoming.outbox);

    let mut input = ReceiveBuffer::new();
    let mut bytes_since_yield = 0;
    let mut frame_timer = FrameTimer::default();
    loop {
        if bytes_since_yield >= READ_BYTES {
            // A busy stream's socket is never empty, so the task would not yield by itself.
            bytes_since_yield = 0;
            tokio::task::yield_now().await;
        }

        if incoming.throttled.as_ref().is_some_and(|segment| !segment.is_throttled()) {
            incoming.throttled = None;
        }
        let heartbeat_due = heartbeat.lock().due();
        let needs_heartbeat = heartbeat.lock().is_needed() || incoming.throttled.is_some();
        tokio::select! {
            ready = stream.readable(), if incoming.throttled.is_none() => {
                ready?;
                match input.read(&stream) {
                    Ok(0) => return Ok(()),
                    Ok(bytes) => {
                        bytes_since_yield += bytes;
                        meter.add(&stream, bytes as u64);
                        let buffered = input.bytes().len();
                        let handled = incoming.handle_all(input.bytes());
                        with_heartbeats(handled, &mut stream, &heartbeat, &replicas.store).await?;
                        if input.bytes().len() < buffered {
                            frame_timer = FrameTimer::default();
                        } else if Instant::now() > frame_timer.deadline(buffered) {
                            return Err(io::ErrorKind::TimedOut.into());
                        } else {
                            heartbeat.lock().record_partial_frame();
                        }
                    }
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    Err(error) => return Err(error),
                }
            }
            () = replicas.store.wait_for_writeback(), if incoming.throttled.is_some() => {}
            () = outbox.wake.notified() => {}
            () = sleep_until(heartbeat_due), if needs_heartbeat => {
                let message = heartbeat.lock().check(&replicas.store, incoming.throttled.is_some());
                message.inspect(|message| message.encode(&mut incoming.out));
            }
            () = sleep(IDLE_TIMEOUT) => return Err(io::ErrorKind::TimedOut.into()),
        }

        incoming.acknowledge();
        if !incoming.out.is_empty() {
            stream.send(&incoming.out).await?;
            incoming.out.clear();
        }
    }
}

/// Awaits `work`, which may wait for the disk, and sends heartbeats meanwhile.
async fn with_heartbeats(
    work: impl Future<Output = io::Result<()>>,
    stream: &mut Stream,
    heartbeat: &Mutex<Heartbeat>,
    store: &Store,
) -> io::Result<()> {
    let mut work = pin!(work);
    loop {
        tokio::select! {
            biased;
            done = &mut work => return done,
            // The block creates its timer only if the work has to wait.
            () = async { sleep(heartbeat::INTERVAL).await } => {}
        }

        let message = heartbeat.lock().check(store, true);
        if let Some(message) = message {
            let mut bytes = Vec::new();
            message.encode(&mut bytes);
            stream.send(&bytes).await?;
        }
    }
}

impl ReplicaSession<'_> {
    async fn handle_all(&mut self, input: &mut BytesMut) -> io::Result<()> {
        while let Some(message) = next_message(input).map_err(io::Error::other)? {
            match message {
                Message::Open(open) => self.open(open).await,
                Message::Append { at, committed, batches, fsync } => {
                    self.append(at, committed, &batches, fsync).await?;
                }
                Message::Commit { at, committed } => self.commit(at, committed),
                Message::ClearSuspect { at, length, token } => self.handle_clear_suspect(at, length, token),
                Message::Ping => Message::Ping.encode(&mut self.out),
                Message::Stored { .. }
                | Message::Position { .. }
                | Message::Rejected { .. }
                | Message::Later { .. }
                | Message::HasConsumers { .. } => {}
            }
        }
        self.write_touched();
        self.clear_suspect_flags().await;
        Ok(())
    }

    /// Starts the disk writes. Doing so once per socket read combines many small batches into one write.
    fn write_touched(&mut self) {
        for uid in self.touched.drain(..) {
            if let Some(following) = self.following.get_mut(&uid) {
                following.touched = false;
                let segment = &following.replica.segment;
                segment.start_writing();
                self.heartbeat.lock().record_use(following.at, segment);
                if segment.is_throttled() {
                    self.throttled = Some(segment.clone());
                }
            }
        }
    }

    async fn open(&mut self, open: Open) {
        let spec = SegmentSpec::from(open.spec);
        let at = SegmentAt { uid: spec.uid, epoch: spec.epoch };
        if !self.replicas.is_named(&open.replicas) || self.metadata.view(|state| is_over(state, at.uid)) {
            self.reject(at, Epoch::NONE);
            return;
        }

        let replicas = Arc::clone(self.replicas);
        let opened = exec::spawn_blocking(move || {
            let replica = replicas.open_in_chain(spec)?;
            let fresh = open.from == Some(0) && replica.segment.next_index() == 0;
            replicas.store.follow(&replica.segment, fresh);
            Ok::<_, StoreError>((replica, fresh))
        });
        let Ok(Ok((replica, fresh))) = opened.await else {
            // The replica failed to open, which has been logged. The cause may be transient, so ask the leader to
            // retry.
            return Message::Later { at }.encode(&mut self.out);
        };

        let fence_epoch = replica.segment.fence_epoch();
        if fence_epoch > at.epoch {
            return self.reject(at, fence_epoch);
        }

        replica.reports.connect(at, &self.outbox, self.stream);
        let next = replica.segment.next_index();
        if open.from != Some(next) {
            self.send_position(at, &replica.segment);
        }
        if self.replicas.store.health().write_error_of(at.uid.partition_id).is_some() {
            // This disk cannot accept more batches, so ask the leader to retry later. The position was reported first,
            // so that the records that this replica already holds still count towards the quorum.
            return Message::Later { at }.encode(&mut self.out);
        }

        if self.following.len() >= self.forget_at {
            self.following.retain(|_, following| following.replica.segment.sealed_count().is_none());
            self.forget_at = (2 * self.following.len()).max(FORGET_AT_MIN);
        }
        self.heartbeat.lock().record_use(at, &replica.segment);
        let registration = Registration::Missing { fresh };
        self.following.insert(at.uid, Following { replica, at, position_sent: false, touched: false, registration });
    }

    async fn append(&mut self, at: SegmentAt, committed: u64, batches: &Bytes, fsync: Fsync) -> io::Result<()> {
        if !self.following.get(&at.uid).is_some_and(|following| following.at == at) {
            return Ok(());
        }
        self.register_replicas(at.uid).await?;

        loop {
            let Some(following) = self.following.get_mut(&at.uid) else { return Ok(()) };
            assert!(following.registration == Registration::Done, "invariant 3: replica {} is unregistered", at.uid);

            let segment = &following.replica.segment;
            match segment.append_batches_with(at.epoch, batches, fsync) {
                Ok(()) => {
                    segment.commit(committed);
                    following.position_sent = false;
                    if !std::mem::replace(&mut following.touched, true) {
                        self.touched.push(at.uid);
                    }
                    return Ok(());
                }
                Err(BatchError::Store(StoreError::PoolEmpty)) => {
                    // Writing the pending batches frees their buffers.
                    self.write_touched();
                    self.replicas.store.pool_available().await;
                }
                Err(BatchError::Gap { .. }) => {
                    if !std::mem::replace(&mut following.position_sent, true) {
                        let segment = segment.clone();
                        self.send_position(at, &segment);
                    }
                    return Ok(());
                }
                Err(BatchError::Fenced { fence_epoch }) => {
                    self.drop_segment(at, fence_epoch);
                    return Ok(());
                }
                Err(error @ BatchError::Bad(_)) => return Err(io::Error::other(error)),
                Err(BatchError::Store(error)) => {
                    self.stop_following(at, &error);
                    return Ok(());
                }
                // The topic was deleted, or a recovery has ended the segment, while these batches were on their way.
                Err(BatchError::Sealed { .. }) => {
                    self.drop_segment(at, Epoch::NONE);
                    return Ok(());
                }
            }
        }
    }

    /// Persists that this node holds the replica. This must precede any acknowledgement: otherwise a node that lost the
    /// file in a power failure would report that it never had any records. All new segments of the stream share one
    /// fsync.
    async fn register_replicas(&mut self, uid: SegmentUid) -> io::Result<()> {
        if self.following.get(&uid).is_none_or(|following| following.registration == Registration::Done) {
            return Ok(());
        }
        let new: Vec<(Segment, bool)> = self
            .following
            .values_mut()
            .filter_map(|following| match std::mem::replace(&mut following.registration, Registration::Done) {
                Registration::Done => None,
                Registration::Missing { fresh } => Some((following.replica.segment.clone(), fresh)),
            })
            .collect();
        let replicas = Arc::clone(self.replicas);
        let recorded = exec::spawn_blocking(move || replicas.register(&new, Some(uid))).await;
        recorded.map_err(io::Error::other)?.map_err(io::Error::other)
    }

    fn commit(&self, at: SegmentAt, committed: u64) {
        if let Some(following) = self.following.get(&at.uid).filter(|following| following.at == at) {
            following.replica.segment.commit(committed);
        }
    }

    /// Handles the leader's confirmation that a suspect replica is complete again.
    ///
    /// The token must be this incarnation's id. A confirmation that was meant for an earlier process does not cover the
    /// records that the replica may have lost when that process ended.
    fn handle_clear_suspect(&mut self, at: SegmentAt, length: u64, token: u64) {
        let Some(following) = self.following.get(&at.uid).filter(|following| following.at == at) else { return };
        let segment = &following.replica.segment;
        if token == self.metadata.incarnation_id() && segment.local_end() >= length {
            self.complete.push((segment.clone(), at.epoch));
        }
    }

    /// Clears the suspect flags in one batch. After a power failure there can be thousands, and each fsync stalls the
    /// stream.
    async fn clear_suspect_flags(&mut self) {
        if self.complete.is_empty() {
            return;
        }
        let store = self.replicas.store.clone();
        let complete = std::mem::take(&mut self.complete);
        if let Ok(Err(error)) = exec::spawn_blocking(move || store.clear_suspect(&complete)).await {
            tracing::warn!(%error, "failed to clear the suspect flags of replicas");
        }
    }

    fn send_position(&mut self, at: SegmentAt, segment: &Segment) {
        let token = if self.replicas.store.is_suspect(segment) { self.metadata.incarnation_id() } else { 0 };
        Message::Position { at, next: segment.next_index(), token }.encode(&mut self.out);
        Message::Stored { at, stored: segment.local_end() }.encode(&mut self.out);
    }

    /// Tells the leader that the replica cannot store batches.
    fn stop_following(&mut self, at: SegmentAt, error: &StoreError) {
        // Ask the leader to retry only if the whole disk is blocked, because that can end. If only this replica has
        // failed, for example in an fsync, it stays failed even when space returns.
        if error.is_shortage() && self.replicas.store.health().write_error_of(at.uid.partition_id).is_some() {
            self.following.remove(&at.uid);
            Message::Later { at }.encode(&mut self.out);
        } else {
            tracing::warn!(segment = %at.uid, %error, "failed to append replicated batches");
            self.drop_segment(at, Epoch::NONE);
        }
    }

    fn drop_segment(&mut self, at: SegmentAt, fence_epoch: Epoch) {
        self.following.remove(&at.uid);
        self.reject(at, fence_epoch);
    }

    fn reject(&mut self, at: SegmentAt, fence_epoch: Epoch) {
        Message::Rejected { at, fence_epoch }.encode(&mut self.out);
    }

    fn acknowledge(&mut self) {
        for (at, stored) in self.outbox.take() {
            Message::Stored { at, stored }.encode(&mut self.out);

            // Report a failed write now. The leader may send no further batch until this one is committed, and would
            // take this follower's work on other segments for progress.
            let following = self.following.get(&at.uid).filter(|following| following.at == at);
            if let Some(error) = following.and_then(|following| following.replica.segment.failure()) {
                self.stop_following(at, &error);
            }
        }
        for at in self.outbox.take_consumed() {
            Message::HasConsumers { at }.encode(&mut self.out);
        }
    }
}

/// Returns true if the metadata shows the segment as sealed or deleted, so that a leader may no longer open it here. A
/// replica that is already open still accepts batches below the sealed end, which the store checks.
fn is_over(state: &State, uid: SegmentUid) -> bool {
    let Some(partition) = state.partition_by_id(uid.partition_id) else {
        // A partition's id is the number of the command that created it. If this node has applied that command, the
        // partition was deleted. Otherwise the partition is new, and this node's metadata is behind the leader's.
        return state.has_assigned(uid.partition_id);
    };
    if uid.number > partition.last().number {
        return false;
    }
    partition.segments.by_number(uid.number).is_none_or(SegmentInfo::is_sealed)
}
