//! Implements `put -` and `append -`, which pipeline one record per line of stdin.

use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufRead, BufReader, IsTerminal, Read, Write};
use std::time::{Duration, Instant};

use serde_json::Value;
use walrus_client::protocol::CLIENT_FRAME_BYTES_MAX;
use walrus_client::protocol::{ErrorCode, Retry};
use walrus_client::{Client, ClientConfig, ClientError, Outcome, Pipeline, PipelineConfig, RecordBatch};

use crate::output::{per_second, thousands};

/// Maximum size of one read from stdin. Its records are acknowledged before the next read.
const READ_BYTES: usize = 1 << 20;

/// Maximum number of records in one `APPEND`.
const BATCH_RECORDS: u64 = 4_096;

/// Maximum size of one `APPEND`, unless a single record is larger.
const BATCH_BYTES: usize = 256 << 10;

/// The request type that stores the lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verb {
    /// One request per record.
    Put,
    /// One request per batch of records.
    Append,
}

/// Why some lines were not stored. In each variant, `stored` is the number of acknowledged lines.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BulkError {
    /// The connection failed.
    #[error("{source} (the first {stored} lines were stored)")]
    Client { stored: u64, source: ClientError },
    /// The broker rejected a request.
    #[error("line {line}: {code}: {text} ({stored} lines are known to be stored; the remaining input was not sent)")]
    Rejected {
        /// First line of the rejected request, starting at 1.
        line: u64,
        code: ErrorCode,
        text: String,
        /// Includes lines after the rejected one, which were already in flight.
        stored: u64,
    },
    /// Reading stdin failed.
    #[error("failed to read stdin: {source} (the first {stored} lines were stored)")]
    Stdin { stored: u64, source: io::Error },
}

impl BulkError {
    pub(crate) fn code(&self) -> Option<ErrorCode> {
        match self {
            BulkError::Client { source, .. } => source.code(),
            BulkError::Rejected { code, .. } => Some(*code),
            BulkError::Stdin { .. } => None,
        }
    }
}

/// Sends each line of `input` as a record and returns how many were stored.
///
/// All lines of one read are acknowledged before the next read. Lines from a slow pipe are thus stored as they arrive,
/// while a fast pipe still fills the pipeline.
pub(crate) fn send_lines(config: &ClientConfig, verb: Verb, topic: &str, input: impl Read) -> Result<u64, BulkError> {
    let partition = choose_partition(config, topic).map_err(|source| BulkError::Client { stored: 0, source })?;
    let mut upload = Upload::start(config, verb, &partition)?;
    let mut input = BufReader::with_capacity(READ_BYTES, input);
    let mut partial_line = Vec::new();
    loop {
        let chunk = match input.fill_buf() {
            Ok(chunk) => chunk,
            Err(source) => {
                upload.progress.clear();
                return Err(BulkError::Stdin { stored: upload.stored, source });
            }
        };
        if chunk.is_empty() {
            break;
        }
        let chunk_bytes = chunk.len();

        upload.reconnect_if_closed()?;
        let mut lines = chunk.split_inclusive(|&byte| byte == b'\n');
        if !partial_line.is_empty() {
            partial_line.extend_from_slice(lines.next().unwrap_or_default());
            if let [line @ .., b'\n'] = partial_line.as_slice() {
                upload.push(line)?;
                partial_line.clear();
            }
        }
        for line in lines {
            match line {
                [line @ .., b'\n'] => upload.push(line)?,
                cut => partial_line.extend_from_slice(cut),
            }
        }
        input.consume(chunk_bytes);
        upload.drain()?;

        if partial_line.len() > CLIENT_FRAME_BYTES_MAX {
            // No broker accepts a record this large. Send it now to get the error, instead of buffering to the end of
            // the line.
            break;
        }
    }

    if !partial_line.is_empty() {
        upload.reconnect_if_closed()?;
        upload.push(&partial_line)?;
    }
    upload.drain()?;
    upload.progress.clear();
    Ok(upload.stored)
}

/// Returns the name of the partition that gets all lines. If the broker chose it, it would choose again for each
/// connection, and the lines would lose their order.
fn choose_partition(config: &ClientConfig, topic: &str) -> Result<String, ClientError> {
    if topic.contains('/') {
        return Ok(topic.to_owned());
    }
    let mut client = Client::with_config(config.clone())?;
    let state: Value = match client.state(topic) {
        Ok(json) => serde_json::from_str(json).unwrap_or_default(),
        // Every topic has a partition 0. The first write creates the topic or reports the error.
        Err(ClientError::Rejected { .. }) => Value::Null,
        Err(error) => return Err(error),
    };
    let Some(leaders) = state["partition_leaders"].as_array() else { return Ok(format!("{topic}/0")) };

    // Prefer a partition that this node leads, whose writes need no forwarding.
    let metrics: Value = client.metrics().ok().and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default();
    let mut numbers: Vec<usize> = (0..leaders.len()).collect();
    if leaders.contains(&metrics["id"]) {
        numbers.retain(|number| leaders[*number] == metrics["id"]);
    }
    let turn = RandomState::new().hash_one(topic) as usize;
    Ok(format!("{topic}/{}", numbers[turn % numbers.len()]))
}

/// Returns true if reconnecting may succeed later. That includes resolution errors, because a container's name may not
/// resolve while it restarts.
fn is_transient(error: &ClientError) -> bool {
    matches!(error, ClientError::Resolve { .. }) || error.retry() == Retry::Safe
}

/// The state of a bulk upload.
struct Upload<'a> {
    config: &'a ClientConfig,
    pipeline: Pipeline,
    verb: Verb,
    topic: &'a str,
    /// The batch being collected (`Append` only).
    batch: RecordBatch,
    /// Number of lines in each request in flight, oldest first (`Append` only).
    request_lines: std::collections::VecDeque<u64>,
    answered: u64,
    stored: u64,
    rejection: Option<(u64, ErrorCode, String)>,
    progress: Progress,
}

impl<'a> Upload<'a> {
    fn start(config: &'a ClientConfig, verb: Verb, topic: &'a str) -> Result<Self, BulkError> {
        let pipeline = Pipeline::connect(config, PipelineConfig::default());
        Ok(Upload {
            config,
            pipeline: pipeline.map_err(|source| BulkError::Client { stored: 0, source })?,
            verb,
            topic,
            batch: RecordBatch::default(),
            request_lines: std::collections::VecDeque::new(),
            answered: 0,
            stored: 0,
            rejection: None,
            progress: Progress::new(),
        })
    }

    /// Reconnects if the broker closed the connection between two reads, which can be hours apart. No request is in
    /// flight at that point, so no line is stored twice.
    fn reconnect_if_closed(&mut self) -> Result<(), BulkError> {
        if self.pipeline.is_closed() {
            let deadline = Instant::now() + self.config.request_timeout;
            let connected = loop {
                match Pipeline::connect(self.config, PipelineConfig::default()) {
                    // The broker may be restarting.
                    Err(error) if is_transient(&error) && Instant::now() < deadline => {
                        std::thread::sleep(Duration::from_millis(100));
                    }
                    connected => break connected,
                }
            };
            self.pipeline = self.check(connected)?;
        }
        Ok(())
    }

    fn push(&mut self, line: &[u8]) -> Result<(), BulkError> {
        if self.verb == Verb::Put {
            let pushed = self.pipeline.push_put(self.topic, line);
            return self.check(pushed);
        }
        if self.batch.len() == BATCH_RECORDS || self.batch.bytes() + line.len() > BATCH_BYTES {
            self.push_batch()?;
        }
        self.batch.push(line);
        Ok(())
    }

    fn push_batch(&mut self) -> Result<(), BulkError> {
        if self.batch.is_empty() {
            return Ok(());
        }
        let pushed = self.pipeline.push_append(self.topic, &self.batch);
        self.request_lines.push_back(self.batch.len());
        self.batch.clear();
        self.check(pushed)
    }

    /// Sends the buffered records and waits for all replies.
    fn drain(&mut self) -> Result<(), BulkError> {
        self.push_batch()?;
        let flushed = self.pipeline.flush();
        self.check(flushed)?;

        while self.pipeline.in_flight() > 0 {
            let Upload { pipeline, request_lines, answered, stored, rejection, .. } = self;
            let mut lines_of = |requests: u64| match request_lines.len() {
                0 => requests,
                _ => request_lines.drain(..requests as usize).sum(),
            };
            let received = pipeline.recv_replies(self.config.request_timeout, |outcome| match outcome {
                Outcome::Ok(requests) => {
                    let lines = lines_of(requests);
                    *answered += lines;
                    *stored += lines;
                }
                Outcome::Err { code, text } => {
                    rejection.get_or_insert_with(|| (*answered + 1, code, text.into()));
                    *answered += lines_of(1);
                }
            });
            if self.check(received)? == 0 {
                let source =
                    ClientError::TimedOut { addr: self.config.addr.clone(), after: self.config.request_timeout };
                return self.check(Err(source));
            }
            self.progress.show(self.stored);
        }

        self.take_rejection().map_or(Ok(()), |error| {
            self.progress.clear();
            Err(error)
        })
    }

    fn check<T>(&mut self, result: Result<T, ClientError>) -> Result<T, BulkError> {
        result.map_err(|source| {
            self.progress.clear();
            // If the connection closed after a rejection, the rejection is the likely cause.
            self.take_rejection().unwrap_or(BulkError::Client { stored: self.stored, source })
        })
    }

    fn take_rejection(&mut self) -> Option<BulkError> {
        let (line, code, text) = self.rejection.take()?;
        Some(BulkError::Rejected { line, code, text, stored: self.stored })
    }
}

/// A progress line on stderr, shown on a terminal once the upload has run for a second.
struct Progress {
    started: Instant,
    shown: Option<Instant>,
    enabled: bool,
}

impl Progress {
    fn new() -> Self {
        // Progress would overwrite input that is being typed.
        let enabled = io::stderr().is_terminal() && !io::stdin().is_terminal();
        Progress { started: Instant::now(), shown: None, enabled }
    }

    fn show(&mut self, stored: u64) {
        let now = Instant::now();
        let due = self.shown.map_or(self.started + Duration::from_secs(1), |at| at + Duration::from_millis(200));
        if !self.enabled || now < due {
            return;
        }
        self.shown = Some(now);
        let rate = per_second(stored, now - self.started);
        // A failure to show progress must not stop the upload.
        let _ = write!(io::stderr(), "\r\x1b[K{} records, {}/s", thousands(stored), thousands(rate));
        let _ = io::stderr().flush();
    }

    fn clear(&mut self) {
        if self.shown.take().is_some() {
            let _ = write!(io::stderr(), "\r\x1b[K");
        }
    }
}
