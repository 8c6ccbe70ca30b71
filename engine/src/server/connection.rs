//! One connection, whatever protocol is spoken on it: reads, sends what is owed in the order of the requests, and keeps
//! the deadlines.
//!
//! The connection's memory is bounded whatever the client does, and a client that neither sends nor takes what it should
//! is cut off at a deadline.

use std::future::{Future, poll_fn};
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::{Instant, Sleep};
use walrus_common::platform::net::{TcpStream, reset_on_close};

use super::input::{Filled, Input};
use super::output::Output;
use super::reply_memory::ReplyMemory;
use crate::broker::{Broker, POOL_PATIENCE, TRY_AGAIN};
use crate::error::{BrokerError, ErrorKind};
use crate::log::Log;
use crate::log::append::Blocked;
use crate::log::lifecycle::producer_replay::learn;
use crate::log::partition::Partition;

/// Pause before something is tried again for which there was no memory.
const MEMORY_PAUSE: Duration = Duration::from_millis(10);
/// A client has the time of a frame for each piece of this size: a large one may come over a slow link.
const STRIDE_BYTES: usize = 4 << 20;
/// How long a client may take to read its last replies.
const FAREWELL_TIME: Duration = Duration::from_secs(1);

/// Why a connection ends.
#[derive(Debug)]
pub(super) enum Close {
    /// The socket failed, or a reply that has started cannot be completed.
    Io,
    /// A deadline passed that the client should have met; it is not told.
    Deadline,
    /// The stream cannot be trusted any more; the client is told why.
    Refused(BrokerError),
    /// This node is isolated, and the client must move to another one. See [`crate::server::gate`].
    Isolated,
}

impl From<io::Error> for Close {
    fn from(_: io::Error) -> Self {
        Close::Io
    }
}

/// Who has ended it, without a fault.
pub(super) enum End {
    /// The client has finished sending.
    Client,
    /// The broker stops.
    Stop,
}

/// What comes next.
pub(super) enum Event {
    /// So many bytes were read.
    Data {
        /// How many.
        bytes: usize,
    },
    /// Nothing is there at the moment.
    Idle,
    /// Nothing more will come.
    End(End),
}

/// The replies that a connection owes for requests it has taken, in their order.
pub(super) trait PendingResponses: Default {
    /// Nothing is owed.
    fn is_empty(&self) -> bool;
    /// So much is owed that no more should be read from the connection.
    fn is_full(&self) -> bool;
    /// Writes the replies of everything at the front that is settled. Ready when nothing is owed.
    fn poll_answer(&mut self, cx: &mut Context<'_>, log: &Arc<Log>, out: &mut Vec<u8>) -> Poll<()>;
    /// Gives memory back while the connection is idle.
    fn park(&mut self);
}

/// What was read before it was known which protocol the client speaks.
pub(super) struct Opening {
    /// The first bytes.
    pub bytes: Vec<u8>,
    /// When the first one came.
    pub since: Instant,
}

/// The state of one connection. Its task is the only one that touches it.
pub(super) struct Channel<O> {
    stream: TcpStream,
    pub(super) broker: Arc<Broker>,
    input: Input,
    pub(super) output: Output,
    pub(super) pending_responses: O,
    /// Bytes that the unfinished frame at the front of the input lacks.
    pub(super) missing: usize,
    /// When the unfinished frame began, or had its last [`STRIDE_BYTES`].
    frame_since: Option<Instant>,
    /// How much of it there was then.
    frame_bytes: usize,
    last_request: Instant,
    /// A request is being carried out, so the client need not do anything.
    serving: bool,
    /// The client may take its time for a reply while others do not lack memory.
    pub(super) is_patient: bool,
    alarm: Pin<Box<Sleep>>,
}

impl<O: PendingResponses> Channel<O> {
    pub(super) fn new(stream: TcpStream, broker: Arc<Broker>, opening: Opening) -> Self {
        let idle = Duration::from_millis(broker.log.config.idle_timeout_ms);
        Channel {
            stream,
            input: Input::of(opening.bytes),
            output: Output::default(),
            pending_responses: O::default(),
            missing: 0,
            frame_since: Some(opening.since),
            frame_bytes: 0,
            last_request: Instant::now(),
            serving: false,
            is_patient: false,
            alarm: Box::pin(tokio::time::sleep(idle)),
            broker,
        }
    }

    /// From where the client connects; `None` if it has gone meanwhile.
    pub(super) fn client_address(&self) -> Option<IpAddr> {
        self.stream.peer_addr().ok().map(|address| address.ip().to_canonical())
    }

    /// Waits for what comes next, and sends replies meanwhile: at first only if there is nothing to read, if it is in a
    /// `hurry`, which it then no longer is.
    pub(super) async fn next(
        &mut self,
        mut stopping: Pin<&mut impl Future<Output = ()>>,
        hurry: &mut bool,
    ) -> Result<Event, Close> {
        // Short at first: the rest of a fast client's frame arrives within a millisecond or two.
        let mut pause = Duration::from_millis(1);
        loop {
            if !poll_fn(|cx| self.poll_readable(cx, stopping.as_mut(), hurry)).await? {
                return Ok(Event::End(End::Stop));
            }
            match self.input.fill(&self.stream, &self.broker.buffers, self.missing)? {
                Filled::Data { bytes } => {
                    self.broker.counters.bytes_in.fetch_add(bytes as u64, Ordering::Relaxed);
                    return Ok(Event::Data { bytes });
                }
                Filled::WouldBlock => {
                    self.park();
                    return Ok(Event::Idle);
                }
                Filled::NoMemory => {
                    self.forgive_waiting();
                    self.settling(Box::pin(tokio::time::sleep(pause))).await?;
                    pause = (2 * pause).min(MEMORY_PAUSE);
                }
                Filled::End => return Ok(Event::End(End::Client)),
            }
        }
    }

    /// Ready with true once there is something to read, with false when the broker stops.
    fn poll_readable(
        &mut self,
        cx: &mut Context<'_>,
        stopping: Pin<&mut impl Future<Output = ()>>,
        hurry: &mut bool,
    ) -> Poll<Result<bool, Close>> {
        if *hurry && self.may_read() && self.poll_input(cx)?.is_ready() {
            return Poll::Ready(Ok(true));
        }
        *hurry = false;
        if !self.may_read() {
            // Before the clock is looked at.
            self.forgive_waiting();
        }
        self.poll_replies(cx)?;
        if stopping.poll(cx).is_ready() {
            return Poll::Ready(Ok(false));
        }
        let may_read = self.may_read();
        if may_read && self.poll_input(cx)?.is_ready() {
            return Poll::Ready(Ok(true));
        }
        if !may_read {
            self.forgive_waiting();
        }
        Poll::Pending
    }

    /// A client is not late with the rest of its frame while the broker does not read.
    fn forgive_waiting(&mut self) {
        if self.frame_since.is_some() {
            self.frame_since = Some(Instant::now());
        }
    }

    /// Ready once [`Input::fill`] has something to say, be it that there is nothing at the moment.
    fn poll_input(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.input.took_all() { Poll::Ready(Ok(())) } else { self.stream.poll_read_ready(cx) }
    }

    /// Is there room for the replies to more requests?
    fn may_read(&self) -> bool {
        !self.pending_responses.is_full() && !self.output.is_full()
    }

    /// Answers what is settled, sends what the client takes, and looks at the clock.
    fn poll_replies(&mut self, cx: &mut Context<'_>) -> Result<(), Close> {
        // Pending or ready: in both cases everything possible is done and the task is registered.
        let _ = self.pending_responses.poll_answer(cx, &self.broker.log, &mut self.output.small);
        if let Poll::Ready(sent) = self.output.poll_send(&self.stream, cx, &self.broker.replies) {
            sent?;
        }
        let sent_bytes = self.output.take_sent();
        if sent_bytes > 0 {
            self.broker.counters.bytes_out.fetch_add(sent_bytes, Ordering::Relaxed);
        }
        self.check_deadline(cx)
    }

    fn check_deadline(&mut self, cx: &mut Context<'_>) -> Result<(), Close> {
        let Some(deadline) = self.deadline() else { return Ok(()) };
        // Later deadlines leave the alarm alone: it is set anew when it goes off.
        if deadline < self.alarm.deadline() {
            self.alarm.as_mut().reset(deadline);
        }
        while self.alarm.as_mut().poll(cx).is_ready() {
            if deadline <= Instant::now() {
                self.broker.counters.deadlines_missed.fetch_add(1, Ordering::Relaxed);
                return Err(self.missed());
            }
            self.alarm.as_mut().reset(deadline);
        }
        Ok(())
    }

    /// The next moment at which the client must have done something.
    fn deadline(&self) -> Option<Instant> {
        let frame = Duration::from_millis(self.broker.log.config.frame_timeout_ms);
        let idle = Duration::from_millis(self.broker.log.config.idle_timeout_ms);
        let unsent = self.output.blocked_since().map(|since| {
            if self.is_patient && !self.broker.replies.is_scarce() {
                // There will be another look.
                (Instant::now() + frame).min(since + idle)
            } else {
                since + frame
            }
        });
        let unfinished = self.frame_since.filter(|_| !self.serving).map(|since| since + frame);
        let quiet = (!self.serving && self.pending_responses.is_empty()).then_some(self.last_request + idle);
        [unsent, unfinished, quiet].into_iter().flatten().min()
    }

    #[cold]
    fn missed(&self) -> Close {
        if self.frame_since.is_some() && self.output.blocked_since().is_none() {
            let text = format!("the frame was not complete within {} ms", self.broker.log.config.frame_timeout_ms);
            return Close::Refused(BrokerError::new(ErrorKind::BadRequest, text));
        }
        Close::Deadline
    }

    /// Takes out what was read, so that requests can borrow from it while the rest changes. To be given back to
    /// [`Channel::handled`].
    pub(super) fn take_input(&mut self) -> Input {
        self.serving = true;
        std::mem::take(&mut self.input)
    }

    /// What is left in `input` waits for more. `frames`: there were whole ones, and they were handled.
    pub(super) fn handled(&mut self, input: Input, frames: bool) {
        self.serving = false;
        self.input = input;
        let bytes = self.input.bytes().len();
        if bytes == 0 {
            self.frame_since = None;
        } else if frames || self.frame_since.is_none() || bytes >= self.frame_bytes + STRIDE_BYTES {
            self.frame_since = Some(Instant::now());
            self.frame_bytes = bytes;
        }
        if frames {
            self.last_request = Instant::now();
        }
    }

    /// Waits for something while replies go on being sent.
    pub(super) async fn settling<F: Future + Unpin>(&mut self, mut future: F) -> Result<F::Output, Close> {
        poll_fn(|cx| {
            self.poll_replies(cx)?;
            Pin::new(&mut future).poll(cx).map(Ok)
        })
        .await
    }

    /// Waits until nothing is owed any more.
    pub(super) async fn settle(&mut self) -> Result<(), Close> {
        if self.pending_responses.is_empty() {
            return Ok(());
        }
        poll_fn(|cx| {
            self.poll_replies(cx)?;
            if self.pending_responses.is_empty() { Poll::Ready(Ok(())) } else { Poll::Pending }
        })
        .await
    }

    /// Waits until everything is answered and the client has taken it.
    pub(super) async fn settle_and_send(&mut self) -> Result<(), Close> {
        poll_fn(|cx| {
            self.poll_replies(cx)?;
            if self.pending_responses.is_empty() && self.output.is_empty() {
                Poll::Ready(Ok(()))
            } else {
                Poll::Pending
            }
        })
        .await
    }

    /// Waits until there is room for more replies.
    pub(super) async fn make_room(&mut self) -> Result<(), Close> {
        if self.may_read() {
            return Ok(());
        }
        poll_fn(|cx| {
            self.poll_replies(cx)?;
            if self.may_read() { Poll::Ready(Ok(())) } else { Poll::Pending }
        })
        .await
    }

    /// Makes room for a reply of so many bytes: others give memory back as their clients take their replies.
    pub(super) async fn wait_for_memory(
        &mut self,
        memory: &mut ReplyMemory,
        bytes: usize,
    ) -> Result<Result<(), BrokerError>, Close> {
        // A request that waits for memory must not hold any that others wait for.
        *memory = ReplyMemory::default();
        let deadline = Instant::now() + Duration::from_millis(self.broker.log.config.write_wait_ms);
        loop {
            let grown = memory.grow(&self.broker, bytes);
            if grown.is_ok() || Instant::now() >= deadline || self.broker.log.shutdown.is_stopping() {
                return Ok(grown);
            }
            self.settling(Box::pin(tokio::time::sleep(MEMORY_PAUSE))).await?;
        }
    }

    /// Waits until an append may be tried again.
    #[cold]
    pub(super) async fn unblock(
        &mut self,
        topic: &Arc<Partition>,
        blocked: Blocked,
    ) -> Result<Result<(), BrokerError>, Close> {
        let limit = Duration::from_millis(self.broker.log.config.write_wait_ms);
        match blocked {
            Blocked::NoLease | Blocked::RollingOver | Blocked::OtherSegment if self.broker.log.lease.is_isolated() => {
                Ok(Err(BrokerError::isolated()))
            }
            Blocked::Pool => {
                let store = self.broker.log.store.clone();
                let space = async move { tokio::time::timeout(POOL_PATIENCE, store.pool_available()).await };
                // Without space, too: another node may lead by now.
                let _ = self.settling(Box::pin(space)).await?;
                Ok(Ok(()))
            }
            Blocked::RollingOver | Blocked::OtherSegment => {
                let waited = self.settling(Box::pin(tokio::time::timeout(limit, topic.wait_writable()))).await?;
                Ok(waited.map_err(|_| BrokerError::no_leader_for_append()))
            }
            Blocked::NoLease => {
                let broker = Arc::clone(&self.broker);
                let led = topic.chain().route();
                let may_go_on = async move {
                    // Also if it runs again: the topics may not be in step with the metadata yet.
                    loop {
                        tokio::time::sleep(TRY_AGAIN).await;
                        let lease = &broker.log.lease;
                        if lease.is_valid() || lease.is_isolated() || topic.chain().route() != led {
                            return;
                        }
                    }
                };
                let waited = self.settling(Box::pin(tokio::time::timeout(limit, may_go_on))).await?;
                Ok(waited.map_err(|_| BrokerError::no_leader_for_append()))
            }
            Blocked::UnknownProducers => {
                let (broker, topic) = (Arc::clone(&self.broker), Arc::clone(topic));
                self.settling(Box::pin(async move { learn(&broker.log, &topic).await })).await
            }
            // The caller passes it on; nothing is to be waited for.
            Blocked::Elsewhere(_) => Ok(Ok(())),
            Blocked::Deleted => Ok(Err(BrokerError::unknown_topic(&topic.name))),
            Blocked::Refused(rejection) => Ok(Err(rejection)),
        }
    }

    /// Gives memory back before a wait for the client.
    fn park(&mut self) {
        self.input.park();
        self.output.park();
        self.pending_responses.park();
    }

    /// Ends it in order: what is owed is sent.
    pub(super) async fn end(&mut self, end: End) -> Result<(), Close> {
        self.settle_and_send().await?;
        match end {
            // An idle client has already read its replies, so there is nothing to wait for.
            End::Stop if self.last_request.elapsed() < FAREWELL_TIME => hang_up(&mut self.stream).await,
            End::Stop | End::Client => Ok(()),
        }
    }

    /// Ends the connection with a TCP reset. Unsent responses are discarded.
    pub(super) fn reset(self) {
        reset_on_close(&self.stream);
    }

    /// Ends it for a fault of the client, which may take what it is owed.
    pub(super) async fn farewell(&mut self) -> Result<(), Close> {
        self.frame_since = None;
        self.last_request = Instant::now();
        self.settle_and_send().await?;
        hang_up(&mut self.stream).await
    }
}

/// Lets a client read its last replies: closing a socket with unread data in it would take them away.
pub(super) async fn hang_up(stream: &mut TcpStream) -> Result<(), Close> {
    tokio::io::AsyncWriteExt::shutdown(stream).await?;
    let mut scratch = vec![0; 4096];
    let read_out =
        async { while tokio::io::AsyncReadExt::read(stream, &mut scratch).await.is_ok_and(|bytes| bytes > 0) {} };
    // Whether it left by itself or had to be cut off makes no difference.
    let _ = tokio::time::timeout(FAREWELL_TIME, read_out).await;
    Ok(())
}
