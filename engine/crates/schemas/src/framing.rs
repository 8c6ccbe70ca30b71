//! Confluent's wire format: how a record names its schema.
//!
//! The id is a zero and four bytes, or a one and a GUID. It is either the beginning of the key or value, or the value
//! of a header. With Protobuf, the indexes of the message type follow the id in the same place.

use std::fmt;

/// Identifies a schema in a registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum SchemaId {
    Number(u32),
    Guid([u8; 16]),
}

impl fmt::Display for SchemaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SchemaId::Number(number) => write!(f, "{number}"),
            SchemaId::Guid(bytes) => bytes.iter().enumerate().try_for_each(|(index, byte)| {
                let separator = if matches!(index, 4 | 6 | 8 | 10) { "-" } else { "" };
                write!(f, "{separator}{byte:02x}")
            }),
        }
    }
}

/// The parts of a record that can have a schema.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Part {
    Key,
    Value,
}

/// What a registry needs to find a schema. The id is not enough, because each of a registry's contexts has its own ids.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Lookup {
    pub(crate) id: SchemaId,
    pub(crate) topic: String,
    pub(crate) part: Part,
    /// The bytes could also be a number from Kafka's `LongSerializer`.
    pub(crate) may_be_long: bool,
}

impl Lookup {
    /// Returns the subject that the serializers use by default.
    pub(crate) fn subject(&self) -> String {
        format!("{}-{}", self.topic, if self.part == Part::Key { "key" } else { "value" })
    }
}

/// A key or value that names a schema. Other binary data can look the same.
#[derive(Debug, Clone, Copy)]
pub struct Framed<'a> {
    id: SchemaId,
    part: Part,
    /// What follows the id, if that is in a header.
    pub(crate) header_rest: Option<&'a [u8]>,
    /// The key or value without the id.
    pub(crate) data: &'a [u8],
}

impl<'a> Framed<'a> {
    /// Looks for an id in the record's last header for `part`, and otherwise at the beginning of `bytes`.
    pub fn find(
        part: Part,
        bytes: &'a [u8],
        headers: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)>,
    ) -> Option<Self> {
        let wanted: &[u8] = if part == Part::Key { b"__key_schema_id" } else { b"__value_schema_id" };
        let header = headers.filter(|(name, _)| *name == wanted).last().and_then(|(_, value)| value);
        if let Some((id, rest)) = header.and_then(split_id) {
            return Some(Framed { id, part, header_rest: Some(rest), data: bytes });
        }
        // The serializers write a GUID only into a header. In front of the data, it would match one in 256 random keys.
        let (id, data) = split_id(bytes).filter(|(id, _)| matches!(id, SchemaId::Number(_)))?;
        Some(Framed { id, part, header_rest: None, data })
    }

    /// Returns how to find the schema, for a record of `topic`.
    pub fn lookup(&self, topic: &str) -> Lookup {
        // With the five bytes of the id, that makes eight.
        let may_be_long = self.header_rest.is_none() && self.data.len() == 3;
        Lookup { id: self.id, topic: topic.to_owned(), part: self.part, may_be_long }
    }

    pub fn id(&self) -> SchemaId {
        self.id
    }
}

fn split_id(bytes: &[u8]) -> Option<(SchemaId, &[u8])> {
    match bytes.split_first()? {
        (0, rest) => {
            let (number, rest) = rest.split_first_chunk()?;
            // Ids are positive. That rules out the small numbers of Kafka's `LongSerializer`.
            let number = u32::try_from(i32::from_be_bytes(*number)).ok().filter(|number| *number > 0)?;
            Some((SchemaId::Number(number), rest))
        }
        (1, rest) => rest.split_first_chunk().map(|(guid, rest)| (SchemaId::Guid(*guid), rest)),
        _ => None,
    }
}
