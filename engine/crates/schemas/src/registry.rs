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

use crate::client::{Client, Failure, segment};
use crate::formats::Format;
use crate::{Address, Document, Error, Framed, Lookup, Part, SchemaId, Source, printable};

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
    entries: HashMap<Lookup, Entry>,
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
    lookup: Lookup,
    subjects: Vec<String>,
    /// The error may quote the schema.
    format: Result<Format, String>,
}

impl Schema {
    /// Returns the topics of the subjects under which it is registered. There are none for a GUID, and may be none
    /// unless [`Registry::open`] asked for them.
    pub fn topics(&self) -> impl Iterator<Item = &str> {
        self.subjects.iter().map(|subject| owner(subject).0)
    }

    /// Returns a key or value as JSON. Uses about twice `memory_bytes` at most.
    ///
    /// # Errors
    ///
    /// [`Error::Schema`] if the schema is invalid or beyond a limit, and [`Error::Record`] if the record is, or if its
    /// bytes allow two readings.
    pub fn decode(&self, framed: &Framed<'_>, memory_bytes: usize) -> Result<Document, Error> {
        let Lookup { id, ref topic, part, may_be_long } = self.lookup;
        let mut owners = self.subjects.iter().map(|subject| owner(subject));
        if may_be_long && !owners.any(|(name, only)| name == topic && only.is_none_or(|only| only == part)) {
            return Err(Error::Record(
                id,
                "its 8 bytes may be a plain number, and the schema is not registered for them".into(),
            ));
        }
        let format = self.format.as_ref().map_err(|problem| Error::Schema(id, problem.clone()))?;
        contain(|| format.decode(framed, memory_bytes)).map_err(|problem| Error::Record(id, problem))
    }
}

impl fmt::Debug for Schema {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Schema").field("id", &self.lookup.id).finish_non_exhaustive()
    }
}

/// Splits `:.CONTEXT:NAME` before the name. A subject of the default context has only its name.
fn split_context(subject: &str) -> (&str, &str) {
    let name = subject.strip_prefix(":.").and_then(|rest| rest.split_once(':')).map_or(subject, |(_, name)| name);
    subject.split_at(subject.len() - name.len())
}

/// Returns the topic and the part of `TOPIC-key`, `TOPIC-value` or `TOPIC-NAMESPACE.RECORD`. Any other subject is
/// treated as the name of a topic.
fn owner(subject: &str) -> (&str, Option<Part>) {
    let (_, name) = split_context(subject);
    match name.rsplit_once('-') {
        Some((topic, "key")) => (topic, Some(Part::Key)),
        Some((topic, "value")) => (topic, Some(Part::Value)),
        Some((topic, record)) if record.contains('.') => (topic, None),
        _ => (name, None),
    }
}

/// Runs a library on untrusted input. If it panics, only this schema or record is affected.
fn contain<T>(work: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    let outcome = catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|_| Err("the decoder panicked".into()));
    outcome.map_err(|problem| printable(&problem))
}

impl Registry {
    /// Reads the files that `address` names, but does not connect. With `reads_subjects`, each load also asks for
    /// [`Schema::topics`].
    ///
    /// # Errors
    ///
    /// Fails if the file of the CAs or of the password is unusable.
    pub fn open(address: &Address, reads_subjects: bool) -> Result<Self, String> {
        let client = Client::new(address)?;
        Ok(Registry(Arc::new(Shared { client, reads_subjects, cache: Mutex::default(), loading: Arc::default() })))
    }

    /// Returns what [`Registry::load`] would, or `None` if that takes a request.
    pub fn cached(&self, lookup: &Lookup) -> Option<Result<Arc<Schema>, Error>> {
        self.0.cache.lock().get(lookup)
    }

    /// Returns a schema. If the future is dropped, a load that has begun still finishes and fills the cache.
    ///
    /// # Errors
    ///
    /// [`Error::Unavailable`] if the registry does not answer and the schema is not cached, and [`Error::Schema`] if
    /// the registry does not give it out. Either is returned for 30 seconds without another request.
    pub async fn load(&self, lookup: Lookup) -> Result<Arc<Schema>, Error> {
        let turn = Arc::clone(&self.0.loading).lock_owned().await;
        if let Some(outcome) = self.cached(&lookup) {
            return outcome;
        }
        // Without the task, callers that give up before the timeout would never record an outage.
        let shared = Arc::clone(&self.0);
        let task = tokio::spawn(async move {
            let _turn = turn;
            let loaded = shared.load(&lookup).await;
            shared.cache.lock().record(lookup, loaded)
        });
        task.await.unwrap_or_else(|_| Err(Error::Unavailable("the request was cancelled".into())))
    }
}

impl Cache {
    fn get(&self, lookup: &Lookup) -> Option<Result<Arc<Schema>, Error>> {
        let now = Instant::now();
        if let Some(entry) = self.entries.get(lookup).filter(|entry| now < entry.expires_at) {
            return Some(entry.outcome.clone());
        }
        let (_, error) = self.outage.as_ref().filter(|(until, _)| now < *until)?;
        Some(self.during_outage(lookup, error))
    }

    fn during_outage(&self, lookup: &Lookup, error: &Error) -> Result<Arc<Schema>, Error> {
        self.entries.get(lookup).and_then(|expired| expired.outcome.clone().ok()).ok_or_else(|| error.clone())
    }

    fn record(&mut self, lookup: Lookup, loaded: Result<(Schema, usize), Failure>) -> Result<Arc<Schema>, Error> {
        let now = Instant::now();
        let (outcome, age_max, bytes) = match loaded {
            Ok((schema, bytes)) => (Ok(Arc::new(schema)), REFRESH_AGE, ENTRY_BYTES + bytes),
            Err(Failure::Schema(problem)) => {
                (Err(Error::Schema(lookup.id, printable(&problem))), RETRY_PAUSE, ENTRY_BYTES)
            }
            Err(Failure::Unavailable(problem)) => {
                let error = Error::Unavailable(printable(&problem));
                self.outage = Some((now + RETRY_PAUSE, error.clone()));
                return self.during_outage(&lookup, &error);
            }
        };
        self.remove(&lookup);
        // Failures expire soonest, so binary records that only look like framed ones do not push the schemas out.
        while self.bytes + bytes > CACHE_BYTES_MAX
            && let Some((first, _)) = self.entries.iter().min_by_key(|(_, entry)| entry.expires_at)
        {
            self.remove(&first.clone());
        }
        self.bytes += bytes;
        self.entries.insert(lookup, Entry { outcome: outcome.clone(), expires_at: now + age_max, bytes });
        outcome
    }

    fn remove(&mut self, lookup: &Lookup) {
        self.bytes -= self.entries.remove(lookup).map_or(0, |entry| entry.bytes);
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
    async fn load(&self, lookup: &Lookup) -> Result<(Schema, usize), Failure> {
        let fetching = async {
            let (root, subjects) = self.root(lookup).await?;
            let context = subjects.first().map_or("", |subject| split_context(subject).0);
            Ok((self.sources(root, context).await?, subjects))
        };
        let fetched = timeout(LOAD_TIMEOUT, fetching).await;
        let ((kind, sources), subjects) =
            fetched.map_err(|_| Failure::Unavailable("it answers too slowly".into()))??;
        let parsed = exec::spawn_blocking(move || contain(|| Format::parse(&kind, &sources?))).await;
        let parsed = parsed.map_err(|_| Failure::Unavailable("the request was cancelled".into()))?;
        let format_bytes = parsed.as_ref().map_or(0, |(_, bytes)| *bytes);
        let subject_bytes: usize = subjects.iter().map(|subject| 64 + subject.len()).sum();
        Ok((
            Schema { lookup: lookup.clone(), subjects, format: parsed.map(|(format, _)| format) },
            format_bytes + subject_bytes,
        ))
    }

    /// Returns the record's own schema, and its subjects if they are needed.
    async fn root(&self, lookup: &Lookup) -> Result<(Registered, Vec<String>), Failure> {
        let id = lookup.id;
        if matches!(id, SchemaId::Guid(_)) {
            return Ok((self.client.get(&format!("/schemas/guids/{id}")).await?, Vec::new()));
        }
        let mut query = format!("subject={}", segment(&lookup.subject()));
        let root: Registered = match self.client.get(&format!("/schemas/ids/{id}?{query}")).await {
            // A registry may take the subject as a filter, and the producer may name its subjects in another way.
            Err(failure) if failure.is_not_found() => {
                query.clear();
                self.client.get(&format!("/schemas/ids/{id}")).await?
            }
            found => found?,
        };
        // The subjects tell in which context the references are.
        if !self.reads_subjects && !lookup.may_be_long && root.references.as_ref().is_none_or(Vec::is_empty) {
            return Ok((root, Vec::new()));
        }
        let versions: Vec<Version> =
            match self.client.get(&format!("/schemas/ids/{id}/versions?deleted=true&{query}")).await {
                Err(failure) if failure.is_not_found() => Vec::new(),
                found => found?,
            };
        Ok((root, versions.into_iter().map(|version| version.subject).collect()))
    }

    /// Returns the type of a schema, and its sources. The inner error may quote the schema.
    async fn sources(
        &self,
        mut root: Registered,
        context: &str,
    ) -> Result<(String, Result<Vec<Source>, String>), Failure> {
        let kind = root.kind.take().unwrap_or_else(|| "AVRO".into());
        // Such a record is JSON already, and is not validated.
        if kind == "JSON" {
            return Ok((kind, Ok(Vec::new())));
        }
        match self.resolve(root, context).await {
            Ok(sources) => Ok((kind, Ok(sources))),
            Err(Failure::Schema(problem)) => Ok((kind, Err(problem))),
            Err(outage) => Err(outage),
        }
    }

    /// Returns `root` and all that it refers to. Each one follows the schemas that it refers to, unless they form a
    /// cycle. Of several references with one name, the first is used.
    async fn resolve(&self, root: Registered, context: &str) -> Result<Vec<Source>, Failure> {
        let too_many = || Failure::Schema(format!("it refers to more than {REFERENCES_MAX} schemas"));
        let mut names = HashSet::new();
        let mut bytes = 0;
        let mut sources = Vec::new();
        let mut path = Vec::new();
        let mut fetched = Some((String::new(), root, context.to_owned()));
        loop {
            if let Some((name, Registered { schema: text, references, .. }, context)) = fetched.take() {
                let references = references.unwrap_or_default();
                bytes += text.len() + references.iter().map(|it| it.name.len() + it.subject.len()).sum::<usize>();
                if bytes > SOURCE_BYTES_MAX {
                    return Err(Failure::Schema("with its references, it is larger than 512 KiB".into()));
                }
                if references.len() > REFERENCES_MAX {
                    return Err(too_many());
                }
                path.push((Source { name, text }, references.into_iter(), context));
            }
            let Some((_, references, context)) = path.last_mut() else { return Ok(sources) };
            let Some(Reference { name, subject, version }) = references.find(|it| names.insert(it.name.clone())) else {
                sources.extend(path.pop().map(|(source, ..)| source));
                continue;
            };
            if names.len() > REFERENCES_MAX {
                return Err(too_many());
            }
            let subject = if split_context(&subject).0.is_empty() { format!("{context}{subject}") } else { subject };
            // Old records still need a version that has been deleted softly.
            let target = format!("/subjects/{}/versions/{version}?deleted=true", segment(&subject));
            let registered = self.client.get(&target).await.map_err(|failure| match failure {
                Failure::Schema(problem) => {
                    Failure::Schema(format!("it refers to version {version} of {subject}, but {problem}"))
                }
                outage @ Failure::Unavailable(_) => outage,
            })?;
            fetched = Some((name, registered, split_context(&subject).0.to_owned()));
        }
    }
}
