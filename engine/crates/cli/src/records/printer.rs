//! Formats records for `consume`.

use std::io::{self, IsTerminal, Write};

use base64::engine::general_purpose::STANDARD;
use base64::write::EncoderWriter;
use walrus_common::records::kafka::RecordView;

use crate::output::Output;
use crate::units::show_time;

#[derive(Debug, Clone, Copy)]
enum Format<'a> {
    /// Each value verbatim, followed by this separator.
    Values(&'static [u8]),
    /// One line with all fields, without control characters.
    Fields,
    Json,
    /// The format of Kafka's console consumer. It includes the key if there is a separator.
    Kafka {
        key_separator: Option<&'a str>,
    },
}

/// Appends records to a buffer in the format that the flags and the kind of stdout call for.
#[derive(Debug)]
pub(super) struct Printer<'a> {
    topic: &'a str,
    format: Format<'a>,
    is_terminal: bool,
    has_color: bool,
    /// The latest timestamp and its text, which consecutive records often share.
    time: (i64, String),
}

impl<'a> Printer<'a> {
    pub(super) fn new(topic: &'a str, output: &Output, fields: bool) -> Self {
        let is_terminal = io::stdout().is_terminal();
        let format = match () {
            () if output.is_json() => Format::Json,
            () if output.is_raw() => Format::Values(b""),
            () if fields || is_terminal => Format::Fields,
            () => Format::Values(b"\n"),
        };
        Printer { topic, format, is_terminal, has_color: output.color_stdout(), time: (-1, "-".into()) }
    }

    pub(super) fn like_kafka(topic: &'a str, output: &Output, key_separator: Option<&'a str>) -> Self {
        Printer { format: Format::Kafka { key_separator }, ..Printer::new(topic, output, false) }
    }

    pub(super) fn print(
        &mut self,
        out: &mut Vec<u8>,
        partition: i32,
        offset: i64,
        record: &RecordView<'_>,
    ) -> io::Result<()> {
        match self.format {
            Format::Values(separator) => {
                out.extend_from_slice(record.value.unwrap_or_default());
                out.write_all(separator)
            }
            Format::Kafka { key_separator } => {
                if let Some(separator) = key_separator {
                    out.write_all(record.key.unwrap_or(b"null"))?;
                    out.write_all(separator.as_bytes())?;
                }
                out.write_all(record.value.unwrap_or(b"null"))?;
                out.write_all(b"\n")
            }
            Format::Fields => self.fields(out, partition, offset, record),
            Format::Json => self.json(out, partition, offset, record),
        }
    }

    fn fields(&mut self, out: &mut Vec<u8>, partition: i32, offset: i64, record: &RecordView<'_>) -> io::Result<()> {
        if self.time.0 != record.time_ms {
            self.time = (record.time_ms, if record.time_ms == -1 { "-".into() } else { show_time(record.time_ms) });
        }
        let (dim, normal) = if self.has_color { ("\x1b[2m", "\x1b[0m") } else { ("", "") };
        write!(out, "{dim}{} partition={partition} offset={offset}", self.time.1)?;
        if record.key.is_some() {
            out.write_all(b" key=")?;
            escaped(out, record.key)?;
        }
        for (name, value) in record.headers.pairs() {
            out.write_all(b" [")?;
            escaped(out, Some(name))?;
            out.push(b'=');
            escaped(out, value)?;
            out.push(b']');
        }
        write!(out, "{normal}  ")?;
        escaped(out, record.value)?;
        out.write_all(b"\n")
    }

    fn json(&self, out: &mut Vec<u8>, partition: i32, offset: i64, record: &RecordView<'_>) -> io::Result<()> {
        // The characters of a topic name need no escaping.
        let (topic, time_ms) = (self.topic, record.time_ms);
        write!(out, r#"{{"topic":"{topic}","partition":{partition},"offset":{offset},"timestamp":{time_ms}"#)?;
        self.member(out, b",\"key", record.key)?;
        self.member(out, b",\"value", record.value)?;
        out.write_all(b",\"headers\":[")?;
        for (index, (name, value)) in record.headers.pairs().enumerate() {
            self.member(out, if index == 0 { b"{\"key" } else { b",{\"key" }, Some(name))?;
            self.member(out, b",\"value", value)?;
            out.push(b'}');
        }
        out.write_all(b"]}\n")
    }

    /// Writes `opening`, which ends within the name of a JSON member, and then the rest of that member.
    fn member(&self, out: &mut Vec<u8>, opening: &[u8], bytes: Option<&[u8]>) -> io::Result<()> {
        out.write_all(opening)?;
        let Some(bytes) = bytes else { return out.write_all(b"\":null") };
        // JSON escapes only the control characters below U+0020, but terminals also obey the others.
        let is_safe = |text: &&str| !self.is_terminal || !text.chars().any(|char| char > ' ' && char.is_control());
        if let Some(text) = std::str::from_utf8(bytes).ok().filter(is_safe) {
            out.write_all(b"\":")?;
            return Ok(serde_json::to_writer(out, text)?);
        }
        out.write_all(b"_base64\":\"")?;
        let mut encoder = EncoderWriter::new(out, &STANDARD);
        encoder.write_all(bytes)?;
        encoder.finish()?.write_all(b"\"")
    }
}

/// Escapes invalid UTF-8 and all control characters, so that a record can neither command the terminal nor pose as
/// several records.
fn escaped(out: &mut Vec<u8>, bytes: Option<&[u8]>) -> io::Result<()> {
    for chunk in bytes.unwrap_or(b"(null)").utf8_chunks() {
        let (text, mut start) = (chunk.valid(), 0);
        for (index, control) in text.match_indices(char::is_control) {
            write!(out, "{}{}", &text[start..index], control.escape_default())?;
            start = index + control.len();
        }
        out.write_all(&text.as_bytes()[start..])?;
        chunk.invalid().iter().try_for_each(|byte| write!(out, "\\x{byte:02x}"))?;
    }
    Ok(())
}
