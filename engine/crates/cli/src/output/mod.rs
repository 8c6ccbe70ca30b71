//! Output formatting: records and JSON go to stdout, messages to stderr.

pub(crate) mod pipe;
pub(crate) mod table;

use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::Serialize;
use serde_json::{Value, json};
use walrus_client::Delivery;
use walrus_client::protocol::ErrorCode;

use crate::args::ColorChoice;
use crate::failure::Failure;

/// How records are printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Style {
    /// One record per line, verbatim.
    Lines,
    /// One record per line, with control characters escaped.
    Escaped,
    /// Verbatim, without separators.
    Raw,
    /// One JSON object per line.
    Json,
}

/// Prints records and messages in the chosen style.
#[derive(Debug, Clone)]
pub(crate) struct Output {
    style: Style,
    color_stdout: bool,
    color_stderr: bool,
}

impl Output {
    pub(crate) fn new(json: bool, raw: bool, color: ColorChoice) -> Self {
        let stdout_is_terminal = io::stdout().is_terminal();
        let stderr_is_terminal = io::stderr().is_terminal();
        let style = match (json, raw) {
            (true, _) => Style::Json,
            (_, true) => Style::Raw,
            _ if stdout_is_terminal => Style::Escaped,
            _ => Style::Lines,
        };

        let wanted = |is_terminal: bool| match color {
            ColorChoice::Always => true,
            ColorChoice::Never => false,
            ColorChoice::Auto => is_terminal && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty()),
        };
        Output { style, color_stdout: wanted(stdout_is_terminal), color_stderr: wanted(stderr_is_terminal) }
    }

    /// Applies the flags `--json` and `--raw`. Without either, the style stays as it is.
    pub(crate) fn restyle(&mut self, json: bool, raw: bool) {
        if json {
            self.style = Style::Json;
        } else if raw {
            self.style = Style::Raw;
        }
    }

    /// Prints a value to stdout as one line of JSON.
    pub(crate) fn json(&self, value: &impl Serialize) -> io::Result<()> {
        debug_assert!(self.is_json(), "people get tables");
        writeln!(io::stdout(), "{}", serde_json::to_string(value)?)
    }

    pub(crate) fn is_json(&self) -> bool {
        self.style == Style::Json
    }

    pub(crate) fn is_raw(&self) -> bool {
        self.style == Style::Raw
    }

    pub(crate) fn color_stdout(&self) -> bool {
        self.color_stdout
    }

    /// Reports success: `fields` on stdout in JSON mode, otherwise `OK` and `message` on stderr.
    pub(crate) fn done(&self, fields: Value, message: &str) -> io::Result<()> {
        if self.is_json() {
            let mut object = json!({ "ok": true });
            if let (Some(object), Value::Object(fields)) = (object.as_object_mut(), fields) {
                object.extend(fields);
            }
            return writeln!(io::stdout(), "{object}");
        }
        let ok = paint(self.color_stderr, "32", "OK");
        let space = if message.is_empty() { "" } else { " " };
        // The command has succeeded even if stderr is closed.
        let _ = writeln!(io::stderr(), "{ok}{space}{message}");
        Ok(())
    }

    /// Prints an informational message to stderr.
    pub(crate) fn note(&self, text: &str) {
        let text =
            if self.is_json() { json!({ "note": text }).to_string() } else { paint(self.color_stderr, "2", text) };
        let _ = writeln!(io::stderr(), "{text}");
    }

    /// Prints an error to stderr as one line.
    pub(crate) fn failure(&self, failure: &Failure) {
        if matches!(failure, Failure::NoRecord) && !self.is_json() {
            return self.note(&failure.to_string());
        }
        if matches!(failure, Failure::Unhealthy(_)) {
            return;
        }
        // If stderr is closed, there is nowhere to report the error.
        let _ = if self.is_json() {
            let code = failure.code().map(ErrorCode::name);
            writeln!(io::stderr(), "{}", json!({ "ok": false, "code": code, "error": failure.to_string() }))
        } else {
            let label = paint(self.color_stderr, "31;1", "error:");
            writeln!(io::stderr(), "{label} {failure}{}", failure.hint())
        };
    }

    /// Prints one record. Only `fetch` knows its `offset`.
    pub(crate) fn record(&self, out: &mut impl Write, offset: Option<u64>, record: &[u8]) -> io::Result<()> {
        match self.style {
            Style::Raw => out.write_all(record),
            Style::Lines => {
                out.write_all(record)?;
                out.write_all(b"\n")
            }
            Style::Escaped => writeln!(out, "{}", escape(record)),
            Style::Json => {
                let mut object = value_object(record);
                if let Some(offset) = offset {
                    object["offset"] = offset.into();
                }
                writeln!(out, "{object}")
            }
        }
    }

    /// Prints records of a share group to stdout. Unless it is raw, a line also says which record it is.
    pub(crate) fn deliveries(&self, topic: &str, records: &[Delivery]) -> io::Result<()> {
        let mut out = io::BufWriter::new(io::stdout().lock());
        for Delivery { partition, offset, delivery_count, value } in records {
            if self.is_json() {
                let mut object = value_object(value);
                object["topic"] = topic.into();
                object["partition"] = json!(partition);
                object["offset"] = json!(offset);
                object["delivery_count"] = json!(delivery_count);
                writeln!(out, "{object}")?;
            } else if !self.is_raw() {
                let head = format!("partition={partition} offset={offset} delivery={delivery_count}");
                writeln!(out, "{}  {}", paint(self.color_stdout, "2", &head), table::cell(&escape(value)))?;
            } else {
                self.record(&mut out, None, value)?;
            }
        }
        out.flush()
    }

    /// Prints JSON from the broker: indented on a terminal, otherwise verbatim.
    pub(crate) fn document(&self, text: &str) -> io::Result<()> {
        match serde_json::from_str::<Value>(text) {
            Ok(value) if self.style == Style::Escaped => writeln!(io::stdout(), "{value:#}"),
            _ => writeln!(io::stdout(), "{text}"),
        }
    }
}

fn value_object(record: &[u8]) -> Value {
    match std::str::from_utf8(record) {
        Ok(text) => json!({ "value": text }),
        Err(_) => json!({ "value_base64": STANDARD.encode(record) }),
    }
}

/// Returns true if stdout is a pipe without a reader. On an idle topic no write would fail, so `consume --follow |
/// head` would otherwise end only at the next record.
pub(crate) fn is_stdout_closed() -> bool {
    let stdout = io::stdout();
    let mut polled = [PollFd::new(&stdout, PollFlags::empty())];
    poll(&mut polled, Some(&Timespec::default())).is_ok()
        && polled[0].revents().intersects(PollFlags::ERR | PollFlags::HUP)
}

/// Fsyncs stdout if it is a file. Otherwise a power failure could take records that a group has already moved past.
pub(crate) fn fsync_stdout() -> io::Result<()> {
    let stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    if stdout.metadata()?.is_file() { stdout.sync_data() } else { Ok(()) }
}

/// Wraps `text` in a terminal colour, if colours are on.
pub(crate) fn paint(on: bool, color: &str, text: &str) -> String {
    if on { format!("\x1b[{color}m{text}\x1b[0m") } else { text.into() }
}

/// Escapes control characters and invalid UTF-8, so that a record cannot send commands to the terminal.
pub(crate) fn escape(record: &[u8]) -> String {
    let mut text = String::with_capacity(record.len());
    for chunk in record.utf8_chunks() {
        for char in chunk.valid().chars() {
            match char {
                '\n' | '\t' => text.push(char),
                control if control.is_control() => text.extend(control.escape_default()),
                other => text.push(other),
            }
        }
        for byte in chunk.invalid() {
            // Writing to a `String` cannot fail.
            let _ = write!(text, "\\x{byte:02x}");
        }
    }
    text
}

/// Returns the rate per second, rounded down.
pub(crate) fn per_second(count: u64, elapsed: Duration) -> u64 {
    let elapsed_us = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX).max(1);
    count.saturating_mul(1_000_000) / elapsed_us
}

/// Formats a number with its noun: `1 partition`, `1,200 records`.
pub(crate) fn count(number: u64, noun: &str) -> String {
    format!("{} {noun}{}", thousands(number), if number == 1 { "" } else { "s" })
}

/// Formats a number with thousands separators: `1234567` → `1,234,567`.
pub(crate) fn thousands(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_cannot_take_over_the_terminal() {
        assert_eq!(escape(b"a\x1b[2Jb\xff\n"), "a\\u{1b}[2Jb\\xff\n");
        assert_eq!(escape("grüße".as_bytes()), "grüße");
    }

    #[test]
    fn numbers_are_grouped() {
        assert_eq!([0, 999, 1_000, 1_234_567].map(thousands), ["0", "999", "1,000", "1,234,567"].map(String::from));
    }
}
