//! NATS with `JetStream`: each topic is a stream that stores one subject of its name.
//!
//! ```text
//! producer  PUB topic inbox.3 …      ─▶ server ─▶ MSG inbox.3 {"stream":…,"seq":…}, or an error
//! consumer  PUB …MSG.NEXT… {batch}   ─▶ server ─▶ MSG topic …, MSG topic …, a status at the end
//! ```
//! Written by hand for the reasons that `redis.rs` gives.

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::io::Write as _;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::socket::Socket;
use super::{endpoint, push_ack};
use crate::settings::Settings;
use crate::{Ack, Consumer, DriverError, Producer, Session, Setup};

/// Maximum number of messages per pull request.
const FETCH_MESSAGES_MAX: u64 = 10_000;
/// How long the server holds a pull request that finds no messages.
const FETCH_EXPIRES: Duration = Duration::from_secs(30);

/// Returns true if a server at `endpoint` responds and `JetStream` is ready.
pub(super) fn is_responding(endpoint: &str) -> bool {
    Connection::open(endpoint).and_then(|mut connection| connection.ask("INFO", &Value::Null)).is_ok()
}

/// The client side of one run.
pub(super) struct NatsSession {
    endpoint: String,
    topics: Vec<String>,
    fetch_bytes: u64,
}

impl NatsSession {
    /// Opens a session. Its only setting is `fetch_bytes`, the size of one read.
    pub(super) fn open(setup: &Setup) -> Result<NatsSession, DriverError> {
        let settings = Settings::new(setup, &["fetch_bytes"])?;
        let fetch_bytes = settings.number("fetch_bytes", 1 << 20)?;
        Ok(NatsSession { endpoint: endpoint(setup)?, topics: setup.topics.clone(), fetch_bytes })
    }
}

impl Session for NatsSession {
    fn create_topics(&self) -> Result<(), DriverError> {
        let mut connection = Connection::open(&self.endpoint)?;
        self.topics.iter().try_for_each(|topic| {
            let stream = json!({"name": topic, "subjects": [topic], "storage": "file", "num_replicas": 1});
            connection.ask(&format!("STREAM.CREATE.{topic}"), &stream)
        })
    }

    fn producer(&self, _id: u32) -> Result<Box<dyn Producer + '_>, DriverError> {
        let connection = Connection::open(&self.endpoint)?;
        let head = |(index, topic): (usize, &String)| format!("PUB {topic} {}.{index} ", connection.inbox).into_bytes();
        let heads = self.topics.iter().enumerate().map(head).collect();
        let in_flight = vec![VecDeque::new(); self.topics.len()];
        Ok(Box::new(NatsProducer { heads, in_flight, socket: connection.socket }))
    }

    fn consumer(&self, topic: usize, at_end: bool) -> Result<Box<dyn Consumer + '_>, DriverError> {
        let mut connection = Connection::open(&self.endpoint)?;
        let stream = &self.topics[topic];
        // The inbox's name without its dot: unique, and valid as a name.
        let name = connection.inbox.replace('.', "-");
        let config = json!({
            "name": name,
            "deliver_policy": if at_end { "new" } else { "all" },
            "ack_policy": "none",
            "inactive_threshold": Duration::from_mins(5).as_nanos() as u64,
            "mem_storage": true,
        });
        let request = json!({"stream_name": stream, "config": config});
        connection.ask(&format!("CONSUMER.CREATE.{stream}.{name}"), &request)?;
        let next = format!("CONSUMER.MSG.NEXT.{stream}.{name}");
        let fetch_bytes = self.fetch_bytes;
        let record_bytes = 1 << 16;
        Ok(Box::new(NatsConsumer { connection, next, left: 0, asked: 0, fetch_bytes, record_bytes }))
    }

    fn remove_topics(&self) -> Result<bool, DriverError> {
        let mut connection = Connection::open(&self.endpoint)?;
        let mut remove = |topic: &String| connection.ask(&format!("STREAM.DELETE.{topic}"), &Value::Null);
        self.topics.iter().try_for_each(&mut remove)?;
        Ok(true)
    }
}

/// A connection with an inbox subject for responses.
struct Connection {
    socket: Socket,
    inbox: String,
}

impl Connection {
    fn open(endpoint: &str) -> Result<Connection, DriverError> {
        let mut socket = Socket::connect(endpoint)?;
        let inbox = format!("_INBOX.{:x}", RandomState::new().hash_one(endpoint));
        let hello = json!({"verbose": false, "pedantic": false, "headers": true, "no_responders": true,
            "lang": "rust", "version": env!("CARGO_PKG_VERSION"), "protocol": 1});
        socket.request().extend_from_slice(format!("CONNECT {hello}\r\nSUB {inbox}.* 1\r\nPING\r\n").as_bytes());
        socket.answer(|socket| {
            loop {
                let (is_pong, bytes) = match next(socket)? {
                    Ok((event, bytes)) => (event == Event::Pong, bytes),
                    Err(error) => return Some(Err(error)),
                };
                socket.take(bytes);
                if is_pong {
                    return Some(Ok(()));
                }
            }
        })??;
        Ok(Connection { socket, inbox })
    }

    fn publish(&mut self, subject: &str, body: &Value) {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let request = format!("PUB $JS.API.{subject} {}.0 {}\r\n{body}\r\n", self.inbox, body.len());
        self.socket.request().extend_from_slice(request.as_bytes());
    }

    /// Sends a `JetStream` API request and waits for the response.
    fn ask(&mut self, subject: &str, body: &Value) -> Result<(), DriverError> {
        self.publish(subject, body);
        self.socket.answer(|socket| {
            loop {
                let (outcome, bytes) = match next(socket)? {
                    Ok((Event::Message { payload, .. }, bytes)) => (Some(check_response(subject, payload)), bytes),
                    Ok((_, bytes)) => (None, bytes),
                    Err(error) => return Some(Err(error)),
                };
                socket.take(bytes);
                if outcome.is_some() {
                    return outcome;
                }
            }
        })?
    }
}

/// Checks an API response: JSON, with an `error` field on failure. A server without `JetStream` sends an empty one.
fn check_response(subject: &str, answer: &[u8]) -> Result<(), DriverError> {
    let answer: Value = serde_json::from_slice(answer).unwrap_or_default();
    match &answer["error"] {
        Value::Null if answer.is_object() => Ok(()),
        error => Err(DriverError::System(format!("JetStream rejected {subject}: {error}"))),
    }
}

struct NatsProducer {
    socket: Socket,
    /// Per topic, the prefix of a `PUB` up to the record's length.
    heads: Vec<Vec<u8>>,
    /// Per topic, the unacknowledged sequence numbers. A stream responds in the order in which it stores.
    in_flight: Vec<VecDeque<u64>>,
}

impl Producer for NatsProducer {
    fn send(&mut self, topic: usize, sequence_number: u64, record: &[u8]) -> Result<(), DriverError> {
        let request = self.socket.request();
        request.extend_from_slice(&self.heads[topic]);
        // Writing to a vector cannot fail.
        let _ = write!(request, "{}\r\n", record.len());
        request.extend_from_slice(record);
        request.extend_from_slice(b"\r\n");
        self.in_flight[topic].push_back(sequence_number);
        self.socket.write_if_full()
    }

    fn poll(&mut self, wait: Duration, acks: &mut Vec<Ack>) -> Result<(), DriverError> {
        self.socket.write()?;
        self.socket.receive(wait)?;
        while let Some(event) = next(&mut self.socket) {
            let (event, bytes) = event?;
            if let Event::Message { subject, headers, payload } = event {
                let sequence_number = topic_of(subject).and_then(|topic| self.in_flight.get_mut(topic)?.pop_front());
                let sequence_number = sequence_number
                    .ok_or_else(|| DriverError::System("received a response with no request in flight".into()))?;
                // A response has headers only if the stream does not exist.
                push_ack(acks, sequence_number, headers.is_empty() && !payload.starts_with(b"{\"error\""));
            }
            self.socket.take(bytes);
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), DriverError> {
        self.socket.write()
    }
}

/// Parses the topic index at the end of an inbox subject.
fn topic_of(subject: &[u8]) -> Option<usize> {
    let digits = subject.rsplit(|&byte| byte == b'.').next()?;
    std::str::from_utf8(digits).ok()?.parse().ok()
}

struct NatsConsumer {
    connection: Connection,
    /// Subject for pull requests.
    next: String,
    /// Messages that were requested and have not arrived yet.
    left: u64,
    /// Messages that the last request asked for.
    asked: u64,
    fetch_bytes: u64,
    /// Size of the last record.
    record_bytes: u64,
}

impl Consumer for NatsConsumer {
    fn fetch(&mut self, wait: Duration, sink: &mut dyn FnMut(&[u8])) -> Result<usize, DriverError> {
        let deadline = Instant::now() + wait;
        let mut count = 0;
        loop {
            // Request the next batch early, so that the server is never idle.
            if self.left <= self.asked / 2 {
                self.asked = (self.fetch_bytes / self.record_bytes.max(1)).clamp(1, FETCH_MESSAGES_MAX);
                self.left += self.asked;
                let request = json!({"batch": self.asked, "expires": FETCH_EXPIRES.as_nanos() as u64});
                self.connection.publish(&self.next, &request);
                self.connection.socket.write()?;
            }
            while let Some(event) = next(&mut self.connection.socket) {
                let (event, bytes) = event?;
                match event {
                    Event::Message { headers: b"", payload, .. } => {
                        sink(payload);
                        count += 1;
                        self.left = self.left.saturating_sub(1);
                        self.record_bytes = payload.len() as u64;
                    }
                    // Records have no headers, so this is the status message of an expired pull request.
                    Event::Message { .. } => self.left = 0,
                    Event::Pong | Event::Other => {}
                }
                self.connection.socket.take(bytes);
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if count > 0 || (!self.connection.socket.receive(left)? && left.is_zero()) {
                return Ok(count);
            }
        }
    }
}

/// A message from the server.
#[derive(Debug, PartialEq, Eq)]
enum Event<'a> {
    Message { subject: &'a [u8], headers: &'a [u8], payload: &'a [u8] },
    Pong,
    Other,
}

/// Returns the next complete event and its length in bytes. Answers a `PING`, as every client must.
fn next(socket: &mut Socket) -> Option<Result<(Event<'_>, usize), DriverError>> {
    if socket.received().starts_with(b"PING\r\n") {
        socket.take(b"PING\r\n".len());
        socket.request().extend_from_slice(b"PONG\r\n");
        return next(socket);
    }
    parse(socket.received())
}

fn parse(input: &[u8]) -> Option<Result<(Event<'_>, usize), DriverError>> {
    let end = input.iter().position(|&byte| byte == b'\r')?;
    let line = &input[..end];
    let after = end + 2;
    if let Some(text) = line.strip_prefix(b"-ERR") {
        let text = String::from_utf8_lossy(text);
        return Some(Err(DriverError::System(format!("server error:{text}"))));
    }
    let has_headers = line.starts_with(b"HMSG ");
    if !has_headers && !line.starts_with(b"MSG ") {
        let event = if line == b"PONG" { Event::Pong } else { Event::Other };
        return (input.len() >= after).then_some(Ok((event, after)));
    }
    // `MSG subject sid [reply] bytes`. `HMSG` has the header length before the total length.
    let mut words = line.split(|&byte| byte == b' ');
    let subject = words.nth(1)?;
    let mut number = || std::str::from_utf8(words.next_back()?).ok()?.parse::<usize>().ok();
    let bytes = number()?;
    let header_bytes = if has_headers { number()? } else { 0 };
    let body = input.get(after..after + bytes)?;
    let (headers, payload) = body.split_at_checked(header_bytes)?;
    let length = after + bytes + 2;
    (input.len() >= length).then_some(Ok((Event::Message { subject, headers, payload }, length)))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_parsed_once_it_is_complete() {
        let input = b"HMSG a.b.12 1 reply.x 4 7\r\nhhhha\r\n\r\n";
        for end in 0..input.len() {
            assert!(parse(&input[..end]).is_none(), "{end}");
        }
        let (event, bytes) = parse(input).unwrap().unwrap();
        let expected = Event::Message { subject: b"a.b.12", headers: b"hhhh", payload: b"a\r\n" };
        assert_eq!((event, bytes), (expected, input.len()));
        assert_eq!(topic_of(b"a.b.12"), Some(12));
        let (event, _) = parse(b"MSG t 1 2\r\nok\r\n").unwrap().unwrap();
        assert_eq!(event, Event::Message { subject: b"t", headers: b"", payload: b"ok" });
    }

    #[test]
    fn error_responses_are_reported() {
        assert!(parse(b"-ERR 'Slow Consumer'\r\n").unwrap().is_err());
        assert!(check_response("X", br#"{"type":"x","error":{"code":400}}"#).is_err());
        assert!(check_response("X", b"").is_err());
        assert!(check_response("X", br#"{"type":"x"}"#).is_ok());
    }
}
