//! Decodes keys and values through `--schema-registry`, for one request.
//!
//! *Invariant:* a user sees a schema only if one of its subjects belongs to a topic that the user may read. The node
//! logs in to the registry as itself, so a user could otherwise read any schema by producing a record with its id.
//! A GUID needs no such check, because it cannot be guessed.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};
use walrus_common::records::kafka::{Clipped, ClippedRecord};
use walrus_context::access::{Operation, Resource, Session};
use walrus_schemas::{Document, Framed, Lookup, Part, Registry, Schema, SchemaId};

/// How long a request may wait for the registry, and how long it may spend decoding. Together they are well below the
/// request's timeout. With a slow registry, the page therefore shows its records undecoded instead of timing out
/// without them.
const LOADING_TIME: Duration = Duration::from_secs(2);
const DECODING_TIME: Duration = Duration::from_secs(1);
/// The memory for decoding one key or value.
const MEMORY_BYTES: usize = 16 << 20;

const SLOW_REGISTRY: &str = "the schema registry has not answered yet; try again";
const SLOW_DECODING: &str = "decoding the other records took too long; select this one to decode it";
const TOO_LARGE: &str = "the console decodes keys of up to 4 KiB and values of up to 1 MiB; use `walrus-cli consume`";

/// A key or value that names a schema.
pub(super) struct Decoded {
    pub id: SchemaId,
    /// The JSON, or why there is none. `None` if the node has no registry.
    pub json: Option<Result<Document, String>>,
}

impl Decoded {
    pub(super) fn text(&self) -> Option<&str> {
        self.json.as_ref()?.as_ref().ok().map(|document| document.json.as_str())
    }

    pub(super) fn problem(&self) -> Option<&str> {
        self.json.as_ref()?.as_ref().err().map(String::as_str)
    }
}

/// A schema that must be loaded before a record can be decoded.
pub(super) struct Missing(Lookup);

/// The decoding state of one request. Clones share its time limits for loading and decoding.
#[derive(Clone)]
pub(super) struct Decoding {
    registry: Option<Registry>,
    session: Session,
    spent: Arc<Mutex<Spent>>,
}

#[derive(Default)]
struct Spent {
    /// Set by the first load.
    loading_deadline: Option<Instant>,
    decoding: Duration,
}

impl Decoding {
    pub(super) fn new(registry: Option<Registry>, session: &Session) -> Self {
        Decoding { registry, session: session.clone(), spent: Arc::default() }
    }

    pub(super) fn has_registry(&self) -> bool {
        self.registry.is_some()
    }

    /// Loads a missing schema, or gives up at the request's deadline. Afterwards [`Decoding::decode`] no longer reports
    /// that schema as missing, unless the cache has dropped it again.
    pub(super) async fn load(&self, Missing(lookup): Missing) {
        let registry = self.registry.as_ref().expect("only a registry can miss a schema");
        let deadline = *self.spent.lock().loading_deadline.get_or_insert_with(|| Instant::now() + LOADING_TIME);
        // The result is not needed here, because the registry caches both the schema and an error.
        let _ = timeout_at(deadline, registry.load(lookup)).await;
    }

    /// Decodes a record's key and value. Each is `None` if it names no schema. Never waits for the registry: it fails
    /// with `Missing` if a schema has to be loaded first.
    pub(super) fn decode(&self, topic: &str, record: &ClippedRecord) -> Result<[Option<Decoded>; 2], Missing> {
        Ok([self.field(topic, record, Part::Key)?, self.field(topic, record, Part::Value)?])
    }

    fn field(&self, topic: &str, record: &ClippedRecord, part: Part) -> Result<Option<Decoded>, Missing> {
        let field = if part == Part::Key { &record.key } else { &record.value };
        let Some(Clipped { start, bytes }) = field else { return Ok(None) };
        let headers = record.headers.iter().map(|(name, value)| (&*name.start, value.as_ref().map(|it| &*it.start)));
        let Some(framed) = Framed::find(part, start, headers) else { return Ok(None) };
        let id = framed.id();
        let Some(registry) = &self.registry else { return Ok(Some(Decoded { id, json: None })) };
        let is_late = || self.spent.lock().loading_deadline.is_some_and(|deadline| Instant::now() >= deadline);
        let lookup = framed.lookup(topic);
        let json = match registry.cached(&lookup) {
            _ if (start.len() as u64) < *bytes => Err(TOO_LARGE.to_owned()),
            None if is_late() => Err(SLOW_REGISTRY.to_owned()),
            None => return Err(Missing(lookup)),
            Some(Err(error)) => Err(error.to_string()),
            Some(Ok(schema)) => self.json(&schema, &framed),
        };
        Ok(Some(Decoded { id, json: Some(json) }))
    }

    fn json(&self, schema: &Schema, framed: &Framed<'_>) -> Result<Document, String> {
        // Check the permission first, because even the error message about an invalid schema can quote the schema.
        if !self.may_see(framed.id(), schema) {
            return Err(format!("schema {} has no subject of a topic that you may read", framed.id()));
        }
        if self.spent.lock().decoding >= DECODING_TIME {
            return Err(SLOW_DECODING.to_owned());
        }
        let started = Instant::now();
        let json = schema.decode(framed, MEMORY_BYTES);
        self.spent.lock().decoding += started.elapsed();
        json.map_err(|error| error.to_string())
    }

    fn may_see(&self, id: SchemaId, schema: &Schema) -> bool {
        self.session.principal().is_none()
            || matches!(id, SchemaId::Guid(_))
            || schema.topics().any(|topic| self.session.allows(Operation::Read, Resource::Topic(topic)))
    }
}
