//! The input of `produce`: lines of stdin, and records in the format of `consume --json`.

use std::io::{self, BufRead, BufReader, Read, StdinLock};
use std::time::Instant;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::Deserialize;
use serde::de::IgnoredAny;

/// What [`Lines::next`] has found.
#[derive(Debug)]
pub(super) enum Input<'a> {
    /// A line without its terminator.
    Line(&'a [u8]),
    /// The line exceeds the limit.
    TooLong,
    /// The deadline passed before the line was complete.
    Pause,
    End,
}

/// Splits stdin into lines without blocking beyond a deadline.
#[derive(Debug)]
pub(super) struct Lines {
    stdin: BufReader<StdinLock<'static>>,
    /// `None` if the entire input is one line.
    terminator: Option<u8>,
    bytes_max: usize,
    line: Vec<u8>,
    /// Whether `line` has been returned.
    is_returned: bool,
    is_at_end: bool,
}

impl Lines {
    pub(super) fn new(terminator: Option<u8>, bytes_max: usize) -> Self {
        let stdin = BufReader::with_capacity(256 << 10, io::stdin().lock());
        Lines { stdin, terminator, bytes_max, line: Vec::new(), is_returned: false, is_at_end: false }
    }

    pub(super) fn next(&mut self, deadline: Option<Instant>) -> io::Result<Input<'_>> {
        if std::mem::take(&mut self.is_returned) {
            self.line.clear();
        }
        while !self.is_at_end {
            if self.stdin.buffer().is_empty() && deadline.is_some_and(|deadline| !is_readable_by(deadline)) {
                return Ok(Input::Pause);
            }
            let available = self.stdin.fill_buf()?.len() as u64;
            self.is_at_end = available == 0;
            // The limit keeps these calls within the buffer, so they cannot block.
            let mut buffered = (&mut self.stdin).take(available);
            match self.terminator {
                Some(terminator) => buffered.read_until(terminator, &mut self.line)?,
                None => buffered.read_to_end(&mut self.line)?,
            };
            self.is_returned = self.line.pop_if(|last| Some(*last) == self.terminator).is_some()
                || self.is_at_end && (!self.line.is_empty() || self.terminator.is_none());
            if self.line.len() > self.bytes_max {
                return Ok(Input::TooLong);
            }
            if self.is_returned {
                return Ok(Input::Line(&self.line));
            }
        }
        Ok(Input::End)
    }
}

fn is_readable_by(deadline: Instant) -> bool {
    let timeout = Timespec::try_from(deadline.saturating_duration_since(Instant::now())).unwrap_or_default();
    poll(&mut [PollFd::new(&io::stdin(), PollFlags::IN)], Some(&timeout)).is_ok_and(|ready| ready > 0)
}

/// A record as `consume --json` prints it.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct JsonRecord {
    #[serde(rename = "topic")]
    _topic: Option<IgnoredAny>,
    #[serde(rename = "offset")]
    _offset: Option<IgnoredAny>,
    partition: Option<i32>,
    timestamp: Option<i64>,
    key: Option<String>,
    key_base64: Option<String>,
    /// A tombstone must be explicit, so an absent value differs from null.
    #[serde(default = "absent")]
    value: serde_json::Value,
    value_base64: Option<String>,
    #[serde(default)]
    headers: Vec<JsonHeader>,
}

fn absent() -> serde_json::Value {
    false.into()
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct JsonHeader {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
}

/// A record that was parsed from JSON.
#[derive(Debug)]
pub(super) struct Parsed {
    pub(super) partition: Option<i32>,
    pub(super) time_ms: Option<i64>,
    pub(super) key: Option<Vec<u8>>,
    pub(super) value: Option<Vec<u8>>,
    pub(super) headers: Vec<(Vec<u8>, Option<Vec<u8>>)>,
}

/// Parses a line in the format of `consume --json`. The error describes the problem.
pub(super) fn parse_json(line: &[u8]) -> Result<Parsed, String> {
    let record: JsonRecord = serde_json::from_slice(line).map_err(|error| {
        let cause = error.to_string().replace(" at line 1 column", " at column");
        format!(r#"{cause}; expected an object such as {{"key":"k","value":"v"}}"#)
    })?;
    let value = match record.value {
        serde_json::Value::String(text) => Some(text),
        serde_json::Value::Null => None,
        other if other == absent() && record.value_base64.is_some() => None,
        _ => return Err("`value` must be a string, or null for a tombstone".into()),
    };
    let header = |header: JsonHeader| {
        let name = bytes("key", header.key, header.key_base64)?.ok_or("a header has no `key`")?;
        Ok((name, bytes("value", header.value, header.value_base64)?))
    };
    Ok(Parsed {
        partition: record.partition,
        time_ms: record.timestamp,
        key: bytes("key", record.key, record.key_base64)?,
        value: bytes("value", value, record.value_base64)?,
        headers: record.headers.into_iter().map(header).collect::<Result<_, String>>()?,
    })
}

fn bytes(name: &str, text: Option<String>, base64: Option<String>) -> Result<Option<Vec<u8>>, String> {
    match (text, base64) {
        (Some(_), Some(_)) => Err(format!("both `{name}` and `{name}_base64` are set; remove one")),
        (None, Some(base64)) => STANDARD.decode(base64).map(Some).map_err(|_| format!("`{name}_base64` is not Base64")),
        (text, None) => Ok(text.map(String::into_bytes)),
    }
}
