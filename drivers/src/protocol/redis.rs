//! Redis streams: each topic is a key, each record an entry with one field.
//!
//! The client is written by hand because the harness needs both pipelining and precise read timeouts (an open loop may
//! wait only until its next record is due). The usual clients offer one or the other.

use std::io::Write as _;
use std::time::{Duration, Instant};

use super::socket::Socket;
use super::{endpoint, push_ack};
use crate::settings::Settings;
use crate::{Ack, Consumer, DriverError, Producer, Session, Setup};

/// The field that holds the record.
const FIELD: &str = "d";
/// Number of RESP tokens in a stream entry, `[id, [field, record]]`.
const ENTRY_TOKENS: usize = 5;
/// Maximum number of entries per read.
const FETCH_ENTRIES_MAX: u64 = 10_000;

/// Returns true if a server at `endpoint` responds and has loaded its data.
pub(super) fn is_responding(endpoint: &str) -> bool {
    let ask = || {
        let mut socket = Socket::connect(endpoint)?;
        ask(&mut socket, &["PING"])
    };
    ask().is_ok()
}

/// The client side of one run.
pub(super) struct RedisSession {
    endpoint: String,
    topics: Vec<String>,
    fetch_bytes: u64,
}

impl RedisSession {
    /// Opens a session. Its only setting is `fetch_bytes`, the size of one read.
    pub(super) fn open(setup: &Setup) -> Result<RedisSession, DriverError> {
        let settings = Settings::new(setup, &["fetch_bytes"])?;
        let fetch_bytes = settings.number("fetch_bytes", 1 << 20)?;
        Ok(RedisSession { endpoint: endpoint(setup)?, topics: setup.topics.clone(), fetch_bytes })
    }
}

impl Session for RedisSession {
    /// Does nothing: the first entry creates the key.
    fn create_topics(&self) -> Result<(), DriverError> {
        Ok(())
    }

    fn producer(&self, _id: u32) -> Result<Box<dyn Producer + '_>, DriverError> {
        let heads = self.topics.iter().map(|topic| {
            // The fifth word is the record.
            let mut head = b"*5\r\n".to_vec();
            ["XADD", topic, "*", FIELD].iter().for_each(|word| put_bulk(&mut head, word.as_bytes()));
            head
        });
        Ok(Box::new(RedisProducer {
            socket: Socket::connect(&self.endpoint)?,
            heads: heads.collect(),
            next_sequence: 0,
        }))
    }

    fn consumer(&self, topic: usize, at_end: bool) -> Result<Box<dyn Consumer + '_>, DriverError> {
        let mut socket = Socket::connect(&self.endpoint)?;
        let topic = self.topics[topic].clone();
        let last_id = if at_end { last_id(&mut socket, &topic)? } else { "0-0".into() };
        Ok(Box::new(RedisConsumer {
            socket,
            topic,
            last_id,
            left: 0,
            is_asked: false,
            fetch_bytes: self.fetch_bytes,
            record_bytes: 1 << 16,
        }))
    }

    fn remove_topics(&self) -> Result<bool, DriverError> {
        let mut socket = Socket::connect(&self.endpoint)?;
        self.topics.iter().try_for_each(|topic| ask(&mut socket, &["DEL", topic]))?;
        Ok(true)
    }
}

struct RedisProducer {
    socket: Socket,
    /// Per topic, the prefix of an `XADD` up to the record.
    heads: Vec<Vec<u8>>,
    /// Responses arrive in request order, across all topics.
    next_sequence: u64,
}

impl Producer for RedisProducer {
    fn send(&mut self, topic: usize, _sequence_number: u64, record: &[u8]) -> Result<(), DriverError> {
        let request = self.socket.request();
        request.extend_from_slice(&self.heads[topic]);
        put_bulk(request, record);
        self.socket.write_if_full()
    }

    fn poll(&mut self, wait: Duration, acks: &mut Vec<Ack>) -> Result<(), DriverError> {
        self.socket.write()?;
        self.socket.receive(wait)?;
        while let Some((token, bytes)) = Token::parse(self.socket.received()) {
            let ok = matches!(token, Token::Bulk(_));
            push_ack(acks, self.next_sequence, ok);
            self.next_sequence += 1;
            self.socket.take(bytes);
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), DriverError> {
        self.socket.write()
    }
}

struct RedisConsumer {
    socket: Socket,
    topic: String,
    /// Id of the last entry that was read.
    last_id: String,
    /// Entries of the current response that have not been read yet.
    left: usize,
    is_asked: bool,
    fetch_bytes: u64,
    /// Size of the last record: a read is bounded by a number of entries, not of bytes.
    record_bytes: u64,
}

impl RedisConsumer {
    fn ask_for_more(&mut self, wait: Duration) -> Result<(), DriverError> {
        let count = (self.fetch_bytes / self.record_bytes.max(1)).clamp(1, FETCH_ENTRIES_MAX).to_string();
        // 0 would block forever.
        let block_ms = wait.as_millis().max(1).to_string();
        let words = ["XREAD", "COUNT", &count, "BLOCK", &block_ms, "STREAMS", &self.topic, &self.last_id];
        put_command(self.socket.request(), &words);
        self.is_asked = true;
        self.socket.write()
    }

    /// Consumes the head of `[[topic, [entry, …]]]` and returns the number of entries, which is 0 after a timeout.
    fn take_head(&mut self) -> Result<Option<usize>, DriverError> {
        let Some((tokens, bytes)) = tokens::<4>(self.socket.received()) else {
            return match Token::parse(self.socket.received()) {
                Some((Token::Null, bytes)) => {
                    self.socket.take(bytes);
                    Ok(Some(0))
                }
                Some((Token::Error(text), _)) => Err(server_error(text)),
                _ => Ok(None),
            };
        };
        let Token::Array(entries) = tokens[3] else { return Err(unexpected_response()) };
        self.socket.take(bytes);
        Ok(Some(entries))
    }

    fn take_entry(&mut self, sink: &mut dyn FnMut(&[u8])) -> Result<bool, DriverError> {
        let Some((tokens, bytes)) = tokens::<ENTRY_TOKENS>(self.socket.received()) else { return Ok(false) };
        let [_, Token::Bulk(id), _, _, Token::Bulk(record)] = tokens else { return Err(unexpected_response()) };
        sink(record);
        self.record_bytes = record.len() as u64;
        self.left -= 1;
        if self.left == 0 {
            self.last_id = String::from_utf8_lossy(id).into_owned();
        }
        self.socket.take(bytes);
        Ok(true)
    }
}

impl Consumer for RedisConsumer {
    fn fetch(&mut self, wait: Duration, sink: &mut dyn FnMut(&[u8])) -> Result<usize, DriverError> {
        let deadline = Instant::now() + wait;
        if !self.is_asked {
            self.ask_for_more(wait)?;
        }
        let mut count = 0;
        loop {
            if self.left == 0 {
                match self.take_head()? {
                    Some(0) => {
                        self.is_asked = false;
                        return Ok(count);
                    }
                    Some(entries) => self.left = entries,
                    None => {}
                }
            }
            while self.left > 0 && self.take_entry(sink)? {
                count += 1;
                self.is_asked = self.left > 0;
            }
            if count > 0 {
                return Ok(count);
            }
            // The server enforces the timeout, but may respond late when it is busy.
            if !self.socket.receive(deadline.saturating_duration_since(Instant::now()) + GRACE)? {
                return Ok(0);
            }
        }
    }
}

/// Extra time allowed for the server's timeout response.
const GRACE: Duration = Duration::from_secs(5);

/// Returns the id of a topic's last entry.
fn last_id(socket: &mut Socket, topic: &str) -> Result<String, DriverError> {
    put_command(socket.request(), &["XREVRANGE", topic, "+", "-", "COUNT", "1"]);
    socket.answer(|socket| {
        let id = match Token::parse(socket.received())? {
            (Token::Array(0), _) => Ok("0-0".to_owned()),
            (Token::Error(text), _) => Err(server_error(text)),
            (_, head_bytes) => match tokens::<ENTRY_TOKENS>(&socket.received()[head_bytes..])?.0[1] {
                Token::Bulk(id) => Ok(String::from_utf8_lossy(id).into_owned()),
                _ => Err(unexpected_response()),
            },
        };
        let all = socket.received().len();
        socket.take(all);
        Some(id)
    })?
}

/// Sends a command whose response is a single token, and fails if that is an error.
fn ask(socket: &mut Socket, words: &[&str]) -> Result<(), DriverError> {
    put_command(socket.request(), words);
    socket.answer(|socket| {
        let (token, bytes) = Token::parse(socket.received())?;
        let answer = if let Token::Error(text) = token { Err(server_error(text)) } else { Ok(()) };
        socket.take(bytes);
        Some(answer)
    })?
}

fn server_error(text: &[u8]) -> DriverError {
    DriverError::System(format!("server error: {}", String::from_utf8_lossy(text)))
}

fn unexpected_response() -> DriverError {
    DriverError::System("unexpected response: expected a list of stream entries".into())
}

fn put_command(out: &mut Vec<u8>, words: &[&str]) {
    let _ = write!(out, "*{}\r\n", words.len());
    words.iter().for_each(|word| put_bulk(out, word.as_bytes()));
}

fn put_bulk(out: &mut Vec<u8>, bytes: &[u8]) {
    // Writing to a vector cannot fail.
    let _ = write!(out, "${}\r\n", bytes.len());
    out.extend_from_slice(bytes);
    out.extend_from_slice(b"\r\n");
}

/// A RESP2 token. An array is its header, followed by its elements as separate tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Token<'a> {
    Array(usize),
    Bulk(&'a [u8]),
    /// A status or a number.
    Line(&'a [u8]),
    Error(&'a [u8]),
    Null,
}

impl Token<'_> {
    /// Parses the first token of `input` and returns it with its length, or `None` if it is incomplete.
    fn parse(input: &[u8]) -> Option<(Token<'_>, usize)> {
        let end = input.iter().position(|&byte| byte == b'\r')?;
        let line = input.get(1..end)?;
        let after = end + 2;
        let length = || std::str::from_utf8(line).ok()?.parse::<usize>().ok();
        let token = match (input[0], length()) {
            (b'*', Some(count)) => Token::Array(count),
            (b'$', Some(bytes)) => {
                let all = after + bytes + 2;
                return (input.len() >= all).then(|| (Token::Bulk(&input[after..after + bytes]), all));
            }
            (b'*' | b'$', None) => Token::Null,
            (b'-', _) => Token::Error(line),
            _ => Token::Line(line),
        };
        (input.len() >= after).then_some((token, after))
    }
}

/// Parses the first `N` tokens and returns them with their total length, or `None` if they are incomplete.
fn tokens<const N: usize>(input: &[u8]) -> Option<([Token<'_>; N], usize)> {
    let mut tokens = [Token::Null; N];
    let mut at = 0;
    for token in &mut tokens {
        let (parsed, bytes) = Token::parse(input.get(at..)?)?;
        *token = parsed;
        at += bytes;
    }
    (at <= input.len()).then_some((tokens, at))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_is_parsed_once_it_is_complete() {
        let entry = b"*2\r\n$3\r\n1-0\r\n*2\r\n$1\r\nd\r\n$4\r\na\r\nb\r\n";
        for end in 0..entry.len() {
            assert_eq!(tokens::<ENTRY_TOKENS>(&entry[..end]), None, "{end}");
        }
        let (tokens, bytes) = tokens::<ENTRY_TOKENS>(entry).unwrap_or(([Token::Null; 5], 0));
        assert_eq!((tokens[1], tokens[4], bytes), (Token::Bulk(b"1-0"), Token::Bulk(b"a\r\nb"), entry.len()));
    }

    #[test]
    fn errors_nulls_and_incomplete_input_are_distinguished() {
        assert_eq!(Token::parse(b"-OOM no\r\n"), Some((Token::Error(b"OOM no"), 9)));
        assert_eq!(Token::parse(b"*-1\r\n"), Some((Token::Null, 5)));
        assert_eq!(Token::parse(b"+PONG\r"), None);
        assert_eq!(Token::parse(b"$3\r\n1-0\r"), None);
    }
}
