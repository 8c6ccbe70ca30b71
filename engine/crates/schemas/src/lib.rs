//! Shows Avro, Protobuf and JSON Schema records as JSON, through a registry with Confluent's REST API.
//!
//! [`Framed`] finds the schema's id in a record, [`Registry`] fetches and caches the [`Schema`], and that decodes the
//! record.
//!
//! *Invariant:* schemas, records and the registry's responses are untrusted. Whatever they hold, the time, memory and
//! stack that they take are bounded, and input beyond a bound gives an [`Error`].
//!
//! The API is the same without the feature `formats`, but no [`Address`] can then be parsed.

mod address;
mod client;
#[cfg_attr(not(feature = "formats"), path = "no_formats.rs")]
mod formats;
mod framing;
pub mod http;
mod registry;

pub use self::address::Address;
pub use self::framing::{Framed, Lookup, Part, SchemaId};
pub use self::registry::{Registry, Schema};

/// A decoded key or value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Document {
    /// One line without control characters.
    pub json: String,
    /// The full name of a Protobuf message. Its schema can have several, with the same fields.
    pub message_type: Option<String>,
}

/// Why a record is not decoded. The text has no control characters, and neither the registry's address nor its login.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// Concerns every schema that is not cached.
    #[error("the schema registry is unavailable: {0}")]
    Unavailable(String),
    #[error("failed to load schema {0}: {1}")]
    Schema(SchemaId, String),
    #[error("failed to decode a record with schema {0}: {1}")]
    Record(SchemaId, String),
}

/// The text of a schema, as the registry has it.
#[cfg_attr(not(feature = "formats"), allow(dead_code, reason = "only the decoders read it"))]
struct Source {
    /// The name under which another schema refers to it. Empty for the record's own schema.
    name: String,
    text: String,
}

/// Shortens a message that may quote untrusted input, and removes what a terminal would obey.
fn printable(message: &str) -> String {
    const CHARS_MAX: usize = 240;
    let letters = message.chars().take(CHARS_MAX);
    letters.map(|letter| if letter.is_control() { ' ' } else { letter }).collect()
}
