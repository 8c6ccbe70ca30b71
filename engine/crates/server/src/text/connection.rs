//! The request loop of a text connection: parses frames, dispatches them and replies in request order.
//!
//! `PUT`, `APPEND` and `PING` are pipelined: they do not wait for one another. Any other request is a barrier. It runs
//! after all earlier requests have completed, and no later request starts before it has its reply.

use std::time::Duration;

use walrus_broker::Deliveries;
use walrus_broker::share_groups::TextWorker;
use walrus_client::protocol::{FrameError, Frames, Request, Verb, reply};
use walrus_common::records::PREFIX_BYTES;
use walrus_context::access::quotas::QuotaKind;
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_partitions::partition::cursors::SHARED_GROUP;

use super::authorize::authorize;
use super::metrics::count_requests;
use super::pending_acks::{PendingAcks, Started};
use super::put_batch::{Gathered, PutBatch};
use super::receipt::is_received;
use crate::connection::{Channel, Close, End, Event, PendingResponses};
use crate::input::Input;
use crate::login::Credentials;
use crate::reply_memory::SMALL_BYTES;

/// How long a stopping broker waits for a client's host to acknowledge the last replies of `GET`.
const STOP_RECEIPT_TIMEOUT: Duration = Duration::from_secs(1);

/// What follows the `PUT`s at the front of the input.
pub(super) enum Next<'a> {
    /// A partial frame that needs `missing` more bytes.
    Incomplete {
        missing: usize,
    },
    /// A `PUT` that needs a batch of its own. It has not been consumed.
    MoreWrites,
    Request(Request<'a>),
    Login(Credentials<'a>),
    BadRequest(BrokerError),
    BadFrame(BrokerError),
}

/// A text protocol connection, owned by its task.
pub(crate) struct Connection {
    pub(super) channel: Channel<PendingAcks>,
    pub(super) writes: PutBatch,
    pub(super) gathered: Gathered,
    /// One for each share group that the connection has joined.
    pub(super) workers: Vec<TextWorker>,
    pub(super) deliveries: Deliveries,
}

impl Connection {
    pub(crate) fn new(channel: Channel<PendingAcks>) -> Self {
        let writes = PutBatch::new(channel.broker.next_turn());
        Connection {
            channel,
            writes,
            gathered: Gathered::default(),
            workers: Vec::new(),
            deliveries: Deliveries::default(),
        }
    }

    /// Switches a new connection to [line mode](super::lines).
    pub(crate) fn with_lines(mut self, uses_lines: bool) -> Self {
        self.channel.pending_responses.uses_lines = uses_lines;
        self
    }

    pub(super) fn uses_lines(&self) -> bool {
        self.channel.pending_responses.uses_lines
    }

    /// Serves the client until it disconnects, violates the protocol or times out, or the broker shuts down.
    pub(crate) async fn run(mut self) -> Result<(), Close> {
        let served = tokio::select! {
            biased;
            () = self.channel.session.revoked() => Err(Close::Revoked),
            served = self.serve() => served,
        };
        if self.deliveries.may_be_unread() && !Box::pin(self.has_delivered(&served)).await {
            // Giving records back can take long, and must not delay the release of the locked ones.
            self.workers.clear();
            Box::pin(self.channel.broker.redeliver(std::mem::take(&mut self.deliveries))).await;
        }
        match served {
            Ok(end) => self.channel.end(end).await,
            Err(Close::Rejected(rejection)) => {
                self.channel.pending_responses.push_rejection(Started::now(None), rejection);
                Box::pin(self.channel.close_after_error()).await
            }
            Err(close) => Err(close),
        }
    }

    /// Sends the remaining replies of a connection that has ended. Returns true if the client has taken them all.
    async fn has_delivered(&mut self, served: &Result<End, Close>) -> bool {
        let is_sent = match served {
            Ok(_) => self.channel.drain_and_send().await.is_ok(),
            Err(Close::Rejected(_)) => {
                self.channel.restart_timeouts();
                self.channel.drain_and_send().await.is_ok()
            }
            Err(Close::Deadline) => self.channel.output.is_empty(),
            Err(_) => false,
        };
        let context = &self.channel.broker.context;
        let frame_timeout = Duration::from_millis(context.config.frame_timeout_ms);
        let timeout = if context.shutdown.is_stopping() { STOP_RECEIPT_TIMEOUT } else { frame_timeout };
        is_sent && is_received(&self.channel.stream, timeout).await
    }

    async fn serve(&mut self) -> Result<End, Close> {
        let mut stopping = Box::pin(self.channel.broker.context.shutdown.stopping());
        self.handle_input().await?;
        loop {
            let mut read_first = self.gathered.wants_more();
            let event = self.channel.next(stopping.as_mut(), &mut read_first).await?;
            if !read_first {
                self.gathered = Gathered::default();
            }
            match event {
                Event::Data { bytes } => {
                    self.gathered.bytes += bytes;
                    self.handle_input().await?;
                }
                Event::Idle => {
                    self.writes.release_memory();
                    if self.channel.output.is_empty() {
                        self.deliveries.note_idle();
                    }
                }
                Event::End(End::Client) if self.uses_lines() && self.channel.missing > 0 => {
                    let text = "the last line was not executed, because it does not end with a newline";
                    return Err(Close::Rejected(BrokerError::new(ErrorKind::BadRequest, text)));
                }
                Event::End(end) => return Ok(end),
            }
        }
    }

    async fn handle_input(&mut self) -> Result<(), Close> {
        let mut input = self.channel.take_input();
        let handled = self.handle_frames(&mut input).await;
        self.channel.restore_input(input, matches!(handled, Ok(true)));
        handled.map(drop)
    }

    /// Handles all complete frames. Returns true if there was at least one.
    async fn handle_frames(&mut self, input: &mut Input) -> Result<bool, Close> {
        let mut any = false;
        loop {
            self.channel.session.refresh();
            if any {
                self.channel.charge_time();
            }
            if self.channel.must_pause(QuotaKind::RequestTime) && !input.bytes().is_empty() {
                Box::pin(self.channel.pause(QuotaKind::RequestTime, input)).await?;
            }
            if self.must_pause_writes(input.bytes()) {
                Box::pin(self.channel.pause(QuotaKind::Produce, input)).await?;
            }

            let bytes = input.bytes();
            let (consumed, next) =
                if self.uses_lines() { self.collect_lines(bytes) } else { self.collect_writes(bytes) };
            if consumed > 0 {
                self.check_lifetime(&next)?;
                self.deliveries.note_request(!self.channel.output.is_empty());
                any = true;
            }

            if !self.writes.is_empty() || matches!(next, Next::Request(Request::Append { .. })) {
                self.channel.charge(QuotaKind::Produce, consumed);
            }
            if !self.writes.is_empty() {
                self.store_writes(bytes).await?;
            }

            match next {
                Next::Incomplete { missing } => {
                    self.channel.missing = missing;
                    input.consume(consumed);
                    if consumed > 0 && self.channel.meter.is_limited() {
                        // Go round once more, so that a quota pause begins now. The partial frame is still small enough
                        // for the stash, so the connection can release its read buffer during the pause.
                        continue;
                    }
                    return Ok(any);
                }
                Next::MoreWrites => {}
                Next::Request(request @ (Request::Fetch { .. } | Request::Take { .. })) => {
                    let body = request.to_string();
                    input.consume(consumed);
                    self.execute_without_buffer(body.as_bytes(), input).await?;
                    continue;
                }
                Next::Request(request @ Request::Get { topic, group }) => {
                    let group = group.unwrap_or(SHARED_GROUP);
                    if consumed < bytes.len()
                        || !self.channel.output.is_empty()
                        || !self.channel.pending_responses.is_empty()
                    {
                        self.deliveries.note_pipelining();
                    }
                    self.channel.drain().await?;
                    if let Err(rejection) = authorize(&self.channel.session, request) {
                        self.channel.pending_responses.push_rejection(Started::now(Some(Verb::Get)), rejection);
                    } else if !self.uses_lines()
                        && !self.channel.must_pause(QuotaKind::Consume)
                        && let Some((partition_id, offset, record)) =
                            self.channel.broker.try_next(topic, group, SMALL_BYTES)
                    {
                        self.deliveries.add(partition_id, group, offset);
                        reply::put_payload(&mut self.channel.output.small, &record);
                        self.channel.charge(QuotaKind::Consume, record.len());
                        count_requests(&self.channel.broker.counters, Some(Verb::Get), 1);
                    } else {
                        let body = request.to_string();
                        input.consume(consumed);
                        self.execute_without_buffer(body.as_bytes(), input).await?;
                        continue;
                    }
                }
                Next::Request(request) => self.handle_request(request).await?,
                Next::Login(credentials) => Box::pin(self.reauthenticate(credentials)).await?,
                Next::BadRequest(rejection) => {
                    self.channel.pending_responses.push_rejection(Started::now(None), rejection);
                }
                Next::BadFrame(rejection) => return Err(Close::Rejected(rejection)),
            }

            input.consume(consumed);
            self.channel.wait_for_capacity().await?;
        }
    }

    /// Returns true if the user is over its quota and the first request, which may be incomplete, may be a write.
    fn must_pause_writes(&mut self, bytes: &[u8]) -> bool {
        if !self.channel.must_pause(QuotaKind::Produce) {
            return false;
        }
        let body = bytes.get(if self.uses_lines() { 0 } else { PREFIX_BYTES }..).unwrap_or_default();
        let may_be = |verb: &[u8]| body.trim_ascii_start().iter().zip(verb).all(|(a, b)| a.eq_ignore_ascii_case(b));
        !body.is_empty() && (may_be(b"PUT") || may_be(b"APPEND"))
    }

    /// Collects the `PUT`s at the front of `bytes`. Returns the bytes consumed, including the frame in [`Next`].
    fn collect_writes<'a>(&mut self, bytes: &'a [u8]) -> (usize, Next<'a>) {
        let mut frames = Frames::new(bytes, self.channel.broker.context.config.max_frame_bytes);
        while let Some(frame) = frames.next() {
            let body = match frame {
                Ok(body) => body,
                Err(error) => return (frames.consumed(), Next::BadFrame(bad_frame(&error))),
            };
            match Request::parse(body) {
                Ok(Request::Put { topic, payload }) => {
                    // The payload is the end of the frame.
                    let end = frames.consumed();
                    if !self.writes.add(self.channel.broker.log.partitions(), topic, end - payload.len()..end) {
                        return (end - body.len() - PREFIX_BYTES, Next::MoreWrites);
                    }
                }
                Ok(request) => return (frames.consumed(), Next::Request(request)),
                Err(error) => {
                    let rejection = BrokerError::new(ErrorKind::BadRequest, error.to_string());
                    return (frames.consumed(), self.parse_login(body).unwrap_or(Next::BadRequest(rejection)));
                }
            }
        }
        (frames.consumed(), Next::Incomplete { missing: frames.missing() })
    }

    async fn handle_request(&mut self, request: Request<'_>) -> Result<(), Close> {
        match request {
            Request::Ping => {
                self.channel.pending_responses.push_ok();
                Ok(())
            }
            Request::Append { topic, records } => Box::pin(self.append(topic, records)).await,
            _ => self.barrier(request).await,
        }
    }

    /// Releases the read buffer, then executes a request that may wait a long time for records or memory. `body` is a
    /// copy of the request, which is already consumed from `input`.
    async fn execute_without_buffer(&mut self, body: &[u8], input: &mut Input) -> Result<(), Close> {
        input.release_memory();
        if self.channel.must_pause(QuotaKind::Consume) {
            Box::pin(self.channel.pause(QuotaKind::Consume, input)).await?;
        }
        // `body` was formatted from a valid request, so it parses.
        if let Ok(request) = Request::parse(body) {
            self.barrier(request).await?;
        }
        self.channel.wait_for_capacity().await
    }

    /// Executes a request after all earlier ones have completed.
    async fn barrier(&mut self, request: Request<'_>) -> Result<(), Close> {
        self.channel.drain().await?;
        match request {
            Request::Take { group, .. } | Request::Ack { group, .. } => {
                Box::pin(self.execute_as_member(request, group)).await
            }
            _ => Box::pin(self.execute(request)).await,
        }
    }
}

fn bad_frame(error: &FrameError) -> BrokerError {
    let code = match error {
        FrameError::Empty => ErrorKind::BadRequest,
        FrameError::TooLarge { .. } => ErrorKind::FrameTooLarge,
    };
    BrokerError::new(code, error.to_string())
}
