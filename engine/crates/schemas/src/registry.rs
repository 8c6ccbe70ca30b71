//! Fetches schemas with their references, and caches the outcome, also if it is a failure.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::Deserialize;
use tokio::time::{Instant, timeout};
use walrus_common::platform::exec;

use crate::formats::Format;
use crate::http::{Client, Failure, segment};
use crate::{Address, Error, Framed, SchemaId, Source, printable};

/// Timeout for all requests for one schema.
const LOAD_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a failure is remembered. Otherwise each record would wait for a registry that is down.
const RETRY_PAUSE: Duration = Duration::from_secs(30);
/// Age at which a schema is fetched again. Its subjects can change, and a replaced registry gives out the same ids.
const REFRESH_AGE: Duration = Duration::from_mins(5);
/// Maximum size of the texts of a schema and all that it refers to.
const SOURCE_BYTES_MAX: usize = 512 << 10;
/// Maximum number of schemas that one refers to, directly or not. This also bounds the depth.
const REFERENCES_MAX: usize = 100;
/// Maximum estimated memory of the cache. It can hold one larger schema.
const CACHE_BYTES_MAX: usize = 32 << 20;
/// The estimate for each entry, on top of its schema.
const ENTRY_BYTES: usize = 4 << 10;

/// A client of a registry. It has no thread and keeps no connection. Clones share the cache.
#[derive(Clone)]
pub struct Registry(Arc<Shared>);

struct Shared {
    client: Client,
    reads_subjects: bool,
    cache: Mutex<Cache>,
    /// Held during a load. One at a time bounds the memory for parsing, and lets the others use the outcome.
    loading: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Default)]
struct Cache {
    entries: HashMap<SchemaId, Entry>,
    bytes: usize,
    /// The time until which no request is made, and the reason.
    outage: Option<(Instant, Error)>,
}

struct Entry {
    outcome: Result<Arc<Schema>, Error>,
    expires_at: Instant,
    bytes: usize,
}

/// A schema that the registry has.
pub struct Schema {
    id: SchemaId,
    subjects: Vec<String>,
    /// The error may quote the schema.
    format: Result<Format, String>,
}

impl Schema {
    /// Returns the subjects under which it is registered. Empty for a GUID, and unless [`Registry::open`] asked for
    /// them.
    pub fn subjects(&self) -> &[String] {
        &self.subjects
    }

    /// Returns a key or value as one line of JSON without control characters. Uses about twice `memory_bytes` at most.
    ///
    /// # Errors
    ///
    /// [`Error::Schema`] if the schema is invalid or beyond a limit, and [`Error::Record`] if the record is.
    pub fn decode(&self, framed: &Framed<'_>, memory_bytes: usize) -> Result<String, Error> {
        let format = self.format.as_ref().map_err(|problem| Error::Schema(self.id, problem.clone()))?;
        contain(|| format.decode(framed, memory_bytes)).map_err(|problem| Error::Record(self.id, problem))
    }
}

impl fmt::Debug for Schema {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Schema").field("id", &self.id).finish_non_exhaustive()
    }
}

/// Runs a library on untrusted input. If it panics, only this schema or record is affected.
fn contain<T>(work: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    let outcome = catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|_| Err("the decoder panicked".into()));
    outcome.map_err(|problem| printable(&problem))
}

impl Registry {
    /// Reads the files that `address` names, but does not connect. With `reads_subjects`, each load also asks for
    /// [`Schema::subjects`].
    ///
    /// # Errors
    ///
    /// Fails if the file of the CAs or of the password is unusable.
    pub fn open(address: &Address, reads_subjects: bool) -> Result<Self, String> {
        let client = Client::new(address)?;
        Ok(Registry(Arc::new(Shared { client, reads_subjects, cache: Mutex::default(), loading: Arc::default() })))
    }

    /// Returns what [`Registry::load`] would, or `None` if that takes a request.
    pub fn cached(&self, id: SchemaId) -> Option<Result<Arc<Schema>, Error>> {
        self.0.cache.lock().get(id)
    }

    /// Returns a schema. If the future is dropped, a load that has begun still finishes and fills the cache.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] if the registry does not answer and the schema is not cached, and [`Error::Schema`] if
    /// the registry does not give it out. Either is returned for 30 seconds without another request.
    pub async fn load(&self, id: SchemaId) -> Result<Arc<Schema>, Error> {
        let turn = Arc::clone(&self.0.loading).lock_owned().await;
        if let Some(outcome) = self.cached(id) {
            return outcome;
        }
        // Without the task, callers that give up before the timeout would never record an outage.
        let shared = Arc::clone(&self.0);
        let task = tokio::spawn(async move {
            let _turn = turn;
            let loaded = shared.load(id).await;
            shared.cache.lock().record(id, loaded)
        });
        task.await.unwrap_or_else(|_| Err(Error::Unavailable("the request was cancelled".into())))
    }
}

impl Cache {
    fn get(&self, id: SchemaId) -> Option<Result<Arc<Schema>, Error>> {
        let now = Instant::now();
        if let Some(entry) = self.entries.get(&id).filter(|entry| now < entry.expires_at) {
            return Some(entry.outcome.clone());
        }
        let (_, error) = self.outage.as_ref().filter(|(until, _)| now < *until)?;
        Some(self.during_outage(id, error))
    }

    fn during_outage(&self, id: SchemaId, error: &Error) -> Result<Arc<Schema>, Error> {
        self.entries.get(&id).and_then(|expired| expired.outcome.clone().ok()).ok_or_else(|| error.clone())
    }

    fn record(&mut self, id: SchemaId, loaded: Result<(Schema, usize), Failure>) -> Result<Arc<Schema>, Error> {
        let now = Instant::now();
        let (outcome, age_max, bytes) = match loaded {
            Ok((schema, bytes)) => (Ok(Arc::new(schema)), REFRESH_AGE, ENTRY_BYTES + bytes),
            Err(Failure::Schema(problem)) => (Err(Error::Schema(id, printable(&problem))), RETRY_PAUSE, ENTRY_BYTES),
            Err(Failure::Unavailable(problem)) => {
                let error = Error::Unavailable(printable(&problem));
                self.outage = Some((now + RETRY_PAUSE, error.clone()));
                return self.during_outage(id, &error);
            }
        };
        self.remove(id);
        // Failures expire soonest, so binary records that only look like framed ones do not push the schemas out.
        while self.bytes + bytes > CACHE_BYTES_MAX
            && let Some((&first, _)) = self.entries.iter().min_by_key(|(_, entry)| entry.expires_at)
        {
            self.remove(first);
        }
        self.bytes += bytes;
        self.entries.insert(id, Entry { outcome: outcome.clone(), expires_at: now + age_max, bytes });
        outcome
    }

    fn remove(&mut self, id: SchemaId) {
        self.bytes -= self.entries.remove(&id).map_or(0, |entry| entry.bytes);
    }
}

#[derive(Deserialize)]
struct Registered {
    schema: String,
    /// Absent for Avro.
    #[serde(rename = "schemaType")]
    kind: Option<String>,
    references: Option<Vec<Reference>>,
}

#[derive(Deserialize)]
struct Reference {
    name: String,
    subject: String,
    version: i32,
}

#[derive(Deserialize)]
struct Version {
    subject: String,
}

impl Shared {
    /// Returns a schema and an estimate of its memory.
    async fn load(&self, id: SchemaId) -> Result<(Schema, usize), Failure> {
        let fetched = timeout(LOAD_TIMEOUT, async { Ok((self.sources(id).await?, self.subjects(id).await?)) }).await;
        let ((kind, sources), subjects) =
            fetched.map_err(|_| Failure::Unavailable("it answers too slowly".into()))??;
        let parsed = exec::spawn_blocking(move || contain(|| Format::parse(&kind, &sources?))).await;
        let parsed = parsed.map_err(|_| Failure::Unavailable("the request was cancelled".into()))?;
        let format_bytes = parsed.as_ref().map_or(0, |(_, bytes)| *bytes);
        let subject_bytes: usize = subjects.iter().map(|subject| 64 + subject.len()).sum();
        Ok((Schema { id, subjects, format: parsed.map(|(format, _)| format) }, format_bytes + subject_bytes))
    }

    async fn subjects(&self, id: SchemaId) -> Result<Vec<String>, Failure> {
        if !self.reads_subjects || matches!(id, SchemaId::Guid(_)) {
            return Ok(Vec::new());
        }
        let versions: Vec<Version> = self.client.get(&format!("/schemas/ids/{id}/versions?deleted=true")).await?;
        Ok(versions.into_iter().map(|version| version.subject).collect())
    }

    /// Returns the type of a schema, and its sources. The inner error may quote the schema.
    async fn sources(&self, id: SchemaId) -> Result<(String, Result<Vec<Source>, String>), Failure> {
        let collection = if matches!(id, SchemaId::Guid(_)) { "guids" } else { "ids" };
        let mut root: Registered = self.client.get(&format!("/schemas/{collection}/{id}")).await?;
        let kind = root.kind.take().unwrap_or_else(|| "AVRO".into());
        // Such a record is JSON already, and is not validated.
        if kind == "JSON" {
            return Ok((kind, Ok(Vec::new())));
        }
        match self.resolve(root).await {
            Ok(sources) => Ok((kind, Ok(sources))),
            Err(Failure::Schema(problem)) => Ok((kind, Err(problem))),
            Err(outage) => Err(outage),
        }
    }

    /// Returns `root` and all that it refers to. Each one follows the schemas that it refers to, unless they form a
    /// cycle. Of several references with one name, the first is used.
    async fn resolve(&self, root: Registered) -> Result<Vec<Source>, Failure> {
        let too_many = || Failure::Schema(format!("it refers to more than {REFERENCES_MAX} schemas"));
        let mut names = HashSet::new();
        let mut bytes = 0;
        let mut sources = Vec::new();
        let mut path = Vec::new();
        let mut fetched = Some((String::new(), root));
        loop {
            if let Some((name, Registered { schema: text, references, .. })) = fetched.take() {
                let references = references.unwrap_or_default();
                bytes += text.len() + references.iter().map(|it| it.name.len() + it.subject.len()).sum::<usize>();
                if bytes > SOURCE_BYTES_MAX {
                    return Err(Failure::Schema("with its references, it is larger than 512 KiB".into()));
                }
                if references.len() > REFERENCES_MAX {
                    return Err(too_many());
                }
                path.push((Source { name, text }, references.into_iter()));
            }
            let Some((_, references)) = path.last_mut() else { return Ok(sources) };
            let Some(Reference { name, subject, version }) = references.find(|it| names.insert(it.name.clone())) else {
                sources.extend(path.pop().map(|(source, _)| source));
                continue;
            };
            if names.len() > REFERENCES_MAX {
                return Err(too_many());
            }
            // Old records still need a version that has been deleted softly.
            let target = format!("/subjects/{}/versions/{version}?deleted=true", segment(&subject));
            let registered = self.client.get(&target).await.map_err(|failure| match failure {
                Failure::Schema(problem) => {
                    Failure::Schema(format!("it refers to version {version} of {subject}, but {problem}"))
                }
                outage @ Failure::Unavailable(_) => outage,
            })?;
            fetched = Some((name, registered));
        }
    }
}
