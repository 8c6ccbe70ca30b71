//! A low-level client for the text protocol.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

use crate::{WAIT_TIMEOUT, eventually};

/// A connection that sends and receives raw frames.
pub struct RawClient {
    pub stream: TcpStream,
}

impl RawClient {
    pub fn connect(address: SocketAddr) -> Self {
        let stream = TcpStream::connect(address).expect("connects");
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a timeout can be set");
        stream.set_nodelay(true).expect("nodelay can be set");
        RawClient { stream }
    }

    pub fn send_bytes(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).expect("the write succeeds");
    }

    pub fn send(&mut self, body: impl AsRef<[u8]>) {
        self.send_bytes(&frame(body.as_ref()));
    }

    /// Returns the body of the next reply.
    pub fn receive(&mut self) -> Vec<u8> {
        let mut prefix = [0; 4];
        self.stream.read_exact(&mut prefix).expect("a reply comes");
        let mut body = vec![0; u32::from_le_bytes(prefix) as usize];
        self.stream.read_exact(&mut body).expect("the reply is complete");
        body
    }

    pub fn receive_text(&mut self) -> String {
        String::from_utf8(self.receive()).expect("text")
    }

    /// Sends one request and returns its reply as text.
    pub fn call(&mut self, body: impl AsRef<[u8]>) -> String {
        self.send(body);
        self.receive_text()
    }

    pub fn json(&mut self, body: &str) -> serde_json::Value {
        serde_json::from_str(&self.call(body)).expect("JSON")
    }

    /// Sends requests in one write, and waits until a reply can be read. Dropping the client then resets the connection.
    pub fn send_without_reading(&mut self, requests: &[&str]) {
        self.send_bytes(&requests.iter().flat_map(|request| frame(request.as_bytes())).collect::<Vec<_>>());
        assert_eq!(self.stream.peek(&mut [0]).expect("a reply comes"), 1);
    }

    /// Waits for `count` records of the shared cursor, and asserts that it has no more.
    pub fn get_all(&mut self, topic: &str, count: usize) -> Vec<String> {
        let get = format!("GET {topic}");
        let next = |_| eventually("a record is delivered", || self.call(&get).strip_prefix("OK ").map(str::to_owned));
        let records = (0..count).map(next).collect();
        assert_eq!(self.call(&get), "EMPTY", "after {records:?}");
        records
    }

    /// Asserts that the broker has closed the connection.
    pub fn expect_closed(&mut self) {
        let mut byte = [0];
        match self.stream.read(&mut byte) {
            Ok(0) => {}
            Ok(_) => panic!("expected EOF, but got another reply"),
            Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset, "{error}"),
        }
    }

    /// Fetches everything from `offset` on, as `(offset, record)`.
    pub fn fetch_all(&mut self, topic: &str, mut offset: u64) -> Vec<(u64, Vec<u8>)> {
        let mut all = Vec::new();
        loop {
            self.send(format!("FETCH {topic} {offset} 100000"));
            let (next, records) = parse_fetched(&self.receive());
            if records.is_empty() {
                return all;
            }
            all.extend((offset..).zip(records));
            assert_eq!(all.len() as u64, next - all[0].0, "offsets have no gap");
            offset = next;
        }
    }
}

/// Prefixes `body` with its length.
pub fn frame(body: &[u8]) -> Vec<u8> {
    let mut frame = (body.len() as u32).to_le_bytes().to_vec();
    frame.extend_from_slice(body);
    frame
}

/// Returns the body of an `APPEND` request.
pub fn append_body(topic: &str, records: &[&[u8]]) -> Vec<u8> {
    let mut body = format!("APPEND {topic}\n").into_bytes();
    for record in records {
        body.extend_from_slice(&frame(record));
    }
    body
}

/// Parses a `FETCH` reply into the next offset and the records.
pub fn parse_fetched(body: &[u8]) -> (u64, Vec<Vec<u8>>) {
    let line = body.iter().position(|&byte| byte == b'\n');
    let line = line.unwrap_or_else(|| panic!("not a FETCH reply: {}", String::from_utf8_lossy(body)));
    let words: Vec<&str> = std::str::from_utf8(&body[..line]).expect("text").split(' ').collect();
    assert_eq!(words[0], "OK");
    let mut rest = &body[line + 1..];
    let mut records = Vec::new();
    while let Some((prefix, tail)) = rest.split_first_chunk::<4>() {
        let (record, tail) = tail.split_at(u32::from_le_bytes(*prefix) as usize);
        records.push(record.to_vec());
        rest = tail;
    }
    assert_eq!(words[2].parse::<usize>().expect("a count"), records.len());
    (words[1].parse().expect("an offset"), records)
}
