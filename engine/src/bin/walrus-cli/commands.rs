//! Executes a CLI command against the broker.

use std::io::{self, BufWriter, Write};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use walrus_client::protocol::{ErrorCode, Retry, SeekTo, TopicSettings};
use walrus_client::{Client, ClientConfig, ClientError, Reader, ReaderConfig};
use walrus_common::level::Level;

use crate::args::{ClusterCommand, Command};
use crate::bulk::{self, BulkError, Verb};
use crate::output::{Output, escape, paint, per_second, thousands};

/// How long to wait for a partition leader when only it knows the answer. See [`Failure::NoLeader`].
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    /// The broker rejected the request or was unreachable.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// An upload from stdin failed.
    #[error(transparent)]
    Bulk(#[from] BulkError),
    /// The arguments are invalid.
    #[error("{0}")]
    Usage(String),
    /// The user did not confirm a destructive command.
    #[error("cancelled; nothing was changed")]
    Cancelled,
    /// `get` found no record.
    #[error("no record")]
    NoRecord,
    /// A file could not be read.
    #[error("{path}: {error}")]
    File { path: String, error: io::Error },
    /// The offset `last` could not be resolved, because the partition has no leader.
    #[error("the end of `{topic}` is unknown, because no leader responded within 5 s; try again, or give an offset")]
    NoLeader { topic: String },
    /// Output could not be written.
    #[error("failed to write the output: {0}")]
    Output(#[from] io::Error),
    /// A command in a script failed. Its error has already been printed.
    #[error("line {line} failed; the lines after it were not run")]
    Script {
        /// Line number, starting at 1.
        line: usize,
    },
}

impl Failure {
    pub(crate) fn code(&self) -> Option<ErrorCode> {
        match self {
            Failure::Client(error) => error.code(),
            Failure::Bulk(error) => error.code(),
            _ => None,
        }
    }

    pub(crate) fn exit_code(&self) -> ExitCode {
        match self {
            Failure::Usage(_)
            | Failure::Client(ClientError::BadRequest(_))
            | Failure::Bulk(BulkError::Client { source: ClientError::BadRequest(_), .. }) => ExitCode::from(2),
            Failure::NoRecord => ExitCode::from(3),
            _ => ExitCode::FAILURE,
        }
    }
}

/// The broker connection and output settings. Connects on the first command.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) config: ClientConfig,
    pub(crate) output: Output,
    /// Set when Ctrl-C is pressed during a shell command.
    pub(crate) interrupted: Arc<AtomicBool>,
    /// Whether destructive commands need confirmation. Scripts, whose stdin is not a terminal, are never asked.
    pub(crate) needs_confirmation: bool,
    client: Option<Client>,
}

impl Session {
    pub(crate) fn new(config: ClientConfig, output: Output) -> Self {
        Session { config, output, interrupted: Arc::default(), needs_confirmation: false, client: None }
    }

    /// Returns the client, connecting first if necessary.
    pub(crate) fn client(&mut self) -> Result<&mut Client, ClientError> {
        let client = match self.client.take() {
            Some(client) => client,
            None => Client::with_config(self.config.clone())?,
        };
        Ok(self.client.insert(client))
    }

    /// Runs one command.
    pub(crate) fn run(&mut self, command: &Command) -> Result<(), Failure> {
        if let Some(question) = command.confirmation().filter(|_| self.needs_confirmation) {
            self.confirm(&question)?;
        }
        match command {
            Command::Register { topic, settings } => self.register(topic, settings),
            Command::Put { topic, file: Some(path), .. } => {
                let file_error = |error| Failure::File { path: path.display().to_string(), error };
                if std::fs::metadata(path).map_err(file_error)?.len() > u64::from(u32::MAX) {
                    return Err(Failure::Usage(format!("{}: a record must be smaller than 4 GiB", path.display())));
                }
                let payload = std::fs::read(path).map_err(file_error)?;
                self.put(topic, &payload)
            }
            Command::Put { topic, payload, .. } if payload == &["-"] => self.bulk(Verb::Put, topic),
            Command::Put { topic, payload, .. } => self.put(topic, payload.join(" ").as_bytes()),
            Command::Get { topic, group } => self.get(topic, group.as_deref()),
            Command::State { topic } => {
                let state = self.client()?.state(topic)?.to_owned();
                Ok(self.output.document(&state)?)
            }
            Command::Metrics => {
                let metrics = self.client()?.metrics()?.to_owned();
                Ok(self.output.document(&metrics)?)
            }
            Command::Balance => {
                let metrics: Value = serde_json::from_str(self.client()?.metrics()?).unwrap_or_default();
                self.list(&metrics["walrus"]["balance"]["nodes"].to_string(), "the node has not joined a cluster yet")
            }
            Command::Append { topic, records, .. } if records == &["-"] => self.bulk(Verb::Append, topic),
            Command::Append { topic, records, .. } => self.append(topic, records),
            Command::Fetch { topic, offset, max_records, follow } => self.fetch(topic, offset, *max_records, *follow),
            Command::Seek { topic, group, to } => self.seek(topic, group, to),
            Command::Groups { topic } => {
                let json = self.client()?.groups(topic)?.to_owned();
                self.list(&json, "no consumer group has read this topic yet")
            }
            Command::DeleteGroup { topic, group } => {
                self.client()?.delete_group(topic, group)?;
                Ok(self.output.done(json!({ "topic": topic, "group": group }), "")?)
            }
            Command::Topics => {
                let json = self.client()?.topics()?.to_owned();
                self.list(&json, "no topics yet; `register <topic>` creates one")
            }
            Command::Delete { topic } => {
                self.client()?.delete(topic)?;
                Ok(self.output.done(json!({ "topic": topic }), "")?)
            }
            Command::Leave { node_id, lost } => {
                let client = self.client()?;
                if *lost {
                    client.leave_lost(*node_id)?;
                } else {
                    client.leave(*node_id)?;
                }
                Ok(self.output.done(json!({ "node_id": node_id }), "")?)
            }
            Command::Cluster(ClusterCommand::Status) => self.cluster_status(),
            Command::Cluster(ClusterCommand::Upgrade { level }) => self.cluster_upgrade(level.map(Level)),
            Command::Ping => self.ping(),
        }
    }

    /// Asks on the terminal. Anything but `y` or `yes` cancels the command.
    fn confirm(&self, question: &str) -> Result<(), Failure> {
        write!(io::stderr(), "{question} [y/N] ")?;
        let mut answer = String::new();
        io::stdin().read_line(&mut answer).map_err(|error| Failure::File { path: "stdin".into(), error })?;
        let is_yes = matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes");
        // The shell catches Ctrl-C, so the read above continues after it.
        if is_yes && !self.interrupted.load(Ordering::Relaxed) { Ok(()) } else { Err(Failure::Cancelled) }
    }

    fn register(&mut self, topic: &str, pairs: &[String]) -> Result<(), Failure> {
        let mut settings = TopicSettings::default();
        for pair in pairs {
            settings.set(pair).map_err(|error| Failure::Usage(error.to_string()))?;
        }
        self.client()?.register(topic, settings)?;
        Ok(self.output.done(json!({ "topic": topic }), "")?)
    }

    pub(crate) fn put(&mut self, topic: &str, payload: &[u8]) -> Result<(), Failure> {
        self.client()?.put(topic, payload)?;
        Ok(self.output.done(json!({ "topic": topic }), "")?)
    }

    fn get(&mut self, topic: &str, group: Option<&str>) -> Result<(), Failure> {
        let Some(record) = self.client()?.get(topic, group)?.map(<[u8]>::to_vec) else {
            return Err(Failure::NoRecord);
        };
        let mut out = io::stdout().lock();
        self.output.record(&mut out, None, &record)?;
        Ok(out.flush()?)
    }

    pub(crate) fn append(&mut self, topic: &str, records: &[String]) -> Result<(), Failure> {
        let records = records.iter().map(String::as_bytes);
        let appended = self.client()?.append(topic, records)?;
        let last = appended.first_offset + appended.count.saturating_sub(1);
        let fields = json!({ "topic": topic, "first_offset": appended.first_offset, "count": appended.count });
        Ok(self.output.done(fields, &format!("offsets {}..={last}", appended.first_offset))?)
    }

    fn seek(&mut self, topic: &str, group: &str, to: &str) -> Result<(), Failure> {
        let to = parse_offset(to).ok_or_else(|| bad_offset(to))?;
        self.client()?.seek(topic, group, to)?;
        Ok(self.output.done(json!({ "topic": topic, "group": group }), "")?)
    }

    fn cluster_status(&mut self) -> Result<(), Failure> {
        let json = self.client()?.cluster_status()?.to_owned();
        let status: Value = serde_json::from_str(&json).unwrap_or_default();
        let Some(nodes) = status["nodes"].as_array().filter(|_| !self.output.is_json()) else {
            return Ok(self.output.document(&json)?);
        };
        writeln!(io::stdout(), "feature level {}", status["level"])?;
        Ok(table(nodes, self.output.color_stdout())?)
    }

    fn cluster_upgrade(&mut self, level: Option<Level>) -> Result<(), Failure> {
        let levels: Value = serde_json::from_str(self.client()?.cluster_upgrade(level)?).unwrap_or_default();
        let message = match (&levels["previous_level"], &levels["level"]) {
            (previous, level) if previous == level => format!("the cluster is already at feature level {level}"),
            (previous, level) => format!("raised the feature level from {previous} to {level}"),
        };
        Ok(self.output.done(levels, &message)?)
    }

    fn ping(&mut self) -> Result<(), Failure> {
        self.client()?;
        let started = Instant::now();
        self.client()?.ping()?;
        let micros = started.elapsed().as_micros() as u64;
        let message = format!("{} answered in {}.{:03} ms", self.config.addr, micros / 1_000, micros % 1_000);
        Ok(self.output.done(json!({ "addr": self.config.addr, "round_trip_us": micros }), &message)?)
    }

    /// Prints a JSON list from the broker as a table, or the message `none` if the list is empty.
    fn list(&mut self, json: &str, none: &str) -> Result<(), Failure> {
        if self.output.is_json() {
            return Ok(self.output.document(json)?);
        }
        match serde_json::from_str(json) {
            Ok(Value::Array(rows)) if rows.is_empty() => {
                self.output.note(none);
                Ok(())
            }
            Ok(Value::Array(rows)) => Ok(table(&rows, self.output.color_stdout())?),
            _ => Ok(self.output.document(json)?),
        }
    }

    fn bulk(&mut self, verb: Verb, topic: &str) -> Result<(), Failure> {
        let started = Instant::now();
        let stored = bulk::send_lines(&self.config, verb, topic, io::stdin().lock())?;
        let elapsed = started.elapsed();
        let (seconds, rate) = (elapsed.as_secs_f64(), per_second(stored, elapsed));
        let plural = if stored == 1 { "" } else { "s" };
        let message = format!("{} record{plural} in {seconds:.1} s ({}/s)", thousands(stored), thousands(rate));
        let fields = json!({ "topic": topic, "count": stored, "seconds": seconds });
        Ok(self.output.done(fields, &message)?)
    }

    /// Prints records up to the current high watermark. With `follow`, keeps printing new ones.
    fn fetch(&mut self, topic: &str, offset: &str, max_records: Option<u64>, follow: bool) -> Result<(), Failure> {
        self.interrupted.store(false, Ordering::Relaxed);
        let (offset, end) = self.resolve_offset(topic, offset)?;
        let mut left = max_records.unwrap_or(u64::MAX);
        let mut expected = offset;
        let wait = if follow { Duration::from_millis(250) } else { Duration::ZERO };
        let config = ReaderConfig { offset, max_records: left, wait, ..ReaderConfig::default() };
        let mut reader = Reader::open(self.config.clone(), topic, config)?;
        let mut out = BufWriter::with_capacity(256 << 10, io::stdout().lock());
        while left > 0 && !self.interrupted.load(Ordering::Relaxed) {
            let batch = match reader.next_batch() {
                // The reader's position is unchanged, so retrying skips nothing.
                Err(error) if follow && error.code().is_some_and(|code| code.retry() == Retry::Safe) => {
                    self.output.note(&format!("{error}; trying again"));
                    std::thread::sleep(wait);
                    continue;
                }
                batch => batch?,
            };
            if batch.records.is_empty() && !follow {
                break;
            }
            let first = batch.first_offset();
            if first > expected && !batch.records.is_empty() {
                let lost = format!("records from offset {expected} on may be lost; the next one is at offset {first}");
                self.output.note(&lost);
            }
            for (index, record) in batch.records.iter().enumerate().take(usize::try_from(left).unwrap_or(usize::MAX)) {
                self.output.record(&mut out, Some(first + index as u64), record)?;
            }
            left = left.saturating_sub(batch.records.len());
            if !batch.records.is_empty() {
                expected = batch.next_offset;
            }
            // Stop at the original end, or a busy partition would be read forever.
            if !follow && end.is_some_and(|end| expected >= end) {
                break;
            }
            // When following, show each record immediately.
            if follow {
                out.flush()?;
                if batch.records.is_empty() && is_stdout_closed() {
                    break;
                }
            }
        }
        Ok(out.flush()?)
    }

    /// Returns the start offset, and the partition's high watermark if its leader reported one.
    fn resolve_offset(&mut self, topic: &str, offset: &str) -> Result<(u64, Option<u64>), Failure> {
        let (state, offset) = match parse_offset(offset).ok_or_else(|| bad_offset(offset))? {
            // Ignore a failure here. The reader will fail too, with a better message.
            SeekTo::Offset(offset) => (self.state(topic).unwrap_or_default(), Ok(offset)),
            SeekTo::First => {
                let state = self.state(topic).or_else(|error| self.stale_row(topic).ok_or(error))?;
                (state, Err("first_offset"))
            }
            SeekTo::Last => (self.state_from_leader(topic)?, Err("next_offset")),
            SeekTo::Time(_) => {
                return Err(Failure::Usage("`fetch` needs an offset; to start at a time, use `seek`".into()));
            }
        };
        self.report_partition(topic, &state);
        let offset = offset.or_else(|field| {
            let missing = || Failure::Usage(format!("the broker's STATE has no {field}; give a numeric offset"));
            state[field].as_u64().ok_or_else(missing)
        })?;
        Ok((offset, state["next_offset"].as_u64().filter(|_| state["from_leader"] != false)))
    }

    fn state(&mut self, topic: &str) -> Result<Value, Failure> {
        Ok(serde_json::from_str(self.client()?.state(topic)?).unwrap_or_default())
    }

    /// Returns the partition's `TOPICS` row from a node without a majority, which rejects `STATE` but serves `FETCH`.
    fn stale_row(&mut self, topic: &str) -> Option<Value> {
        let rows: Vec<Value> = serde_json::from_str(self.client().ok()?.topics().ok()?).ok()?;
        let name = topic.strip_suffix("/0").unwrap_or(topic);
        let row = rows.into_iter().find(|row| row["topic"] == name && row["stale"] == true)?;
        Some(json!({ "first_offset": row["first_offset"] }))
    }

    /// Tells the user that only partition 0 is read, if the topic has several.
    fn report_partition(&self, topic: &str, state: &Value) {
        if let Some(partitions) = state["partition_leaders"].as_array() {
            let last = partitions.len() - 1;
            self.output.note(&format!("reading partition {topic}/0; fetch {topic}/1 to {topic}/{last} separately"));
        }
    }

    /// Returns the `STATE` reported by the leader. Other nodes may know only where the open segment begins, not where
    /// it ends.
    fn state_from_leader(&mut self, topic: &str) -> Result<Value, Failure> {
        let deadline = Instant::now() + LEADER_TIMEOUT;
        loop {
            let state = self.state(topic)?;
            if state["from_leader"] != false {
                return Ok(state);
            }
            if Instant::now() > deadline {
                return Err(Failure::NoLeader { topic: topic.into() });
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

/// Returns true if the reader of stdout has closed the pipe. Polling detects this on an idle topic, where no write
/// would fail.
fn is_stdout_closed() -> bool {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    let stdout = io::stdout();
    let mut polled = [PollFd::new(&stdout, PollFlags::empty())];
    poll(&mut polled, Some(&Timespec::default())).is_ok()
        && polled[0].revents().intersects(PollFlags::ERR | PollFlags::HUP)
}

fn parse_offset(text: &str) -> Option<SeekTo> {
    match text {
        "first" => Some(SeekTo::First),
        "last" => Some(SeekTo::Last),
        other => match other.strip_prefix("time=") {
            Some(ms) => ms.parse().ok().map(SeekTo::Time),
            None => other.parse().ok().map(SeekTo::Offset),
        },
    }
}

fn bad_offset(text: &str) -> Failure {
    Failure::Usage(format!(
        "invalid offset `{text}`; use a number, `first`, `last` or `time=MS` (since the Unix epoch)"
    ))
}

/// Prints one row per object, with a column for every key that the broker sent.
fn table(objects: &[Value], color: bool) -> io::Result<()> {
    let mut columns: Vec<&String> = Vec::new();
    for column in objects.iter().filter_map(Value::as_object).flat_map(|object| object.keys()) {
        if !columns.contains(&column) {
            columns.push(column);
        }
    }
    // Put the identifying columns first.
    columns.sort_by_key(|column| match column.as_str() {
        "topic" | "group" | "node" | "node_id" => 0,
        "partition" | "rack" | "min_level" => 1,
        "incoming_bytes" | "incoming_segments" => 3,
        _ => 2,
    });
    if columns.is_empty() {
        return objects.iter().try_for_each(|object| writeln!(io::stdout(), "{}", cell(Some(object))));
    }
    let rows: Vec<Vec<String>> =
        objects.iter().map(|object| columns.iter().map(|column| cell(object.get(*column))).collect()).collect();
    let width = |index: usize| {
        let cells = rows.iter().map(|row| row[index].len());
        cells.chain([columns[index].len()]).max().unwrap_or(0)
    };
    let line = |cells: Vec<&str>| {
        let padded = cells.iter().enumerate().map(|(index, cell)| format!("{cell:<0$}", width(index)));
        padded.collect::<Vec<_>>().join("  ").trim_end().to_owned()
    };
    let mut out = io::stdout().lock();
    writeln!(out, "{}", paint(color, "1", &line(columns.iter().map(|name| name.as_str()).collect())))?;
    rows.iter().try_for_each(|row| writeln!(out, "{}", line(row.iter().map(String::as_str).collect())))
}

fn cell(value: Option<&Value>) -> String {
    match value {
        None | Some(Value::Null) => "-".into(),
        // Group names may contain control characters.
        Some(Value::String(text)) => escape(text.as_bytes()),
        Some(other) => other.to_string(),
    }
}
