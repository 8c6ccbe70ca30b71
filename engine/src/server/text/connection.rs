//! Reads frames, hands writes on (see [`crate::server::text::appends`]), answers in the order of the requests.
//!
//! `PUT`s, `APPEND`s and `PING`s are taken without waiting for one another. Any other verb is a
//! barrier: it runs once everything before it is settled, and nothing after it is looked at before
//! it is answered.

use walrus_client::protocol::{FrameError, Frames, Request, reply};

use super::pending_acks::Acks;
use super::put_batch::{Gathered, Writes};
use crate::error::{BrokerError, ErrorKind};
use crate::log::partition::cursors::SHARED_GROUP;
use crate::server::connection::{Channel, Close, End, Event};
use crate::server::input::Input;
use crate::server::reply_memory::SMALL_BYTES;

/// What comes after the writes at the front of the input.
enum Next<'a> {
    /// No whole frame; so many bytes are missing to one.
    Incomplete {
        missing: usize,
    },
    Request(Request<'a>),
    BadRequest(BrokerError),
    BadFrame(BrokerError),
}

/// One connection. Its task is the only one that touches it.
pub(in crate::server) struct Connection {
    pub(super) channel: Channel<Acks>,
    pub(super) writes: Writes,
    pub(super) gathered: Gathered,
}

impl Connection {
    pub(in crate::server) fn new(channel: Channel<Acks>) -> Self {
        let writes = Writes::new(channel.broker.next_turn());
        Connection { channel, writes, gathered: Gathered::default() }
    }

    /// Serves the client until it leaves, misbehaves, or the broker stops.
    pub(in crate::server) async fn run(mut self) -> Result<(), Close> {
        match self.serve().await {
            Ok(end) => self.channel.end(end).await,
            Err(Close::Refused(rejection)) => {
                self.channel.pending_responses.push_rejection(rejection);
                Box::pin(self.channel.farewell()).await
            }
            Err(close) => Err(close),
        }
    }

    async fn serve(&mut self) -> Result<End, Close> {
        let mut stopping = Box::pin(self.channel.broker.log.shutdown.stopping());
        self.handle_input().await?;
        loop {
            let mut hurry = self.gathered.wants_more();
            let event = self.channel.next(stopping.as_mut(), &mut hurry).await?;
            if !hurry {
                self.gathered = Gathered::default();
            }
            match event {
                Event::Data { bytes } => {
                    self.gathered.bytes += bytes;
                    self.handle_input().await?;
                }
                Event::Idle => self.writes.park(),
                Event::End(end) => return Ok(end),
            }
        }
    }

    async fn handle_input(&mut self) -> Result<(), Close> {
        let mut input = self.channel.take_input();
        let handled = self.handle_frames(&mut input).await;
        self.channel.handled(input, matches!(handled, Ok(true)));
        handled.map(drop)
    }

    /// Handles every whole frame; says whether there was one.
    async fn handle_frames(&mut self, input: &mut Input) -> Result<bool, Close> {
        let mut any = false;
        loop {
            let bytes = input.bytes();
            let (consumed, next) = self.collect_writes(bytes);
            any |= consumed > 0;
            if !self.writes.is_empty() {
                self.store_writes(bytes).await?;
            }
            match next {
                Next::Incomplete { missing } => {
                    self.channel.missing = missing;
                    input.consume(consumed);
                    return Ok(any);
                }
                Next::Request(request @ Request::Fetch { .. }) => {
                    let body = request.to_string();
                    input.consume(consumed);
                    self.wait_parked(body.as_bytes(), input).await?;
                    continue;
                }
                Next::Request(request @ Request::Get { topic, group }) => {
                    self.channel.settle().await?;
                    if let Some(record) =
                        self.channel.broker.try_next(topic, group.unwrap_or(SHARED_GROUP), SMALL_BYTES)
                    {
                        reply::put_payload(&mut self.channel.output.small, &record);
                    } else {
                        let body = request.to_string();
                        input.consume(consumed);
                        self.wait_parked(body.as_bytes(), input).await?;
                        continue;
                    }
                }
                Next::Request(request) => self.handle_request(request).await?,
                Next::BadRequest(rejection) => self.channel.pending_responses.push_rejection(rejection),
                Next::BadFrame(rejection) => return Err(Close::Refused(rejection)),
            }
            input.consume(consumed);
            self.channel.make_room().await?;
        }
    }

    /// Takes the `PUT`s at the front, up to the first other request.
    fn collect_writes<'a>(&mut self, bytes: &'a [u8]) -> (usize, Next<'a>) {
        let mut frames = Frames::new(bytes, self.channel.broker.log.config.max_frame_bytes);
        while let Some(frame) = frames.next() {
            let body = match frame {
                Ok(body) => body,
                Err(error) => return (frames.consumed(), Next::BadFrame(bad_frame(&error))),
            };
            match Request::parse(body) {
                Ok(Request::Put { topic, payload }) => {
                    // The payload is the end of the frame.
                    let end = frames.consumed();
                    self.writes.add(&self.channel.broker.log.partitions, topic, end - payload.len()..end);
                }
                Ok(request) => return (frames.consumed(), Next::Request(request)),
                Err(error) => {
                    let rejection = BrokerError::new(ErrorKind::BadRequest, error.to_string());
                    return (frames.consumed(), Next::BadRequest(rejection));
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

    /// Carries out a request that may wait long, for records or for memory, and must not hold memory that
    /// others need meanwhile. `body` is what it came as; it is taken from the input already.
    async fn wait_parked(&mut self, body: &[u8], input: &mut Input) -> Result<(), Close> {
        input.park();
        // It was a request before, and is one still.
        if let Ok(request) = Request::parse(body) {
            self.barrier(request).await?;
        }
        self.channel.make_room().await
    }

    /// Any other verb: after everything before it, and before everything after it.
    async fn barrier(&mut self, request: Request<'_>) -> Result<(), Close> {
        self.channel.settle().await?;
        Box::pin(self.execute(request)).await
    }
}

fn bad_frame(error: &FrameError) -> BrokerError {
    let code = match error {
        FrameError::Empty => ErrorKind::BadRequest,
        FrameError::TooLarge { .. } => ErrorKind::FrameTooLarge,
    };
    BrokerError::new(code, error.to_string())
}
