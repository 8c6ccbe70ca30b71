//! Control connections, which multiplex concurrent requests and replies between two nodes.
//!
//! ```text
//! frame   ┌────────┬─────┬──────────────────────┐
//!         │ length │ id  │ body                 │   little-endian; the length counts id and body,
//!         │ u32    │ u64 │ `length` − 8 bytes   │   the reply carries the id of its request
//!         └────────┴─────┴──────────────────────┘
//! ```

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::Instant;
use walrus_common::types::NodeId;
use walrus_security::Stream;
use walrus_security::tls::{ReadHalf, WriteHalf};

use crate::backoff::Backoff;
use crate::frame::FRAME_TIMEOUT;
use crate::handshake::{Hello, Purpose};
use crate::served::Entry;
use crate::{PeerError, Peers};

/// Maximum value of a frame's length field.
const FRAME_BYTES_MAX: usize = 64 << 20;
/// Size of a connection's read buffer, and maximum size of a join request.
const BUFFER_BYTES: usize = 16 << 10;
/// Size of a frame's header.
const FRAME_HEADER: usize = 12;
/// Maximum number of concurrent requests served per connection.
const REQUESTS_MAX: usize = 1024;
/// A connection is closed if replies are pending and nothing arrives for this long.
const IDLE_TIMEOUT: Duration = Duration::from_millis(1500);

/// Why a request got no reply.
#[derive(Debug, Clone, thiserror::Error)]
pub enum CallError {
    /// The request was never sent.
    #[error("{0}")]
    NotSent(PeerError),
    /// The request may have been executed.
    #[error("the connection was lost before the reply arrived")]
    Lost,
}

struct Call {
    body: Vec<u8>,
    reply: oneshot::Sender<Result<Vec<u8>, CallError>>,
}

/// The control connection to one node. It connects on demand and reconnects after a failure.
#[derive(Clone)]
pub struct Control {
    calls: mpsc::UnboundedSender<Call>,
    /// Number of connections that have ended.
    ended: watch::Receiver<u64>,
}

impl Control {
    /// Spawns the connection task on the current runtime. It runs until all clones are dropped.
    pub fn spawn(peers: Peers, node_id: NodeId) -> Self {
        let (calls, queue) = mpsc::unbounded_channel();
        let (ends, ended) = watch::channel(0);
        tokio::spawn(run(peers, node_id, queue, ends));
        Control { calls, ended }
    }

    /// Completes when the current connection, or the next one to be opened, ends.
    pub async fn lost(&self) {
        let mut ended = self.ended.clone();
        ended.mark_unchanged();
        // An error means that the task is gone, so no connection will end.
        if ended.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Sends a request and waits for the reply. Drop the future to stop waiting.
    pub async fn call(&self, body: Vec<u8>) -> Result<Vec<u8>, CallError> {
        let (reply, answer) = oneshot::channel();
        // Sending fails only if the runtime has shut down, and the reply channel then fails too.
        let _ = self.calls.send(Call { body, reply });
        answer.await.unwrap_or(Err(CallError::Lost))
    }
}

async fn run(peers: Peers, node_id: NodeId, mut calls: mpsc::UnboundedReceiver<Call>, ends: watch::Sender<u64>) {
    while let Some(call) = calls.recv().await {
        match peers.connect(node_id, Purpose::Control).await {
            Ok(connected) => {
                // Once the cluster's level is too high for the peer, the next handshake tells it so.
                let is_current = || {
                    peers.generation(node_id) <= connected.generation && peers.level().applied() <= connected.level_max
                };
                run_connection(connected.stream, call, &mut calls, peers.backoff(), is_current).await;
                peers.suspect(node_id);
                ends.send_modify(|ended| *ended += 1);
            }
            Err(error) => {
                let queued = std::iter::from_fn(|| calls.try_recv().ok());
                for call in std::iter::once(call).chain(queued) {
                    // The caller may have stopped waiting.
                    let _ = call.reply.send(Err(CallError::NotSent(error.clone())));
                }
            }
        }
    }
}

/// Sends one request on a dedicated connection and returns the reply.
pub async fn call_once(mut stream: Stream, body: &[u8]) -> io::Result<Vec<u8>> {
    stream.send(&frame(0, body)).await?;
    read_frame(&mut stream, FRAME_BYTES_MAX).await.map(|(_, body)| body)
}

/// Sends requests and dispatches replies until the connection fails, or the peer is replaced or outdated.
async fn run_connection(
    stream: Stream,
    first: Call,
    calls: &mut mpsc::UnboundedReceiver<Call>,
    backoff: &Backoff,
    is_current: impl Fn() -> bool,
) {
    let (read, mut write) = stream.into_split();
    let mut replies = read_frames(read);
    let mut pending: HashMap<u64, oneshot::Sender<Result<Vec<u8>, CallError>>> = HashMap::new();
    let mut last_received = Instant::now();
    let mut next = Some(first);

    for id in 0.. {
        let call = loop {
            if let Some(call) = next.take() {
                break Some(call);
            }
            let idle_at = last_received + backoff.scale(IDLE_TIMEOUT);
            tokio::select! {
                call = calls.recv() => break call,
                reply = replies.recv() => {
                    let Some((id, body)) = reply else { break None };
                    last_received = Instant::now();
                    if let Some(waiting) = pending.remove(&id) {
                        let _ = waiting.send(Ok(body));
                    }
                }
                // Abandoned requests count as pending too. Raft times out its requests much sooner, so a dead
                // connection would otherwise never be detected.
                () = tokio::time::sleep_until(idle_at), if !pending.is_empty() => break None,
            }
        };
        let Some(call) = call.filter(|_| is_current()) else { break };

        let sent = send_steadily(&mut write, &frame(id, &call.body), backoff.scale(IDLE_TIMEOUT)).await;
        // The replies to earlier requests were not read while a large one was sent, and its own cannot have come yet.
        if pending.is_empty() || call.body.len() > BUFFER_BYTES {
            last_received = Instant::now();
        }
        pending.insert(id, call.reply);
        if sent.is_err() {
            break;
        }
    }

    for (_, waiting) in pending {
        let _ = waiting.send(Err(CallError::Lost));
    }
}

/// Reads frames in a separate task, because `read_frame` is not cancel safe.
fn read_frames(read: ReadHalf) -> mpsc::Receiver<(u64, Vec<u8>)> {
    let (sender, frames) = mpsc::channel(REQUESTS_MAX);
    tokio::spawn(async move {
        let mut read = BufReader::with_capacity(BUFFER_BYTES, read);
        loop {
            tokio::select! {
                frame = read_frame(&mut read, FRAME_BYTES_MAX) => {
                    let Ok(frame) = frame else { return };
                    if sender.send(frame).await.is_err() {
                        return;
                    }
                }
                () = sender.closed() => return,
            }
        }
    });
    frames
}

fn frame(id: u64, body: &[u8]) -> Vec<u8> {
    let mut frame = Vec::with_capacity(FRAME_HEADER + body.len());
    frame.extend_from_slice(&((body.len() + 8) as u32).to_le_bytes());
    frame.extend_from_slice(&id.to_le_bytes());
    frame.extend_from_slice(body);
    frame
}

async fn read_frame(read: &mut (impl AsyncRead + Unpin), bytes_max: usize) -> io::Result<(u64, Vec<u8>)> {
    let length = read.read_u32_le().await? as usize;
    if !(8..=bytes_max).contains(&length) {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "a frame is too large or too small"));
    }
    let rest = async {
        let id = read.read_u64_le().await?;
        let body_bytes = length - 8;
        // The buffer grows with the bytes that arrive, not with those that were announced.
        let mut body = Vec::with_capacity(body_bytes.min(BUFFER_BYTES));
        if read.take(body_bytes as u64).read_to_end(&mut body).await? < body_bytes {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok((id, body))
    };
    tokio::time::timeout(FRAME_TIMEOUT, rest).await?
}

/// Writes and flushes a frame.
async fn send(write: &mut WriteHalf, frame: &[u8]) -> io::Result<()> {
    write.write_all(frame).await?;
    write.flush().await
}

/// Like [`send`], but fails once the connection takes nothing for `idle_timeout`.
async fn send_steadily(write: &mut WriteHalf, frame: &[u8], idle_timeout: Duration) -> io::Result<()> {
    for piece in frame.chunks(BUFFER_BYTES) {
        tokio::time::timeout(idle_timeout, send(write, piece)).await??;
    }
    Ok(())
}

/// A request from another node.
pub struct Incoming {
    /// The sender's hello.
    pub from: Arc<Hello>,
    pub body: Vec<u8>,
    pub reply: oneshot::Sender<Vec<u8>>,
}

/// Serves the one small request of a node that is not a member yet.
pub(crate) async fn serve_once(mut stream: Stream, from: Hello, requests: &mpsc::Sender<Incoming>) -> io::Result<()> {
    let (id, body) = read_frame(&mut stream, BUFFER_BYTES).await?;
    let (reply, answer) = oneshot::channel();
    // If the node is stopping, the request is dropped and `answer` fails.
    let _ = requests.send(Incoming { from: Arc::new(from), body, reply }).await;
    stream.send(&frame(id, &answer.await.map_err(io::Error::other)?)).await
}

/// Serves an accepted connection: forwards its requests to `requests` and writes the replies.
pub(crate) async fn serve(stream: Stream, from: Hello, requests: mpsc::Sender<Incoming>, entry: Entry) {
    let (read, mut write) = stream.into_split();
    let mut frames = read_frames(read);

    let (replies, mut outgoing) = mpsc::channel::<Vec<u8>>(REQUESTS_MAX);
    let writer = tokio::spawn(async move {
        while let Some(frame) = outgoing.recv().await {
            if send(&mut write, &frame).await.is_err() {
                return;
            }
        }
    });

    let from = Arc::new(from);
    let slots = Arc::new(Semaphore::new(REQUESTS_MAX));
    let dispatch = async {
        while let Some((id, body)) = frames.recv().await {
            entry.used();
            let Ok(slot) = Arc::clone(&slots).acquire_owned().await else { break };
            let (reply, answer) = oneshot::channel();
            if requests.send(Incoming { from: Arc::clone(&from), body, reply }).await.is_err() {
                break;
            }
            let replies = replies.clone();
            tokio::spawn(async move {
                if let Ok(body) = answer.await {
                    // The connection may have closed.
                    let _ = replies.send(frame(id, &body)).await;
                }
                drop(slot);
            });
        }
    };

    tokio::select! {
        biased;
        () = entry.evicted() => {}
        () = dispatch => {}
    }
    writer.abort();
}

#[cfg(all(test, not(feature = "sim")))]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_unfinished_frame_times_out() {
        let (mut near, mut far) = tokio::io::duplex(64);
        near.write_all(&frame(1, b"body")[..=FRAME_HEADER]).await.expect("fits");
        let error = read_frame(&mut far, FRAME_BYTES_MAX).await.expect_err("the rest never comes");
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn an_unresponsive_connection_is_closed_even_if_its_requests_were_abandoned() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let stream = tokio::net::TcpStream::connect(listener.local_addr().expect("bound")).await.expect("connects");
        let (_silent, _) = listener.accept().await.expect("accepts");
        let (calls, mut queue) = mpsc::unbounded_channel();
        let abandoned = || Call { body: vec![1], reply: oneshot::channel().0 };
        let backoff = Backoff::default();
        let callers = async {
            loop {
                let _ = calls.send(abandoned());
                tokio::time::sleep(IDLE_TIMEOUT / 30).await;
            }
        };
        tokio::select! {
            () = run_connection(stream.into(), abandoned(), &mut queue, &backoff, || true) => {}
            () = callers => {}
            () = tokio::time::sleep(2 * IDLE_TIMEOUT) => panic!("the idle connection was not closed"),
        }
    }
}
