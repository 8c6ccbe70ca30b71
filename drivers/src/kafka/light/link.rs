//! The connection to the leader of one topic. After a failure it looks the leader up again and reconnects.

use std::time::{Duration, Instant};

use bytes::BufMut;

use super::wire::{Failure, METADATA, Reader, begin_request, end_request, put_string};
use crate::DriverError;
use crate::protocol::socket::Socket;

/// How long requests are retried without any success.
const RETRY_TIMEOUT: Duration = Duration::from_mins(1);
/// The wait before a retry is as long as the outage so far, up to this limit.
const BACKOFF_MAX: Duration = Duration::from_millis(100);

pub(super) struct Link<'a> {
    pub(super) topic: &'a str,
    /// Comma-separated addresses, which are asked for the leader in turn.
    bootstrap: &'a str,
    lookups: usize,
    /// `None` before the first request and after a failure.
    pub(super) socket: Option<Socket>,
    /// The time of the first failure since the last success.
    failing_since: Option<Instant>,
    /// The earliest time at which to reconnect.
    pub(super) retry_at: Instant,
}

impl<'a> Link<'a> {
    pub(super) fn new(bootstrap: &'a str, topic: &'a str) -> Link<'a> {
        Link { topic, bootstrap, lookups: 0, socket: None, failing_since: None, retry_at: Instant::now() }
    }

    /// Returns the connection to the leader, and opens it if there is none.
    pub(super) fn connect(&mut self) -> Result<&mut Socket, Failure> {
        let socket = match self.socket.take() {
            Some(socket) => socket,
            None => Socket::connect(&self.find_leader()?)?,
        };
        Ok(self.socket.insert(socket))
    }

    fn find_leader(&mut self) -> Result<String, Failure> {
        let address = self.bootstrap.split(',').cycle().nth(self.lookups).unwrap_or_default();
        self.lookups += 1;
        let mut request = Vec::new();
        begin_request(&mut request, METADATA);
        request.put_i32(1);
        put_string(&mut request, self.topic);
        request.put_u8(0); // Do not create the topic.
        end_request(&mut request);
        call(&mut Socket::connect(address.trim())?, &request, leader_address)
    }

    /// Sends a request to the leader and waits for the response, with retries. No other request may be in flight.
    pub(super) fn call<T>(
        &mut self,
        request: &[u8],
        mut parse: impl FnMut(Reader<'_>) -> Result<T, Failure>,
    ) -> Result<T, DriverError> {
        loop {
            std::thread::sleep(self.retry_at.saturating_duration_since(Instant::now()));
            match self.connect().and_then(|socket| call(socket, request, &mut parse)) {
                Ok(answer) => return Ok(answer),
                Err(failure) => self.fail(&failure)?,
            }
        }
    }

    /// Records that the leader has served a request.
    pub(super) fn succeed(&mut self) {
        self.failing_since = None;
    }

    /// Closes the connection, which discards the responses to all requests in flight. Fails if a retry is pointless.
    pub(super) fn fail(&mut self, failure: &Failure) -> Result<(), DriverError> {
        self.socket = None;
        let now = Instant::now();
        let outage = now - *self.failing_since.get_or_insert(now);
        if !failure.is_retriable() || outage > RETRY_TIMEOUT {
            return Err(failure.on_topic(self.topic));
        }
        self.retry_at = now + outage.min(BACKOFF_MAX);
        Ok(())
    }
}

/// Sends a request and waits for the response, without retries.
pub(super) fn call<T>(
    socket: &mut Socket,
    request: &[u8],
    mut parse: impl FnMut(Reader<'_>) -> Result<T, Failure>,
) -> Result<T, Failure> {
    socket.request().extend_from_slice(request);
    socket.answer(|socket| take_response(socket, &mut parse))?
}

/// Parses and consumes the next response, if all of it has been received.
pub(super) fn take_response<T>(
    socket: &mut Socket,
    parse: impl FnOnce(Reader<'_>) -> Result<T, Failure>,
) -> Option<Result<T, Failure>> {
    let (length, rest) = socket.received().split_first_chunk()?;
    let length = u32::from_be_bytes(*length) as usize;
    let mut response = Reader(rest.get(..length)?);
    let parsed = response.bytes(4).and_then(|_correlation_id| parse(response));
    socket.take(4 + length);
    Some(parsed)
}

/// Returns the `host:port` of the leader in a `Metadata` response for one topic.
fn leader_address(mut response: Reader<'_>) -> Result<String, Failure> {
    let _throttle_ms = response.int::<4>()?;
    let mut brokers = Vec::new();
    for _ in 0..response.int::<4>()? {
        brokers.push((response.int::<4>()?, String::from_utf8_lossy(response.string()?), response.int::<4>()?));
        let _rack = response.string()?;
    }
    let (_cluster_id, _controller, _topics) = (response.string()?, response.int::<4>()?, response.int::<4>()?);
    response.code()?;
    let (_name, _is_internal) = (response.string()?, response.int::<1>()?);
    if response.int::<4>()? > 1 {
        return Err(Failure::Invalid("the topic has several partitions; use a variant without `light`"));
    }
    let (_code, _index, leader) = (response.int::<2>()?, response.int::<4>()?, response.int::<4>()?);
    let (_, host, port) = brokers.iter().find(|(id, ..)| *id == leader).ok_or(Failure::LEADER_NOT_AVAILABLE)?;
    Ok(format!("{host}:{port}"))
}
