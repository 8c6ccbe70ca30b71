//! The decoders. Each writes into a [`Json`], which bounds the size and the depth of the result.

mod avro;
mod json;
mod protobuf;

use self::avro::Avro;
use self::json::Json;
use self::protobuf::Protobuf;
use crate::{Document, Framed, Source};

pub(crate) const IS_AVAILABLE: bool = true;

/// Maximum nesting of a record and of an Avro schema. The decoders recurse, and must fit a stack of 2 MiB.
const DEPTH_MAX: usize = 100;
/// Maximum length of a name in a schema. The libraries repeat a namespace in each name within it.
const NAME_BYTES_MAX: usize = 512;
/// The JSON of a record may have this size, plus [`JSON_BYTES_PER_BYTE`] for each of its bytes. Otherwise a topic of
/// tiny records could take as long to search as one of huge records.
const JSON_BYTES_BASE: usize = 64 << 10;
const JSON_BYTES_PER_BYTE: usize = 200;

const TOO_DEEP: &str = "it is nested more than 100 levels deep";
const TOO_LARGE: &str = "it is too large when decoded";
const TOO_COMPLEX: &str = "it has too many definitions";
const TOO_LONG: &str = "it has a name of more than 512 bytes";
const TRUNCATED: &str = "it ends too early";

pub(crate) enum Format {
    Avro(Avro),
    Protobuf(Protobuf),
    Json,
}

impl Format {
    /// Parses a schema, which is the last of `sources`. `kind` is the registry's `schemaType`. Returns it with an
    /// estimate of its memory in bytes.
    pub(crate) fn parse(kind: &str, sources: &[Source]) -> Result<(Self, usize), String> {
        match kind {
            "AVRO" => Avro::parse(sources).map(|(avro, bytes)| (Format::Avro(avro), bytes)),
            "PROTOBUF" => Protobuf::parse(sources).map(|(protobuf, bytes)| (Format::Protobuf(protobuf), bytes)),
            "JSON" => Ok((Format::Json, 0)),
            _ => Err(format!("its type is {kind}, and not AVRO, PROTOBUF or JSON")),
        }
    }

    pub(crate) fn decode(&self, framed: &Framed<'_>, memory_bytes: usize) -> Result<Document, String> {
        let mut json = Json::new((JSON_BYTES_BASE + JSON_BYTES_PER_BYTE * framed.data.len()).min(memory_bytes / 2));
        let mut message_type = None;
        match self {
            Format::Avro(avro) => avro.decode(framed.data, &mut json)?,
            Format::Protobuf(protobuf) => {
                message_type = Some(crate::printable(&protobuf.decode(framed, memory_bytes, &mut json)?));
            }
            Format::Json => json.copy(text(framed.data)?)?,
        }
        Ok(Document { json: json.finish(), message_type })
    }
}

/// Removes `count` bytes from the front of `input`.
fn take<'a>(input: &mut &'a [u8], count: impl TryInto<usize>) -> Result<&'a [u8], String> {
    count.try_into().ok().and_then(|count| input.split_off(..count)).ok_or_else(|| TRUNCATED.into())
}

fn varint(input: &mut &[u8]) -> Result<u64, String> {
    prost::encoding::decode_varint(input)
        .map_err(|_| if input.is_empty() { TRUNCATED } else { "it has an invalid number" }.into())
}

fn zigzag(input: &mut &[u8]) -> Result<i64, String> {
    varint(input).map(|number| (number >> 1) as i64 ^ -((number & 1) as i64))
}

fn text(bytes: &[u8]) -> Result<&str, String> {
    std::str::from_utf8(bytes).map_err(|_| "it has text that is not UTF-8".into())
}
