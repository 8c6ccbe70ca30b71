//! `walrus-cli produce`. The doc comments on the clap types are the `--help` text.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::ops::Range;
use std::time::{Duration, Instant};

use clap::builder::PossibleValuesParser;
use kafka_protocol::messages::InitProducerIdRequest;
use serde_json::json;
use walrus_client::protocol::DEFAULT_MAX_FRAME_BYTES;
use walrus_common::collections::CollectOrdered;
use walrus_common::records::kafka::{BatchBuilder, Compressor, HEADER_BYTES, Headers, RecordView};

use super::input::{Input, Lines, parse_json};
use super::writer::{Batch, REQUEST_BYTES, REQUEST_OVERHEAD_BYTES, Writer};
use crate::failure::Failure;
use crate::kafka::{Cluster, KafkaError, To, check, settings};
use crate::output;
use crate::session::Session;
use crate::units::{name_and_value, now_ms, show_size};

/// How long a record waits for more input before it is sent.
const LINGER: Duration = Duration::from_millis(5);
/// Upper bound for the bytes that a partition adds to a request besides its records.
const PARTITION_OVERHEAD_BYTES: usize = HEADER_BYTES + 16;
/// The size of a request if the topic's limit is unknown. It is the default batch size of Kafka's Java client.
const CAUTIOUS_REQUEST_BYTES: usize = 16 << 10;
/// JSON needs up to six characters for one byte.
const JSON_EXPANSION: usize = 6;

#[derive(Debug, clap::Args)]
pub(crate) struct ProduceArgs {
    /// Name of the topic; the broker creates a missing one, unless it has --kafka-auto-create false
    topic: String,
    /// The value of one record; without it, the records are read from stdin
    #[arg(allow_negative_numbers = true, conflicts_with_all = ["input", "key_separator", "tombstone"])]
    value: Option<OsString>,
    /// Key of every record; it selects the partition as in Kafka's Java client
    #[arg(long, short, group = "keyed")]
    key: Option<OsString>,
    /// Split each line into key and value at the first occurrence of this text; `\t` is a tab
    #[arg(long, short = 'K', value_name = "TEXT", value_parser = separator, group = "keyed", conflicts_with = "input")]
    key_separator: Option<String>,
    /// Add a header to every record; can be repeated
    #[arg(long, short = 'H', value_name = "NAME=VALUE", value_parser = name_and_value)]
    header: Vec<(String, String)>,
    /// Send every record to this partition
    #[arg(long, short, value_name = "N")]
    partition: Option<i32>,
    /// Send a null value for --key, or for each line that ends after --key-separator
    #[arg(long, requires = "keyed", conflicts_with = "input")]
    tombstone: bool,
    /// Compress the batches; one that would not shrink is sent as it is
    #[arg(long, short = 'z', value_name = "CODEC", value_parser = codecs())]
    compression: Option<String>,
    /// Format of stdin
    #[arg(long, value_enum, value_name = "FORMAT", default_value_t = Format::Lines)]
    input: Format,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Format {
    /// Each line is the value of a record.
    Lines,
    /// Each line is a record as `consume --json` prints it.
    Json,
    /// The entire input is the value of one record.
    Whole,
}

fn codecs() -> PossibleValuesParser {
    PossibleValuesParser::new(["none"].into_iter().chain(Compressor::CODECS))
}

fn separator(text: &str) -> Result<String, &'static str> {
    if text.is_empty() { Err("expected a separator such as `:`") } else { Ok(text.replace("\\t", "\t")) }
}

impl ProduceArgs {
    /// Returns true unless the arguments hold the record.
    pub(crate) fn reads_stdin(&self) -> bool {
        self.value.is_none() && !(self.tombstone && self.key.is_some())
    }

    pub(crate) fn run(&self, session: &Session) -> Result<(), Failure> {
        let mut cluster = Cluster::connect(&session.config)?;
        if matches!(cluster.topic(&self.topic), Err(KafkaError::NoTopic(_))) {
            let partitions = output::count(cluster.auto_create(&self.topic)?.partitions.len() as u64, "partition");
            session.output.note(&format!("created `{}` with {partitions}", self.topic));
        }

        let mut producer = Producer::new(&mut cluster, &self.topic)?;
        producer.compressor = self.compression.as_deref().and_then(Compressor::new);
        if let Some(partition) = self.partition {
            producer.check_partition(partition)?;
        }

        let mut buffer = Vec::new();
        let template = RecordView {
            time_ms: now_ms(),
            key: self.key.as_deref().map(std::ffi::OsStr::as_encoded_bytes),
            value: self.value.as_deref().map(std::ffi::OsStr::as_encoded_bytes),
            headers: Headers::encode(self.headers(), &mut buffer),
        };

        if self.reads_stdin() && io::stdin().is_terminal() {
            session.output.note("reading records from the terminal; Ctrl-D ends the input");
        }
        let result = if self.reads_stdin() {
            self.push_stdin(&mut producer, &template)
        } else {
            producer.push(self.partition, &template)
        };
        // The records before an invalid line are sent, so that the user can continue from that line.
        let result = producer.flush().and_then(|()| producer.drain()).map_err(Failure::from).and(result);

        let acknowledged = &producer.writer.acknowledged;
        let records = output::count(acknowledged.records, "record");
        if let Err(failure) = result {
            let outcome = if producer.has_failed { "acknowledged, and more may be stored" } else { "produced" };
            return Err(if self.reads_stdin() {
                Failure::Refused(format!("{failure} ({records} {outcome})"))
            } else {
                failure
            });
        }

        let mut fields = json!({ "topic": self.topic, "records": acknowledged.records });
        let mut message = format!("produced {records}");
        if acknowledged.records == 1
            && let Some((&partition, &Range { start: offset @ 0.., .. })) = acknowledged.offsets.first_key_value()
        {
            fields["partition"] = partition.into();
            fields["offset"] = offset.into();
            message += &format!(" to partition {partition} at offset {offset}");
        }
        Ok(session.output.done(fields, &message)?)
    }

    fn headers(&self) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        self.header.iter().map(|(name, value)| (name.as_bytes(), Some(value.as_bytes())))
    }

    fn push_stdin(&self, producer: &mut Producer<'_>, template: &RecordView<'_>) -> Result<(), Failure> {
        let bytes_max = producer.limits.batch_bytes * if self.input == Format::Json { JSON_EXPANSION } else { 1 };
        let mut lines = Lines::new((self.input != Format::Whole).then_some(b'\n'), bytes_max.max(64 << 10));
        let mut number = 1_u64;
        loop {
            let pushed = match lines.next(producer.deadline) {
                Err(error) => return Err(Failure::File { path: "stdin".into(), error }),
                Ok(Input::End) => return Ok(()),
                // Wait for the responses only once the input has paused again. A pipe is often empty for a moment.
                Ok(Input::Pause) if producer.pending.is_empty() => {
                    producer.drain()?;
                    continue;
                }
                Ok(Input::Pause) => {
                    producer.flush()?;
                    continue;
                }
                Ok(Input::TooLong) => Err(producer.limits.exceeded(producer.topic)),
                Ok(Input::Line(line)) => self.push_line(producer, RecordView { time_ms: now_ms(), ..*template }, line),
            };
            pushed.map_err(|failure| match failure {
                failure if producer.has_failed => failure,
                failure => Failure::Refused(format!("line {number}: {failure}")),
            })?;
            number += 1;
        }
    }

    fn push_line(&self, producer: &mut Producer<'_>, template: RecordView<'_>, line: &[u8]) -> Result<(), Failure> {
        if self.input == Format::Json {
            if line.trim_ascii().is_empty() {
                return Ok(());
            }
            let parsed = parse_json(line).map_err(Failure::Refused)?;
            let mut buffer = Vec::new();
            let headers = parsed.headers.iter().map(|(name, value)| (&name[..], value.as_deref()));
            let record = RecordView {
                time_ms: parsed.time_ms.unwrap_or(template.time_ms),
                key: template.key.or(parsed.key.as_deref()),
                value: parsed.value.as_deref(),
                headers: Headers::encode(headers.chain(self.headers()), &mut buffer),
            };
            // The old partition does not belong to a new key.
            return producer.push(self.partition.or(parsed.partition.filter(|_| self.key.is_none())), &record);
        }

        let Some(separator) = &self.key_separator else {
            return producer.push(self.partition, &RecordView { value: Some(line), ..template });
        };
        let at = line.windows(separator.len()).position(|window| window == separator.as_bytes()).ok_or_else(|| {
            Failure::Refused(format!(
                "the key separator `{}` is missing; every line needs one",
                separator.escape_debug()
            ))
        })?;
        let value = Some(&line[at + separator.len()..]).filter(|value| !(self.tombstone && value.is_empty()));
        producer.push(self.partition, &RecordView { key: Some(&line[..at]), value, ..template })
    }
}

/// Collects records in one batch per partition, and sends them when they fill a request.
pub(super) struct Producer<'a> {
    writer: Writer<'a>,
    topic: &'a str,
    id: i64,
    epoch: i16,
    limits: SizeLimits,
    compressor: Option<Compressor>,
    /// The number of records that have been sent to each partition.
    sequences: Vec<u64>,
    pending: BTreeMap<i32, BatchBuilder>,
    pending_bytes: usize,
    /// When the pending records must be sent, or else when the responses should be read.
    deadline: Option<Instant>,
    /// Selects the partition of records without a key. It changes with each request.
    turn: usize,
    /// Whether sending has failed, as opposed to the input being invalid.
    has_failed: bool,
}

impl<'a> Producer<'a> {
    pub(super) fn new(cluster: &'a mut Cluster, topic: &'a str) -> Result<Self, KafkaError> {
        let partitions = cluster.topic(topic)?.partitions.len();
        let limits = SizeLimits::of(cluster, topic)?;
        let identity = cluster.retry(|cluster| {
            let response = cluster.call(To::Any, &InitProducerIdRequest::default().with_transactional_id(None))?;
            check(response.error_code, Some("failed to get a producer id")).map(|()| response)
        })?;
        Ok(Producer {
            writer: Writer::new(cluster, topic),
            topic,
            id: identity.producer_id.0,
            epoch: identity.producer_epoch,
            limits,
            compressor: None,
            sequences: vec![0; partitions],
            pending: BTreeMap::new(),
            pending_bytes: 0,
            deadline: None,
            // Each invocation has another id, so that single records are spread over the partitions too.
            turn: identity.producer_id.0 as usize,
            has_failed: false,
        })
    }

    fn check_partition(&self, partition: i32) -> Result<i32, KafkaError> {
        let count = self.sequences.len();
        if (0..count as i32).contains(&partition) {
            return Ok(partition);
        }
        Err(KafkaError::NoPartition { topic: self.topic.into(), partition, count })
    }

    pub(super) fn push(&mut self, partition: Option<i32>, record: &RecordView<'_>) -> Result<(), Failure> {
        let partition = partition.map(|partition| self.check_partition(partition)).transpose()?;
        if !self.limits.admits(record) {
            return Err(self.limits.exceeded(self.topic));
        }
        if self.pending_bytes + PARTITION_OVERHEAD_BYTES + record.bytes_max() > self.limits.request_bytes {
            self.flush()?;
        }
        let partition = partition.unwrap_or_else(|| {
            let hash = record.key.map_or(self.turn, |key| (murmur2(key) & 0x7fff_ffff) as usize);
            (hash % self.sequences.len()) as i32
        });
        if self.pending.is_empty() {
            self.deadline = Some(Instant::now() + LINGER);
        }
        let batch = self.pending.entry(partition).or_insert_with(|| {
            self.pending_bytes += PARTITION_OVERHEAD_BYTES;
            BatchBuilder::default()
        });
        let before = batch.records().len();
        batch.push(record);
        self.pending_bytes += batch.records().len() - before;
        Ok(())
    }

    /// Sends the pending records, without waiting for their acknowledgement.
    fn flush(&mut self) -> Result<(), KafkaError> {
        let pending = std::mem::take(&mut self.pending);
        if pending.is_empty() {
            return Ok(());
        }
        self.pending_bytes = 0;
        self.turn = self.turn.wrapping_add(1);

        let batches = pending.into_iter().map(|(partition, batch)| {
            let sequence = &mut self.sequences[partition as usize];
            let mut bytes = batch.finish(self.id, self.epoch, *sequence);
            *sequence += batch.count();
            if let Some(compressor) = &mut self.compressor {
                bytes = compressor.compress(bytes).expect("a codec fails only without memory");
            }
            (partition, Batch { bytes: bytes.into(), records: batch.count() })
        });
        let result = self.writer.send(batches.collect_ordered());
        self.deadline = Some(Instant::now() + LINGER);
        result.inspect_err(|_| self.has_failed = true)
    }

    /// Waits until the records that were sent are acknowledged.
    fn drain(&mut self) -> Result<(), KafkaError> {
        self.deadline = None;
        self.writer.drain().inspect_err(|_| self.has_failed = true)
    }

    /// Sends the pending records, and waits until all records are durable.
    pub(super) fn fsync(mut self) -> Result<(), KafkaError> {
        self.flush()?;
        self.writer.fsync()
    }
}

/// The sizes that a topic accepts.
#[derive(Clone, Copy)]
pub(super) struct SizeLimits {
    batch_bytes: usize,
    request_bytes: usize,
}

impl SizeLimits {
    pub(super) fn of(cluster: &mut Cluster, topic: &str) -> Result<Self, KafkaError> {
        // Write does not imply `DescribeConfigs`. A denied request would raise a false alarm in the audit log.
        if !settings::may_describe(cluster, topic)? {
            return Ok(SizeLimits { batch_bytes: DEFAULT_MAX_FRAME_BYTES, request_bytes: CAUTIOUS_REQUEST_BYTES });
        }
        let batch_bytes = settings::batch_bytes_max(cluster, topic)?;
        // The broker's limit for a request is at least its limit for a batch.
        let request_bytes = batch_bytes.saturating_sub(REQUEST_OVERHEAD_BYTES).min(REQUEST_BYTES);
        Ok(SizeLimits { batch_bytes, request_bytes })
    }

    /// Returns false if a batch with only this record would be too large.
    pub(super) fn admits(self, record: &RecordView<'_>) -> bool {
        HEADER_BYTES + record.bytes_max() <= self.batch_bytes
    }

    fn exceeded(self, topic: &str) -> Failure {
        let limit = show_size(self.batch_bytes as u64);
        Failure::Refused(format!(
            "the record exceeds the limit of `{topic}`, {limit}; split it, or raise max.message.bytes"
        ))
    }
}

/// Hashes a key like the default partitioner of Kafka's Java client.
fn murmur2(key: &[u8]) -> u32 {
    const SEED: u32 = 0x9747_b28c;
    const M: u32 = 0x5bd1_e995;
    let (words, tail) = key.as_chunks::<4>();
    let mut hash = SEED ^ key.len() as u32;
    for word in words {
        let mixed = u32::from_le_bytes(*word).wrapping_mul(M);
        hash = hash.wrapping_mul(M) ^ (mixed ^ (mixed >> 24)).wrapping_mul(M);
    }
    if !tail.is_empty() {
        hash = (hash ^ tail.iter().rev().fold(0, |word, &byte| (word << 8) | u32::from(byte))).wrapping_mul(M);
    }
    hash = (hash ^ (hash >> 13)).wrapping_mul(M);
    hash ^ (hash >> 15)
}

#[cfg(test)]
mod tests {
    #[test]
    fn keys_hash_as_in_the_java_client() {
        let hashes =
            ["21", "foobar", "a-little-bit-long-string", "abc"].map(|key| super::murmur2(key.as_bytes()) as i32);
        assert_eq!(hashes, [-973_932_308, -790_332_482, -985_981_536, 479_470_107]);
    }
}
