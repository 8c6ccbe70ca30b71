//! Line mode: requests and replies that end with a newline instead of beginning with a length, for people with `nc`.
//!
//! Only the framing differs. Requests take the same path as framed ones.

use std::io::BufRead;

use walrus_broker::BrokerResponse;
use walrus_client::protocol::{Frames, Request, RequestError};
use walrus_common::records::Records;
use walrus_context::error::{BrokerError, ErrorKind};

use super::connection::{Connection, Next};
use crate::connection::Close;

/// Maximum length of a request, without its line ending.
const LINE_BYTES_MAX: usize = 64 << 10;
/// How many more bytes a partial line is assumed to need. The read buffer grows in steps of at least this size.
const MISSING_BYTES: usize = 4 << 10;
/// Bytes of a record that are escaped between two checks of the output.
const ESCAPE_STEP_BYTES: usize = 4 << 10;

/// What a reply does with a backslash.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Backslash {
    /// It is doubled, so that it cannot be taken for the beginning of an escape.
    Escaped,
    /// It stays, because JSON has escapes of its own.
    Kept,
}

impl Connection {
    /// Collects the `PUT` lines at the front of `bytes`. Returns the bytes consumed, including the line in [`Next`].
    pub(super) fn collect_lines<'a>(&mut self, bytes: &'a [u8]) -> (usize, Next<'a>) {
        let log = &self.channel.broker.log;
        let bytes_max = LINE_BYTES_MAX.min(log.context().config.max_frame_bytes);
        let mut consumed = 0;
        loop {
            let start = consumed;
            let rest = &bytes[consumed..];
            let length = { rest }.skip_until(b'\n').expect("reading a slice cannot fail");
            let complete = rest[..length].strip_suffix(b"\n");
            let line = complete.unwrap_or(rest);
            let line = line.strip_suffix(b"\r").unwrap_or(line);

            // Close the connection rather than skip the line. The rest of it could otherwise be executed as a request,
            // and an overlong HTTP request line would escape the check in `reject`.
            if line.len() > bytes_max {
                let text = format!("a line is longer than {bytes_max} bytes; send larger requests as frames");
                return (consumed, Next::BadFrame(BrokerError::new(ErrorKind::FrameTooLarge, text)));
            }
            if complete.is_none() {
                return (consumed, Next::Incomplete { missing: if rest.is_empty() { 0 } else { MISSING_BYTES } });
            }

            consumed += length;
            if line.is_empty() {
                continue;
            }
            match Request::parse(line) {
                Ok(Request::Put { topic, payload }) => {
                    let end = start + line.len();
                    if !self.writes.add(log.partitions(), topic, end - payload.len()..end) {
                        return (start, Next::MoreWrites);
                    }
                }
                Ok(request) => return (consumed, Next::Request(request)),
                Err(error) => return (consumed, self.parse_login(line).unwrap_or_else(|| reject(line, &error))),
            }
        }
    }

    /// Sends a response that carries data as lines. Returns any other response, which has a short reply.
    pub(super) async fn send_data_lines(&mut self, response: BrokerResponse) -> Result<Option<BrokerResponse>, Close> {
        match response {
            BrokerResponse::Record { payload, .. } => self.send_line("OK ", &payload, Backslash::Escaped).await?,
            BrokerResponse::Json(json) => self.send_line("", &json, Backslash::Kept).await?,
            BrokerResponse::Records(read) => {
                let head = format!("OK {} {}", read.next_offset.0, read.count);
                let list = read.buffers().fold(Vec::with_capacity(read.bytes()), |mut list, chunk| {
                    list.extend_from_slice(chunk);
                    list
                });
                drop(read);
                self.send_list_as_lines(&head, &list).await?;
            }
            other => return Ok(Some(other)),
        }
        Ok(None)
    }

    /// Writes `head`, and then one line for each record of `list`.
    pub(super) async fn send_list_as_lines(&mut self, head: &str, list: &[u8]) -> Result<(), Close> {
        self.send_line(head, b"", Backslash::Escaped).await?;
        for record in Records::parse(list).map_err(|_| Close::Io)? {
            self.send_line("", record, Backslash::Escaped).await?;
        }
        Ok(())
    }

    /// Writes one line. Escaping can quadruple `data`, so the output is sent whenever it is full.
    async fn send_line(&mut self, head: &str, mut data: &[u8], backslash: Backslash) -> Result<(), Close> {
        self.channel.output.small.extend_from_slice(head.as_bytes());
        loop {
            data = put_escaped(&mut self.channel.output.small, data, ESCAPE_STEP_BYTES, backslash);
            if self.channel.output.is_full() {
                self.channel.drain_and_send().await?;
            }
            if data.is_empty() {
                self.channel.output.small.push(b'\n');
                return Ok(());
            }
        }
    }
}

/// Returns the error for a line that is not a valid request. The error closes the connection if the line looks like
/// HTTP.
///
/// Any web page can make a browser send an HTTP request to this port, with text protocol requests as its body. The HTTP
/// request line comes first and never parses, because a topic name cannot begin with `/`. Closing the connection at
/// that line keeps the body from being executed.
fn reject(line: &[u8], error: &RequestError) -> Next<'static> {
    let bad_request = |text: &str| BrokerError::new(ErrorKind::BadRequest, text.to_owned());
    let is_request_line = line.rsplit(|&byte| byte == b' ').next().is_some_and(|word| word.starts_with(b"HTTP/"));
    if is_request_line || line.get(..5).is_some_and(|start| start.eq_ignore_ascii_case(b"host:")) {
        Next::BadFrame(bad_request("this port does not speak HTTP; the console is on the admin port"))
    } else if line.starts_with(b"APPEND ") {
        Next::BadRequest(bad_request("APPEND cannot be sent as a line; use PUT"))
    } else {
        Next::BadRequest(bad_request(&error.to_string()))
    }
}

/// Rewrites the reply frames in `out[start..]` as lines.
pub(super) fn frames_to_lines(out: &mut Vec<u8>, start: usize) {
    let frames = out.split_off(start);
    for body in Frames::new(&frames, usize::MAX) {
        put_escaped(out, body.expect("a reply is never empty"), usize::MAX, Backslash::Escaped);
        out.push(b'\n');
    }
}

/// Writes about `step` bytes of `data`, and returns the rest. Control characters other than the tab, and bytes that are
/// not UTF-8, are escaped, so that a record can neither end the line nor control the terminal.
fn put_escaped<'a>(out: &mut Vec<u8>, data: &'a [u8], step: usize, backslash: Backslash) -> &'a [u8] {
    // Do not split a character, which has at most three continuation bytes.
    let step = step.min(data.len());
    let continuation = data[step..].iter().take(3).take_while(|&&byte| byte & 0xc0 == 0x80).count();
    let (now, rest) = data.split_at(step + continuation);
    for chunk in now.utf8_chunks() {
        for letter in chunk.valid().chars() {
            let mut buffer = [0; 4];
            let bytes = letter.encode_utf8(&mut buffer).as_bytes();
            if letter.is_control() && letter != '\t' || letter == '\\' && backslash == Backslash::Escaped {
                out.extend(bytes.escape_ascii());
            } else {
                out.extend_from_slice(bytes);
            }
        }
        out.extend(chunk.invalid().escape_ascii());
    }
    rest
}
