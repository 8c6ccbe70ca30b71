//! The connection to the leader of one topic. After a failure it looks the leader up again and reconnects.

use std::time::{Duration, Instant};

use kafka_protocol::ResponseError;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{ApiKey, MetadataRequest, MetadataResponse};
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion};

use super::untimed::{self, only, topic_name};
use super::wire::{Api, Failure, LENGTH_BYTES, Reader, check};
use crate::DriverError;
use crate::protocol::socket::Socket;

pub(super) const METADATA: Api = Api { key: ApiKey::Metadata, version: 4 };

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

        let request = metadata_request(self.topic);
        leader_address(&request_once(&mut Socket::connect(address.trim())?, METADATA, &request)?)
    }

    /// Sends an untimed request to the leader, and retries it until `interpret` accepts the response. No other request
    /// may be in flight.
    pub(super) fn request<R: Decodable + HeaderVersion, T>(
        &mut self,
        api: Api,
        request: &(impl Encodable + HeaderVersion),
        mut interpret: impl FnMut(&R) -> Result<T, Failure>,
    ) -> Result<T, DriverError> {
        loop {
            std::thread::sleep(self.retry_at.saturating_duration_since(Instant::now()));
            let response = self.connect().and_then(|socket| request_once(socket, api, request));
            match response.and_then(|response| interpret(&response)) {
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

/// Returns the request for one topic, which does not create it.
pub(super) fn metadata_request(topic: &str) -> MetadataRequest {
    let topic = MetadataRequestTopic::default().with_name(Some(topic_name(topic)));
    MetadataRequest::default().with_topics(Some(vec![topic])).with_allow_auto_topic_creation(false)
}

/// Sends an untimed request and waits for the response, without retries.
pub(super) fn request_once<R: Decodable + HeaderVersion>(
    socket: &mut Socket,
    api: Api,
    request: &(impl Encodable + HeaderVersion),
) -> Result<R, Failure> {
    call(socket, &untimed::encode(api, request), |response| untimed::decode(api, response))
}

/// Sends an encoded request and waits for the response, without retries.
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
    let (length, rest) = socket.received().split_first_chunk::<LENGTH_BYTES>()?;
    let length = u32::from_be_bytes(*length) as usize;
    let mut response = Reader(rest.get(..length)?);
    let parsed = response.int::<4>().and_then(|_correlation_id| parse(response));
    socket.take(LENGTH_BYTES + length);
    Some(parsed)
}

/// Returns the `host:port` of the leader in a `Metadata` response for one topic.
fn leader_address(response: &MetadataResponse) -> Result<String, Failure> {
    let topic = only(&response.topics)?;
    check(topic.error_code)?;
    if topic.partitions.len() > 1 {
        return Err(Failure::Invalid("the topic has several partitions; use a variant without `light`"));
    }

    let leader_id = only(&topic.partitions)?.leader_id;
    let leader = response.brokers.iter().find(|broker| broker.node_id == leader_id);
    let leader = leader.ok_or(Failure::Code(ResponseError::LeaderNotAvailable))?;
    Ok(format!("{}:{}", leader.host, leader.port))
}
