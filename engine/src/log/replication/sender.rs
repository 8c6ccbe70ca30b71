//! The stream to a node that keeps copies of segments which this node leads. One task connects, receives acknowledgements,
//! and sends whatever those who bring a batch have not sent themselves ([`crate::log::replication::queue`]).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::AsyncWriteExt;
use tokio::time::Instant;
use walrus_common::platform::lock::lock;
use walrus_common::platform::net::TcpStream;
use walrus_common::platform::{exec, net};
use walrus_metadata::Metadata;
use walrus_peer::{DataConnection, Peers};

use super::leader::{LedSegments, Next};
use super::messages::{Message, Purpose, next_message};
use super::queue::{Item, ReplicaQueue};
use super::send_buffer::ROUND_BYTES;
use crate::shutdown::Shutdown;

/// Bytes read for a laggard at once.
const LAGGARD_BYTES: usize = 512 << 10;
/// A commit that no batch carries is told after this time. Readers at the tail ask the leader, so it may be long.
const COMMIT_DELAY: Duration = Duration::from_millis(50);
/// Ping the other node after this much silence ...
pub const PING_AFTER: Duration = Duration::from_millis(500);
/// ... and after so long the connection is made anew: packets that a partition took may be sent
/// again only after minutes.
const SILENCE_MAX: Duration = Duration::from_secs(5);
const _: () = assert!(PING_AFTER.as_millis() < SILENCE_MAX.as_millis());
/// Before a copy is asked anew where it is, when it could not be opened, or could not be fed.
const ASK_AGAIN: Duration = Duration::from_secs(1);
/// Pauses between attempts to connect, doubling.
const RECONNECT_MIN: Duration = Duration::from_millis(20);
const RECONNECT_MAX: Duration = Duration::from_millis(100);
/// Bytes of acknowledgements read at once.
const READ_BYTES: usize = 64 << 10;

/// The sending side of the stream to one node.
pub struct Sender {
    /// What is to be sent.
    pub queue: Arc<ReplicaQueue>,
    /// Segments that this node leads.
    pub led: Arc<LedSegments>,
    /// Connections to other nodes.
    pub peers: Peers,
    /// Who belongs to the cluster.
    pub metadata: Metadata,
    /// When to stop.
    pub shutdown: Shutdown,
}

impl Sender {
    /// Connects, again and again, and serves the stream, until the broker stops.
    pub async fn run(self) {
        let stopping = self.shutdown.stopping();
        tokio::pin!(stopping);
        let mut pause = RECONNECT_MIN;
        loop {
            let served = async {
                let node_id = self.queue.node_id();
                if !self.metadata.view(|state| state.nodes.contains_key(&node_id)) {
                    // It has left, and another cluster may begin at its address, which would be taken for this one.
                    return RECONNECT_MAX;
                }
                match self.peers.connect_data(node_id).await {
                    Ok(connection) => {
                        let error = self.serve(connection).await.err();
                        tracing::debug!(node = node_id, ?error, "the stream to a replica ended");
                        RECONNECT_MIN
                    }
                    Err(error) => {
                        tracing::debug!(node = node_id, %error, "a replica cannot be reached");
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
        stream.write_u8(Purpose::Replicate as u8).await?;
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
        let mut looked_at = Instant::now();
        loop {
            if looked_at.elapsed() >= PING_AFTER {
                looked_at = Instant::now();
                if self.peers.generation(node_id) > generation {
                    // Another data directory has taken the place of the one there.
                    return Err(io::ErrorKind::NotConnected.into());
                }
            }
            if lock(&self.queue.waiting).to_ask.is_empty() {
                asking_due = None;
            } else if *asking_due.get_or_insert_with(|| Instant::now() + ASK_AGAIN) <= Instant::now() {
                self.ask_again();
                asking_due = None;
            }
            if lock(&self.queue.waiting).commits.is_empty() {
                commits_due = None;
            } else if *commits_due.get_or_insert_with(|| Instant::now() + COMMIT_DELAY) <= Instant::now() {
                // Also on a stream that never falls silent.
                self.tell_commits();
                commits_due = None;
            }
            self.feed_laggards().await;
            let sent_all = self.queue.send()?;
            if self.read(&stream, &mut input)? {
                heard_at = Instant::now();
                pinged = false;
            }
            if heard_at.elapsed() >= SILENCE_MAX {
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
                () = tokio::time::sleep_until(heard_at + if pinged { SILENCE_MAX } else { PING_AFTER }) => {
                    if !std::mem::replace(&mut pinged, true) {
                        self.queue.push_message(&Message::Ping);
                    }
                }
            }
        }
    }

    /// Gives each laggard a turn, as long as there is room.
    async fn feed_laggards(&self) {
        let turns = lock(&self.queue.waiting).laggards.len();
        for _ in 0..turns {
            if self.queue.waiting_bytes() >= ROUND_BYTES {
                // There is something to send, so this is called again.
                return;
            }
            self.feed_laggard().await;
        }
    }

    /// Reads some of a laggard's file for it.
    async fn feed_laggard(&self) {
        let Some(uid) = lock(&self.queue.waiting).laggards.pop_front() else { return };
        let Some((segment, leading)) = self.led.get(uid) else { return };
        let Next::From(from) = leading.next_for(self.queue.node_id()) else { return };
        let reader = segment.clone();
        let read = exec::spawn_blocking(move || reader.read_batches(from, LAGGARD_BYTES)).await;
        let raw = match read {
            Ok(Ok(raw)) => raw,
            Ok(Err(error)) => {
                tracing::error!(segment = %uid, node = self.queue.node_id(), %error, "a replica cannot be fed now");
                lock(&self.queue.waiting).to_ask.insert(uid);
                return;
            }
            Err(_) => return,
        };
        let mut again = true;
        if raw.bytes.is_empty() {
            // The next batch is being written; its completion wakes this task.
            lock(&self.queue.waiting).laggards.push_back(uid);
            return;
        } else if raw.base_index <= from {
            self.queue.push(Item::Stored { segment, at: leading.at, batches: raw.bytes });
            again = leading.fed(self.queue.node_id(), from, raw.end_index);
        }
        if again {
            self.queue.push_laggard(uid);
        }
    }

    /// Asks copies that could not go on where they are. Those of segments that were sealed meanwhile are the
    /// business of repairs.
    fn ask_again(&self) {
        let to_ask = std::mem::take(&mut lock(&self.queue.waiting).to_ask);
        for (segment, leading) in to_ask.into_iter().filter_map(|uid| self.led.get(uid)) {
            leading.reconnected(&segment, self.queue.node_id());
        }
    }

    /// Tells the commits that no batch has carried meanwhile.
    fn tell_commits(&self) {
        let commits = std::mem::take(&mut lock(&self.queue.waiting).commits);
        let mut bytes = Vec::new();
        for at in commits {
            if let Some((segment, leading)) = self.led.get(at.uid)
                && leading.take_commit_due(self.queue.node_id())
            {
                Message::Commit { at, committed: segment.committed() }.encode(&mut bytes);
            }
        }
        if !bytes.is_empty() {
            self.queue.push(Item::Message(bytes));
        }
    }

    /// Reads all acknowledgements that are there; false if there are none.
    fn read(&self, stream: &TcpStream, input: &mut BytesMut) -> io::Result<bool> {
        let mut any = false;
        loop {
            input.reserve(READ_BYTES);
            let all = match net::read_into(stream, input) {
                Ok((0, _)) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok((_, all)) => all,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(any),
                Err(error) => return Err(error),
            };
            any = true;
            while let Some(message) = next_message(input).map_err(io::Error::other)? {
                self.handle(&message);
            }
            if all {
                return Ok(true);
            }
        }
    }

    fn handle(&self, message: &Message) {
        let (Message::Stored { at, .. }
        | Message::Position { at, .. }
        | Message::Refused { at, .. }
        | Message::Later { at }) = *message
        else {
            return;
        };
        let Some((segment, leading)) = self.led.get(at.uid).filter(|(_, leading)| leading.at == at) else { return };
        match *message {
            Message::Stored { stored, .. } => {
                if let Some((length, token)) = leading.stored(&segment, self.queue.node_id(), stored) {
                    self.queue.push_message(&Message::Whole { at, length, token });
                }
            }
            Message::Position { next, token, .. } => leading.position(self.queue.node_id(), next, token),
            Message::Refused { promised, .. } => {
                tracing::info!(segment = %at.uid, node = self.queue.node_id(), promised, "a replica refuses this leader's records");
                if promised == 0 {
                    leading.failed(self.queue.node_id());
                } else {
                    leading.refused(self.queue.node_id());
                }
            }
            Message::Later { .. } => {
                leading.refused(self.queue.node_id());
                lock(&self.queue.waiting).to_ask.insert(at.uid);
            }
            _ => {}
        }
    }
}
