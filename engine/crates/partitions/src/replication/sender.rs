//! The task that maintains the replication stream to one follower node. It connects, receives acknowledgements, and
//! sends what the appending threads have left in the [queue](super::queue).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use tokio::time::Instant;
use walrus_common::platform::net::limit_unsent;
use walrus_common::types::Epoch;
use walrus_context::shutdown::Shutdown;
use walrus_peer::load::LoadMeter;
use walrus_peer::service::Purpose;
use walrus_peer::{DataConnection, Peers};
use walrus_raft::Metadata;
use walrus_security::Stream;

use super::leader::LedSegments;
use super::messages::{Message, next_message};
use super::queue::{Item, ReplicaQueue};

/// Delay before a high watermark is sent in a message of its own, if no batch has carried it by then. It can be long,
/// because a follower that has consumers gets each high watermark at once instead.
const COMMIT_DELAY: Duration = Duration::from_millis(50);
/// Idle time after which the follower is pinged.
pub(crate) const PING_AFTER: Duration = Duration::from_secs(2);
/// Minimum interval between checks of whether the follower's data directory was replaced.
const GENERATION_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Idle time after which the sender reconnects. After a network partition, TCP can take minutes to retransmit.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
const _: () = assert!(PING_AFTER.as_millis() < IDLE_TIMEOUT.as_millis());
/// Delay before a follower's position is requested again after a transient failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Bounds of the exponential reconnect backoff.
const RECONNECT_MIN: Duration = Duration::from_millis(20);
const RECONNECT_MAX: Duration = Duration::from_millis(100);
/// Number of bytes per socket read.
const READ_BYTES: usize = 64 << 10;

/// The leader's side of the replication stream to one node.
pub struct Sender {
    pub queue: Arc<ReplicaQueue>,
    pub led: Arc<LedSegments>,
    pub peers: Peers,
    pub metadata: Metadata,
    pub shutdown: Shutdown,
}

impl Sender {
    /// Starts the sender's task. It is spawned here so that it is compiled and optimised in this crate, and not in the
    /// caller's.
    pub fn spawn(self) {
        tokio::spawn(self.run());
    }

    /// Serves the stream, reconnecting as needed, until the broker stops.
    pub(super) async fn run(self) {
        let stopping = self.shutdown.stopping();
        tokio::pin!(stopping);
        let mut pause = RECONNECT_MIN;
        loop {
            let served = async {
                let node_id = self.queue.node_id();
                if !self.metadata.view(|state| state.nodes.contains_key(&node_id)) {
                    // The node has left the cluster. Do not connect, because another cluster may reuse its address.
                    return RECONNECT_MAX;
                }
                match self.peers.connect_data(node_id).await {
                    Ok(connection) => {
                        let error = self.serve(connection).await.err();
                        tracing::debug!(node = %node_id, ?error, "the replication stream ended");
                        self.peers.record_lost_connection(node_id);
                        RECONNECT_MIN
                    }
                    Err(error) => {
                        tracing::debug!(node = %node_id, %error, "failed to connect to a follower");
                        (2 * pause).min(RECONNECT_MAX)
                    }
                }
            };
            tokio::select! {
                next = served => pause = next,
                () = &mut stopping => return,
            }

            self.queue.disconnect();
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = &mut stopping => return,
            }
        }
    }

    async fn serve(&self, connection: DataConnection) -> io::Result<()> {
        let DataConnection { node_id, generation, mut stream, .. } = connection;
        stream.set_nodelay(true)?;
        limit_unsent(stream.socket());
        stream.send(&[Purpose::Replicate as u8]).await?;

        let stream = Arc::new(stream);
        self.queue.connect(&stream);
        for (segment, leading) in self.led.all() {
            leading.reconnected(&segment, self.queue.node_id());
        }

        let mut input = BytesMut::with_capacity(READ_BYTES);
        let mut heard_at = Instant::now();
        let mut pinged = false;
        let mut commits_due = None;
        let mut asking_due = None;
        let mut checked_at = Instant::now();
        let mut meter = LoadMeter::new(self.peers.clone(), node_id);
        let mut metered_bytes = self.queue.sent_bytes();
        loop {
            if checked_at.elapsed() >= GENERATION_CHECK_INTERVAL {
                checked_at = Instant::now();
                if self.peers.generation(node_id) > generation {
                    // The node has rejoined with a new data directory.
                    return Err(io::ErrorKind::NotConnected.into());
                }
            }

            if self.queue.waiting.lock().to_ask.is_empty() {
                asking_due = None;
            } else if *asking_due.get_or_insert_with(|| Instant::now() + RETRY_DELAY) <= Instant::now() {
                self.ask_again();
                asking_due = None;
            }

            if self.queue.waiting.lock().commits.is_empty() {
                commits_due = None;
            } else if *commits_due.get_or_insert_with(|| Instant::now() + COMMIT_DELAY) <= Instant::now() {
                // The deadline is checked on every iteration, and not only when its timer fires. On a busy stream,
                // other branches of the `select!` below could keep winning over the timer.
                self.send_commits();
                commits_due = None;
            }

            self.catch_up_lagging().await;
            let sent_all = self.queue.send()?;
            let sent_bytes = self.queue.sent_bytes();
            meter.add(&stream, sent_bytes - std::mem::replace(&mut metered_bytes, sent_bytes));

            if self.read(&stream, &mut input)? {
                heard_at = Instant::now();
                pinged = false;
            }
            let idle_timeout = self.peers.backoff().scale(IDLE_TIMEOUT);
            if heard_at.elapsed() >= idle_timeout {
                return Err(io::ErrorKind::TimedOut.into());
            }

            let due = self.queue.due();
            tokio::select! {
                ready = stream.readable() => ready?,
                ready = stream.writable(), if !sent_all => ready?,
                () = self.queue.wake.notified() => {}
                () = tokio::time::sleep_until(due.unwrap_or(heard_at)), if due.is_some() && sent_all => {}
                () = tokio::time::sleep_until(commits_due.unwrap_or(heard_at)), if commits_due.is_some() => {}
                () = tokio::time::sleep_until(asking_due.unwrap_or(heard_at)), if asking_due.is_some() => {}
                () = tokio::time::sleep_until(heard_at + if pinged { idle_timeout } else { PING_AFTER }) => {
                    if !std::mem::replace(&mut pinged, true) {
                        self.queue.push_message(&Message::Ping);
                    }
                }
            }
        }
    }

    /// Requests the follower's position again for segments that had a transient failure. Segments that are no longer
    /// led here are left to repair.
    fn ask_again(&self) {
        let to_ask = std::mem::take(&mut self.queue.waiting.lock().to_ask);
        for (segment, leading) in to_ask.into_iter().filter_map(|uid| self.led.get(uid)) {
            leading.reconnected(&segment, self.queue.node_id());
        }
    }

    /// Sends the high watermarks that no batch has carried. One may pass the `Open` of its segment, and be ignored. It
    /// then also passes the segment's batches, which carry the high watermark as of when they leave the queue.
    fn send_commits(&self) {
        let commits = std::mem::take(&mut self.queue.waiting.lock().commits);
        let mut bytes = Vec::new();
        for at in commits {
            if let Some((segment, leading)) = self.led.get(at.uid)
                && leading.take_commit_due(self.queue.node_id())
            {
                Message::Commit { at, committed: segment.committed() }.encode(&mut bytes);
            }
        }
        if !bytes.is_empty() {
            self.queue.push(Item::Message(None, bytes));
        }
    }

    /// Handles all responses that are available on the socket. Returns false if there were none.
    fn read(&self, stream: &Stream, input: &mut BytesMut) -> io::Result<bool> {
        let mut any = false;
        loop {
            input.reserve(READ_BYTES);
            let all = match stream.read_into(input) {
                Ok((0, _)) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok((_, all)) => all,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(any),
                Err(error) => return Err(error),
            };
            any = true;

            let mut has_progressed = false;
            while let Some(message) = next_message(input).map_err(io::Error::other)? {
                has_progressed |= matches!(message, Message::Stored { .. });
                self.handle(&message);
            }
            if has_progressed {
                self.queue.record_progress(Instant::now());
            }
            if all {
                return Ok(true);
            }
        }
    }

    fn handle(&self, message: &Message) {
        let (Message::Stored { at, .. }
        | Message::Position { at, .. }
        | Message::Rejected { at, .. }
        | Message::Later { at }
        | Message::HasConsumers { at }) = *message
        else {
            return;
        };

        let Some((segment, leading)) = self.led.get(at.uid).filter(|(_, leading)| leading.at == at) else { return };
        match *message {
            Message::Stored { stored, .. } => {
                if let Some((length, token)) = leading.on_acknowledged(&segment, self.queue.node_id(), stored) {
                    self.queue.push_message(&Message::ClearSuspect { at, length, token });
                }
            }
            Message::Position { next, token, .. } => leading.on_position(self.queue.node_id(), next, token),
            Message::Rejected { fence_epoch, .. } => {
                tracing::info!(
                    segment = %at.uid, node = %self.queue.node_id(), %fence_epoch,
                    "a follower rejected this leader's batches"
                );
                if fence_epoch == Epoch::NONE {
                    leading.on_replica_failed(self.queue.node_id());
                } else {
                    leading.pause_follower(self.queue.node_id());
                }
            }
            Message::HasConsumers { .. } => leading.on_has_consumers(&segment, self.queue.node_id()),
            Message::Later { .. } => {
                leading.pause_follower(self.queue.node_id());
                self.queue.waiting.lock().to_ask.insert(at.uid);
            }
            _ => {}
        }
    }
}
