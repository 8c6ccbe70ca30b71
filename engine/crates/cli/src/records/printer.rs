//! Formats records for `consume`.

use std::io::{self, IsTerminal, Write};

use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;
use walrus_client::Delivery;
use walrus_common::records::kafka::RecordView;
use walrus_schemas::{Framed, Part, SchemaId};

use super::decoding::{Decoded, Field};
use super::json_object::JsonObject;
use super::template::{Piece, Template};
use crate::output::{Output, paint};
use crate::units::show_time;

/// Where a record is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place<'a> {
    pub topic: &'a str,
    pub partition: i32,
    pub offset: i64,
}

#[derive(Debug, Clone, Copy)]
enum Format<'a> {
    /// Each value verbatim, even if it has a schema.
    Raw,
    /// Each value on a line: verbatim, unless it has been looked up in a registry.
    Values,
    /// One line with all fields, without control characters.
    Fields,
    Json,
    Template(&'a Template),
    /// The format of Kafka's console consumer. It includes the key if there is a separator.
    Kafka {
        key_separator: Option<&'a str>,
    },
}

/// Appends records to a buffer in the format that the flags and the kind of stdout call for.
#[derive(Debug)]
pub(super) struct Printer<'a> {
    format: Format<'a>,
    names_topic: bool,
    is_terminal: bool,
    has_color: bool,
    /// The latest timestamp and its text, which consecutive records often share.
    time: (i64, String),
}

impl<'a> Printer<'a> {
    pub(super) fn new(output: &Output, fields: bool, template: Option<&'a Template>) -> Self {
        let is_terminal = io::stdout().is_terminal();
        let format = match template {
            Some(template) => Format::Template(template),
            None if output.is_json() => Format::Json,
            None if output.is_raw() => Format::Raw,
            None if fields || is_terminal => Format::Fields,
            None => Format::Values,
        };
        Printer { format, names_topic: false, is_terminal, has_color: output.color_stdout(), time: (-1, "-".into()) }
    }

    pub(super) fn like_kafka(output: &Output, key_separator: Option<&'a str>) -> Self {
        Printer { format: Format::Kafka { key_separator }, ..Printer::new(output, false, None) }
    }

    /// Adds the topic to the line with all fields.
    pub(super) fn name_topic(&mut self) {
        self.names_topic = true;
    }

    pub(super) fn print(
        &mut self,
        out: &mut Vec<u8>,
        place: Place<'_>,
        record: &RecordView<'_>,
        decoded: &Decoded,
    ) -> io::Result<()> {
        match self.format {
            Format::Raw => out.write_all(record.value.unwrap_or_default()),
            Format::Values => {
                for_program(out, record.value, decoded.value.as_ref());
                out.write_all(b"\n")
            }
            Format::Kafka { key_separator } => {
                if let Some(separator) = key_separator {
                    out.write_all(record.key.unwrap_or(b"null"))?;
                    out.write_all(separator.as_bytes())?;
                }
                out.write_all(record.value.unwrap_or(b"null"))?;
                out.write_all(b"\n")
            }
            Format::Fields => self.fields(out, place, record, decoded),
            Format::Json => self.json(out, place, record, decoded),
            Format::Template(template) => self.template(out, template, place, record, decoded),
        }
    }

    /// Prints a record of a share group. `record` holds only its value.
    pub(super) fn print_delivery(
        &mut self,
        out: &mut Vec<u8>,
        place: Place<'_>,
        Delivery { delivery_count, .. }: &Delivery,
        record: &RecordView<'_>,
        decoded: &Decoded,
    ) -> io::Result<()> {
        let Place { topic, partition, offset } = place;
        match self.format {
            Format::Fields => {
                let head = format!("partition={partition} offset={offset} delivery={delivery_count}");
                write!(out, "{}  ", paint(self.has_color, "2", &head))?;
                for_person(out, record, Part::Value, decoded.value_json())?;
                out.write_all(b"\n")
            }
            Format::Json => {
                let mut object = JsonObject::begin(out)?;
                object.put("delivery_count", delivery_count)?;
                object.put("offset", offset)?;
                object.put("partition", partition)?;
                object.put("topic", topic)?;
                self.part(&mut object, "value", record.value, decoded.value.as_ref())?;
                object.end()?;
                out.write_all(b"\n")
            }
            _ => self.print(out, place, record, decoded),
        }
    }

    fn fields(
        &mut self,
        out: &mut Vec<u8>,
        place: Place<'_>,
        record: &RecordView<'_>,
        decoded: &Decoded,
    ) -> io::Result<()> {
        if self.time.0 != record.time_ms {
            self.time = (record.time_ms, if record.time_ms == -1 { "-".into() } else { show_time(record.time_ms) });
        }

        let (dim, normal) = if self.has_color { ("\x1b[2m", "\x1b[0m") } else { ("", "") };
        write!(out, "{dim}{}", self.time.1)?;
        if self.names_topic {
            write!(out, " topic={}", place.topic)?;
        }
        write!(out, " partition={} offset={}", place.partition, place.offset)?;
        if record.key.is_some() {
            out.write_all(b" key=")?;
            for_person(out, record, Part::Key, decoded.key_json())?;
        }
        for (name, value) in record.headers.pairs() {
            out.write_all(b" [")?;
            text_or_hex(out, Some(name))?;
            out.push(b'=');
            text_or_hex(out, value)?;
            out.push(b']');
        }

        write!(out, "{normal}  ")?;
        for_person(out, record, Part::Value, decoded.value_json())?;
        out.write_all(b"\n")
    }

    fn template(
        &self,
        out: &mut Vec<u8>,
        template: &Template,
        place: Place<'_>,
        record: &RecordView<'_>,
        decoded: &Decoded,
    ) -> io::Result<()> {
        for piece in template.pieces() {
            match piece {
                Piece::Literal(letter) => write!(out, "{letter}")?,
                Piece::Topic => out.write_all(place.topic.as_bytes())?,
                Piece::Partition => write!(out, "{}", place.partition)?,
                Piece::Offset => write!(out, "{}", place.offset)?,
                Piece::Timestamp => write!(out, "{}", record.time_ms)?,
                Piece::Key if self.is_terminal => for_person(out, record, Part::Key, decoded.key_json())?,
                Piece::Key => for_program(out, record.key, decoded.key.as_ref()),
                Piece::Value if self.is_terminal => for_person(out, record, Part::Value, decoded.value_json())?,
                Piece::Value => for_program(out, record.value, decoded.value.as_ref()),
                Piece::Headers => {
                    for (index, (name, value)) in record.headers.pairs().enumerate() {
                        if index > 0 {
                            out.push(b',');
                        }
                        text_or_hex(out, Some(name))?;
                        out.push(b'=');
                        text_or_hex(out, value)?;
                    }
                }
            }
        }
        Ok(())
    }

    fn json(&self, out: &mut Vec<u8>, place: Place<'_>, record: &RecordView<'_>, decoded: &Decoded) -> io::Result<()> {
        let mut object = JsonObject::begin(out)?;
        object.put("topic", place.topic)?;
        object.put("partition", place.partition)?;
        object.put("offset", place.offset)?;
        object.put("timestamp", record.time_ms)?;
        self.part(&mut object, "key", record.key, decoded.key.as_ref())?;
        self.part(&mut object, "value", record.value, decoded.value.as_ref())?;
        object.put_objects("headers", record.headers.pairs(), |header, (name, value)| {
            self.member(header, "key", Some(name))?;
            self.member(header, "value", value)
        })?;
        object.end()?;
        out.write_all(b"\n")
    }

    /// Like [`Printer::member`], for a key or a value. A decoded one gets other names, which `produce --json` rejects.
    /// Otherwise it would store the JSON in place of the original bytes.
    fn part(
        &self,
        object: &mut JsonObject<'_>,
        name: &str,
        bytes: Option<&[u8]>,
        field: Option<&Field>,
    ) -> io::Result<()> {
        let Some(Field { id, json, message_type }) = field else { return self.member(object, name, bytes) };

        match id {
            SchemaId::Number(number) => object.put(format_args!("{name}_schema_id"), number)?,
            SchemaId::Guid(_) => object.put(format_args!("{name}_schema_id"), format_args!("{id}"))?,
        }
        if let Some(message_type) = message_type {
            object.put(format_args!("{name}_type"), message_type)?;
        }
        match json {
            Some(json) => object.put_json(format_args!("{name}_json"), json),
            None => base64_member(object, name, bytes.unwrap_or_default()),
        }
    }

    /// Adds `bytes` to `object` as text if possible, and otherwise in base64.
    fn member(&self, object: &mut JsonObject<'_>, name: &str, bytes: Option<&[u8]>) -> io::Result<()> {
        let Some(bytes) = bytes else { return object.put(name, serde_json::Value::Null) };
        // JSON escapes only the control characters below U+0020, but terminals also obey the others.
        let is_safe = |text: &&str| !self.is_terminal || !text.chars().any(|char| char > ' ' && char.is_control());
        match std::str::from_utf8(bytes).ok().filter(is_safe) {
            Some(text) => object.put(name, text),
            None => base64_member(object, name, bytes),
        }
    }
}

fn base64_member(object: &mut JsonObject<'_>, name: &str, bytes: &[u8]) -> io::Result<()> {
    object.put(format_args!("{name}_base64"), format_args!("{}", Base64Display::new(bytes, &STANDARD)))
}

/// Writes a key or a value for a pipe. Null is empty.
fn for_program(out: &mut Vec<u8>, bytes: Option<&[u8]>, field: Option<&Field>) {
    match field {
        None => out.extend_from_slice(bytes.unwrap_or_default()),
        Some(Field { json: Some(json), .. }) => out.extend_from_slice(json.as_bytes()),
        Some(Field { json: None, .. }) => hex(out, bytes.unwrap_or_default()),
    }
}

/// Writes a key or a value for a terminal. `json` has no control characters.
fn for_person(out: &mut Vec<u8>, record: &RecordView<'_>, part: Part, json: Option<&str>) -> io::Result<()> {
    if let Some(json) = json {
        return out.write_all(json.as_bytes());
    }
    let bytes = if part == Part::Key { record.key } else { record.value };
    match bytes.and_then(|bytes| Framed::find(part, bytes, record.headers.pairs())) {
        Some(framed) => {
            write!(out, "(schema {}) ", framed.id())?;
            hex(out, bytes.unwrap_or_default());
            Ok(())
        }
        None => text_or_hex(out, bytes),
    }
}

/// Writes printable UTF-8 with its tabs and line breaks escaped, and anything else in hexadecimal. A record can
/// therefore neither command the terminal nor pose as several records.
fn text_or_hex(out: &mut Vec<u8>, bytes: Option<&[u8]>) -> io::Result<()> {
    let bytes = bytes.unwrap_or(b"(null)");
    let is_binary = |letter: char| letter.is_control() && !matches!(letter, '\t' | '\n' | '\r');
    let Some(text) = std::str::from_utf8(bytes).ok().filter(|text| !text.contains(is_binary)) else {
        hex(out, bytes);
        return Ok(());
    };
    let mut start = 0;
    for (index, control) in text.match_indices(['\t', '\n', '\r']) {
        write!(out, "{}{}", &text[start..index], control.escape_default())?;
        start = index + control.len();
    }
    out.write_all(&bytes[start..])
}

fn hex(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend_from_slice(b"0x");
    out.extend(bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]).map(|digit| b"0123456789abcdef"[digit as usize]));
}
