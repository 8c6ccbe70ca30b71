//! Pipelined writes: requests are coalesced into large socket writes, and replies are counted.
//!
//! ```text
//!  push_put ─▶ │ frame │ frame │ … ├─ flush, or full ─▶ socket ─▶ broker
//!                                                                  │ replies, in order
//!  Outcome::Ok(137), Outcome::Err, Outcome::Ok(2) ◀─ recv_replies ◀┘
//! ```
//!
//! The caller decides when to flush and how many requests to keep in flight, because both depend on the workload.

use std::io::IoSlice;
use std::net::Shutdown;
use std::time::{Duration, Instant};

use walrus_common::records::PREFIX_BYTES;

use crate::client::check_partition;
use crate::connection::{ClientConfig, Connection, deadline};
use crate::error::ClientError;
use crate::protocol::command::{put_append_head, put_put};
use crate::protocol::error_code::ErrorCode;
use crate::protocol::frame::Frames;
use crate::protocol::reply::Reply;
use crate::read_buffer::ReadBuffer;
use crate::record_batch::RecordBatch;
use crate::socket::Interest;

/// Batches of at least this size are written directly. Smaller ones are copied into the write buffer.
const DIRECT_BYTES_MIN: usize = 16 << 10;
/// Maximum size of a reply to a pipelined request.
const MAX_REPLY_BYTES: usize = 64 << 10;

/// The buffer sizes of a [`Pipeline`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PipelineConfig {
    /// Requests are buffered up to this many bytes and then written. A larger request is written on its own. Default
    /// 256 KiB.
    pub max_write_bytes: usize,
    /// Size of the read buffer in bytes. Default 64 KiB, which holds about ten thousand `OK` replies.
    pub read_bytes: usize,
}

impl Default for PipelineConfig {
    fn default() -> Self {
        PipelineConfig { max_write_bytes: 256 << 10, read_bytes: 64 << 10 }
    }
}

/// The result of one or more requests, reported in the order in which they were pushed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome<'a> {
    /// This many consecutive requests succeeded.
    Ok(u64),
    /// One request was rejected.
    Err {
        /// The stable error code.
        code: ErrorCode,
        /// The broker's human-readable message.
        text: &'a str,
    },
}

/// Sends writes without waiting for their replies, from a single thread.
///
/// Requests are buffered, so call [`Pipeline::flush`] before waiting for their replies. Dropping the pipeline discards
/// the buffered ones. After a send error it can no longer send, but outstanding replies can still be received.
#[derive(Debug)]
pub struct Pipeline {
    sender: Sender,
    receiver: Receiver,
}

impl Pipeline {
    /// Connects to the broker.
    ///
    /// # Errors
    /// Those of [`Client::with_config`](crate::Client::with_config), and `Io` if the socket cannot be duplicated.
    pub fn connect(client: &ClientConfig, config: PipelineConfig) -> Result<Self, ClientError> {
        let connection = Connection::open(client)?;
        let receiver =
            Receiver { connection: connection.try_clone()?, input: ReadBuffer::new(config.read_bytes), received: 0 };
        let sender = Sender {
            connection,
            timeout: client.request_timeout,
            max_write_bytes: config.max_write_bytes,
            out: Vec::with_capacity(config.max_write_bytes),
            pushed: 0,
        };
        Ok(Pipeline { sender, receiver })
    }

    /// Splits the pipeline for use on two threads. Keep draining the receiver while sending, because the broker stops
    /// reading from a client that does not read its replies.
    pub fn split(self) -> (Sender, Receiver) {
        (self.sender, self.receiver)
    }

    /// Queues a `PUT`, flushing first if the write buffer is full.
    ///
    /// # Errors
    /// `BadRequest` if the topic's name is invalid; nothing is queued. Otherwise those of [`Pipeline::flush`]. A
    /// rejection by the broker is an [`Outcome`], not an error.
    #[inline]
    pub fn push_put(&mut self, topic: &str, payload: &[u8]) -> Result<(), ClientError> {
        self.flush_if_full(topic, payload.len())?;
        self.sender.encode_put(topic, payload)
    }

    /// Queues an `APPEND`. A large batch is written immediately, without copying, after the requests already queued.
    ///
    /// # Errors
    /// Those of [`Pipeline::push_put`].
    pub fn push_append(&mut self, topic: &str, batch: &RecordBatch) -> Result<(), ClientError> {
        self.sender.append(topic, batch, Some(&mut self.receiver.input))
    }

    /// Writes all queued requests. Replies that arrive meanwhile are buffered.
    ///
    /// # Errors
    /// `TimedOut` if the broker does not take the bytes within the request timeout, and `Closed`, `Io`, `Tls` or
    /// `TlsRequired` if the connection fails. Some of the requests may have been stored, and no more can be sent.
    pub fn flush(&mut self) -> Result<(), ClientError> {
        self.sender.write_out(&[], Some(&mut self.receiver.input))
    }

    /// Receives replies like [`Receiver::recv_replies`].
    ///
    /// # Errors
    /// Those of [`Receiver::recv_replies`].
    pub fn recv_replies(&mut self, wait: Duration, on_outcome: impl FnMut(Outcome<'_>)) -> Result<u64, ClientError> {
        self.receiver.recv_replies(wait, on_outcome)
    }

    /// Returns true if the broker has closed the connection. Call it only while nothing is [in
    /// flight](Self::in_flight); it is then safe to continue on a new pipeline.
    pub fn is_closed(&self) -> bool {
        self.receiver.connection.is_stale()
    }

    /// Returns the number of queued bytes that are not written yet.
    pub fn unsent_bytes(&self) -> usize {
        self.sender.unsent_bytes()
    }

    /// Returns the number of pushed requests whose reply has not been received.
    pub fn in_flight(&self) -> u64 {
        self.sender.pushed - self.receiver.received
    }

    #[inline]
    fn flush_if_full(&mut self, topic: &str, payload_bytes: usize) -> Result<(), ClientError> {
        if self.sender.has_capacity(topic, payload_bytes) { Ok(()) } else { self.flush() }
    }
}

/// The sending half of a [`Pipeline`].
#[derive(Debug)]
pub struct Sender {
    connection: Connection,
    timeout: Duration,
    max_write_bytes: usize,
    out: Vec<u8>,
    pushed: u64,
}

impl Sender {
    /// Queues a `PUT`, flushing first if the write buffer is full.
    ///
    /// # Errors
    /// Those of [`Pipeline::push_put`].
    #[inline]
    pub fn push_put(&mut self, topic: &str, payload: &[u8]) -> Result<(), ClientError> {
        if !self.has_capacity(topic, payload.len()) {
            self.flush()?;
        }
        self.encode_put(topic, payload)
    }

    /// Queues an `APPEND` like [`Pipeline::push_append`].
    ///
    /// # Errors
    /// Those of [`Pipeline::push_put`].
    pub fn push_append(&mut self, topic: &str, batch: &RecordBatch) -> Result<(), ClientError> {
        self.append(topic, batch, None)
    }

    /// Writes all queued requests.
    ///
    /// # Errors
    /// Those of [`Pipeline::flush`].
    pub fn flush(&mut self) -> Result<(), ClientError> {
        self.write_out(&[], None)
    }

    /// Returns the number of queued bytes that are not written yet.
    pub fn unsent_bytes(&self) -> usize {
        self.out.len()
    }

    /// Returns the total number of requests pushed.
    pub fn pushed(&self) -> u64 {
        self.pushed
    }

    #[inline]
    fn has_capacity(&self, topic: &str, payload_bytes: usize) -> bool {
        let frame_bytes = PREFIX_BYTES + b"APPEND ".len() + topic.len() + 1 + payload_bytes;
        self.out.is_empty() || self.out.len() + frame_bytes <= self.max_write_bytes
    }

    #[inline]
    fn encode_put(&mut self, topic: &str, payload: &[u8]) -> Result<(), ClientError> {
        check_partition(topic)?;
        put_put(&mut self.out, topic, payload);
        self.pushed += 1;
        Ok(())
    }

    fn append(
        &mut self,
        topic: &str,
        batch: &RecordBatch,
        mut replies: Option<&mut ReadBuffer>,
    ) -> Result<(), ClientError> {
        check_partition(topic)?;
        let is_large = batch.bytes() >= DIRECT_BYTES_MIN;
        if !is_large && !self.has_capacity(topic, batch.bytes()) {
            self.write_out(&[], replies.as_deref_mut())?;
        }
        put_append_head(&mut self.out, topic, batch.bytes());
        self.pushed += 1;
        if is_large {
            return self.write_out(batch.encoded(), replies);
        }
        self.out.extend_from_slice(batch.encoded());
        Ok(())
    }

    /// Writes the queued bytes, followed by `more`.
    fn write_out(&mut self, more: &[u8], replies: Option<&mut ReadBuffer>) -> Result<(), ClientError> {
        let pieces = &mut [IoSlice::new(&self.out), IoSlice::new(more)];
        let written = self.connection.write_all(pieces, replies, self.timeout);
        if written.is_err() {
            // A frame may be partly written. The broker would store any further bytes as the rest of that frame.
            let _ = self.connection.stream.socket().shutdown(Shutdown::Write);
        }
        self.out.clear();
        written.map(|_| ())
    }
}

/// The receiving half of a [`Pipeline`].
#[derive(Debug)]
pub struct Receiver {
    connection: Connection,
    input: ReadBuffer,
    received: u64,
}

impl Receiver {
    /// Passes the available replies to `on_outcome` in order, merging consecutive `OK`s. If there are none, waits up to
    /// `wait` for the first. Returns the number of replies, which is 0 on timeout.
    ///
    /// # Errors
    /// `Closed`, `Io`, `Tls` or `TlsRequired` if the connection fails, and `NotWalrus` if a reply is malformed. The
    /// requests without a reply may have been stored. A rejected request is an [`Outcome::Err`], not an error.
    pub fn recv_replies(
        &mut self,
        wait: Duration,
        mut on_outcome: impl FnMut(Outcome<'_>),
    ) -> Result<u64, ClientError> {
        // A blocked flush may already have buffered some replies.
        let mut replies = self.drain(&mut on_outcome)?;
        match self.connection.try_read(&mut self.input) {
            Ok(true) => replies += self.drain(&mut on_outcome)?,
            Err(error) if replies == 0 => return Err(error),
            // Deliver the replies first. The next call reports the error.
            Ok(false) | Err(_) => {}
        }
        if replies > 0 || wait.is_zero() {
            return Ok(replies);
        }
        let deadline = deadline(wait);
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            if !self.connection.wait(Interest::Read, left)? {
                return Ok(0);
            }
            if self.connection.try_read(&mut self.input)? {
                replies = self.drain(&mut on_outcome)?;
                if replies > 0 {
                    return Ok(replies);
                }
            }
        }
    }

    /// Returns the total number of replies received.
    pub fn received(&self) -> u64 {
        self.received
    }

    /// Passes the complete replies in the buffer to `on_outcome` and returns their number.
    fn drain(&mut self, on_outcome: &mut impl FnMut(Outcome<'_>)) -> Result<u64, ClientError> {
        let mut replies = 0;
        let mut run = 0;
        let mut frames = Frames::new(self.input.filled(), MAX_REPLY_BYTES);
        for body in frames.by_ref() {
            let body = body
                .map_err(|error| self.connection.explain(&self.input, self.connection.not_walrus(error.to_string())))?;
            if self.connection.accept_renewal(body) {
                continue;
            }
            replies += 1;
            if body.starts_with(b"OK") {
                run += 1;
                continue;
            }
            if run > 0 {
                on_outcome(Outcome::Ok(std::mem::take(&mut run)));
            }
            match Reply::parse(body) {
                Ok(Reply::Err { code, text }) => on_outcome(Outcome::Err { code, text }),
                Ok(_) => {
                    return Err(self.connection.not_walrus("unexpected reply to a write".into()));
                }
                Err(error) => return Err(self.connection.not_walrus(error.to_string())),
            }
        }
        if run > 0 {
            on_outcome(Outcome::Ok(run));
        }
        let consumed = frames.consumed();
        self.input.expect(frames.missing());
        self.input.consume(consumed);
        self.received += replies;
        Ok(replies)
    }
}
