//! Decodes keys and values for `consume --schema-registry`, and warns of those that it cannot decode.

use std::collections::HashSet;

use tokio::runtime::{Builder, Runtime};
use walrus_common::records::kafka::RecordView;
use walrus_schemas::{Address, Error, Framed, Part, Registry, SchemaId};

use super::printer::Place;
use crate::failure::Failure;
use crate::output::Output;

/// The memory for decoding one key or value.
const MEMORY_BYTES: usize = 512 << 20;
/// Maximum number of warnings. Binary data that only looks like a schema's id can have another one in each record.
const WARNINGS_MAX: usize = 10;

/// A key or value that names a schema.
#[derive(Debug)]
pub(super) struct Field {
    pub(super) id: SchemaId,
    /// `None` if it cannot be decoded.
    pub(super) json: Option<String>,
    /// The name of its Protobuf message.
    pub(super) message_type: Option<String>,
}

/// The parts of a record that name a schema. The default stands for a record that was not looked at.
#[derive(Debug, Default)]
pub(super) struct Decoded {
    pub(super) key: Option<Field>,
    pub(super) value: Option<Field>,
}

impl Decoded {
    pub(super) fn key_json(&self) -> Option<&str> {
        self.key.as_ref()?.json.as_deref()
    }

    pub(super) fn value_json(&self) -> Option<&str> {
        self.value.as_ref()?.json.as_deref()
    }

    pub(super) fn has_failed(&self) -> bool {
        self.key.iter().chain(&self.value).any(|field| field.json.is_none())
    }
}

pub(super) struct SchemaDecoder {
    registry: Registry,
    runtime: Runtime,
    output: Output,
    /// The schemas that have had a warning. `None` stands for the registry itself.
    warned: HashSet<Option<SchemaId>>,
}

impl SchemaDecoder {
    /// Takes the value of `--schema-registry`. Does not connect.
    pub(super) fn open(address: &str, output: &Output) -> Result<Self, Failure> {
        let usage = |problem: &str| Failure::Usage(format!("--schema-registry: {problem}"));
        let address: Address = address.parse().map_err(usage)?;
        let registry = Registry::open(&address, false).map_err(|problem| usage(&problem))?;
        let runtime = Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|error| Failure::Refused(format!("failed to start a runtime: {error}")))?;
        Ok(SchemaDecoder { registry, runtime, output: output.clone(), warned: HashSet::new() })
    }

    pub(super) fn decode<'r>(&mut self, place: Place<'_>, record: &RecordView<'r>) -> Decoded {
        let mut field = |part, bytes: Option<&'r [u8]>| {
            let framed = Framed::find(part, bytes?, record.headers.pairs())?;
            let lookup = framed.lookup(place.topic);
            let schema =
                self.registry.cached(&lookup).unwrap_or_else(|| self.runtime.block_on(self.registry.load(lookup)));
            let document = schema.and_then(|schema| schema.decode(&framed, MEMORY_BYTES));
            let (json, message_type) = document
                .inspect_err(|error| self.warn(error, place))
                .map_or((None, None), |it| (Some(it.json), it.message_type));
            Some(Field { id: framed.id(), json, message_type })
        };
        Decoded { key: field(Part::Key, record.key), value: field(Part::Value, record.value) }
    }

    fn warn(&mut self, error: &Error, Place { topic, partition, offset }: Place<'_>) {
        let cause = match error {
            Error::Unavailable(_) => None,
            Error::Schema(..) | Error::Record(..) if self.warned.len() >= WARNINGS_MAX => return,
            Error::Schema(id, _) | Error::Record(id, _) => Some(*id),
        };
        if self.warned.insert(cause) {
            self.output.note(&format!(
                "warning: {error}. Such records stay undecoded; the first is at offset {offset} of {topic}/{partition}"
            ));
            if self.warned.len() == WARNINGS_MAX {
                self.output.note("warning: further schemas with such problems are not reported");
            }
        }
    }
}
