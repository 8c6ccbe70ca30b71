//! Writes dead letters (KIP-1191). The leader of the records does that, because only it knows which are aborted.
//!
//! *Invariant:* only a committed record gets a letter, whatever the group's isolation level. A letter is written
//! outside any transaction, so a letter for an aborted record would look committed to the readers of the dead-letter
//! topic. If it were later copied back to the source topic, it would look committed there too.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use walrus_common::platform::clock::now_ms;
use walrus_common::records::RecordFormat;
use walrus_common::records::kafka::{
    BatchBuilder, Decoder, EntireRecord, HEADER_BYTES, Header, Headers, RecordBatch, RecordReader, RecordView,
};
use walrus_common::types::{Offset, PartitionId, partition_name, split_partition};
use walrus_context::access::{Operation, Resource, Session};
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_coordinators::groups::share::{Acquired, Cause, DeadRecords, Key};
use walrus_partitions::append::{BatchOptions, Blocked, Payload};
use walrus_partitions::partition::Partition;
use walrus_partitions::{Log, fsync};

use super::bounds;
use super::peers::{Request, Response, ask_leader};
use super::read::{Size, decode, read, within};
use crate::Broker;
use crate::settings::groups::check_dead_letter_topic;

/// The size of the records that one copy reads, and of the batch that it writes. One larger record is copied alone.
const COPY_BYTES: usize = 1 << 20;

/// The result of one copy, which may cover only the first of the requested dead records.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Copied {
    /// The offsets whose letters are fsynced, or that have no record.
    pub(super) finished: Vec<Range<Offset>>,
    /// The offsets from here on were not tried. It is 0 if the error applies to all.
    pub(super) end: Offset,
    pub(super) error: Option<String>,
}

impl Copied {
    pub(super) fn failed(error: String) -> Self {
        Copied { error: Some(error), ..Copied::default() }
    }
}

/// Writes one batch of letters for the first records in `dead`.
pub(super) async fn copy(broker: &Broker, dead: &DeadRecords) -> Response {
    let Some(source) = broker.log.partitions().by_id(dead.partition_id) else { return Response::NotLeader };
    match copy_from(broker, &source, dead).await {
        Ok(copied) => Response::Copied(copied),
        Err(error) if error.kind == ErrorKind::NotReady => Response::NotLeader,
        Err(error) => Response::Copied(Copied::failed(error.text.to_string())),
    }
}

async fn copy_from(broker: &Broker, source: &Arc<Partition>, dead: &DeadRecords) -> Result<Copied, BrokerError> {
    let target = find_target(broker, source, dead).await?;
    let runs: Vec<Acquired> = dead.runs.iter().map(|(run, _)| run.clone()).collect();
    let bounds = bounds::here(&broker.log, source).await.ok_or_else(BrokerError::no_leader)?;
    // The records behind an open transaction stay dead until it ends.
    let end = if bounds.last_stable < bounds.high_watermark { bounds.last_stable } else { Offset(u64::MAX) };
    let runs: Vec<Acquired> = within(&runs, Offset(0)..end).collect();
    let found = read(broker, source, &runs, RecordFormat::Kafka, true, Size::of_bytes(COPY_BYTES)).await;
    if let Some(error) = found.error.filter(|_| found.bytes == 0 && found.skipped.is_empty()) {
        return Err(error);
    }

    let bytes_max =
        target.append_rules().max_batch_bytes.map_or(broker.context.config.max_frame_bytes, |it| it as usize);
    let copied = Copied { finished: found.skipped, ..Copied::default() };
    let has_all_headers = broker.context.config.groups.has_extensions;
    let mut letters = Letters { dead, source, bytes_max, has_all_headers, batch: BatchBuilder::default(), copied };
    let mut is_complete = true;
    for batch in &found.chunks {
        let header = Header::read(batch).expect("each chunk is one batch");
        is_complete = is_complete
            && decode(&broker.log, &header, |decoder| letters.add_batch(&header, batch, &found.acquired, decoder))
                .await?;
    }

    let Letters { batch, mut copied, .. } = letters;
    if is_complete {
        copied.end = found.end;
    }
    if batch.count() == 0 {
        return Ok(copied);
    }
    Ok(match ask_leader(broker, &target, &Request::Append(target.id), &batch.finish_without_producer()).await {
        Response::Appended(None) => copied,
        Response::Appended(Some(error)) => Copied::failed(format!("{} rejected the letters: {error}", target.name)),
        _ => Copied::failed(format!("{} has no leader", target.name)),
    })
}

/// Returns the partition that takes the letters of `source`, if the topic is still usable and the copy is allowed.
async fn find_target(broker: &Broker, source: &Partition, dead: &DeadRecords) -> Result<Arc<Partition>, BrokerError> {
    let name = dead.settings.get(Key::DEAD_LETTER_TOPIC);
    let (topic, index) = split_partition(&source.name);
    if let Some(author) = dead.settings.author.as_ref().filter(|_| broker.security.is_some()) {
        // Check the permissions of the user who named the dead-letter topic. Otherwise a user who may only configure
        // the group could have records that it may not read copied to a topic that it may read.
        let session = Session::new(&broker.context.metadata, (&author.principal).into(), author.host);
        session.require(Operation::Read, Resource::Topic(topic))?;
        session.require(Operation::Write, Resource::Topic(name))?;
    }
    if name == topic {
        let text =
            "the group consumes its own dead-letter topic, so a letter would come back forever; name another one";
        return Err(BrokerError::new(ErrorKind::InvalidConfig, text));
    }
    let partitions = check_dead_letter_topic(broker, name).await?;
    broker.log.partition(&partition_name(name, index % partitions)).await
}

/// Builds one batch of dead letters.
struct Letters<'a> {
    dead: &'a DeadRecords,
    source: &'a Partition,
    /// The target's limit for a batch.
    bytes_max: usize,
    /// A letter also gets its record's headers and timestamp, which Kafka leaves out.
    has_all_headers: bool,
    batch: BatchBuilder,
    copied: Copied,
}

impl Letters<'_> {
    /// Adds the letters for the `wanted` records of a batch. Returns false if the batch of letters is full, so that a
    /// record must wait for the next copy. If decoding fails, the call can be repeated with a larger decoder, and then
    /// skips the records that it has already handled.
    fn add_batch(
        &mut self,
        header: &Header,
        batch: &[u8],
        wanted: &[Acquired],
        decoder: &mut Decoder,
    ) -> io::Result<bool> {
        let mut reader = RecordReader::new(header, batch, decoder);
        while let Some((delta, time_ms)) = reader.advance_to_key()? {
            let offset = Offset(header.base_offset as u64) + delta;
            if within(wanted, offset.max(self.copied.end)..offset + 1).next().is_none() {
                continue;
            }

            // A compressed record can be far larger than its batch, so its size is checked before it is read.
            let record = if self.dead.settings.get(Key::COPIES_RECORD) == "false" {
                EntireRecord { time_ms, ..EntireRecord::default() }
            } else if reader.unread_bytes() > self.bytes_max {
                self.reject(offset, reader.unread_bytes());
                continue;
            } else {
                reader.read_from_key(delta, time_ms)?
            };
            if !self.add(offset, &record) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns false if the batch is full.
    fn add(&mut self, offset: Offset, record: &EntireRecord) -> bool {
        let (run, cause) = &self.dead.runs[self.dead.runs.partition_point(|(run, _)| run.offsets.end <= offset)];
        let (topic, index) = split_partition(&self.source.name);
        let message = match cause {
            Cause::Rejected => "a member rejected the record",
            Cause::Exhausted => "the record reached share.delivery.count.limit",
        };
        let added = [
            ("__dlq.errors.topic", topic),
            ("__dlq.errors.partition", &index.to_string()),
            ("__dlq.errors.offset", &offset.to_string()),
            ("__dlq.errors.group", &self.dead.group),
            ("__dlq.errors.delivery.count", &run.deliveries.to_string()),
            ("__dlq.errors.message", message),
        ];
        // Keep the original timestamp in a header. The letter itself gets the current time, because retention could
        // delete a letter with an old timestamp at once.
        let time_ms = record.time_ms.to_string();
        let timestamp = self.has_all_headers.then_some(("__dlq.errors.timestamp", time_ms.as_str()));
        let added = added.into_iter().chain(timestamp);

        let original =
            record.headers.iter().filter(|_| self.has_all_headers).map(|(name, value)| (&name[..], value.as_deref()));
        let mut buffer = Vec::new();
        let headers = Headers::encode(
            original.chain(added.map(|(name, it)| (name.as_bytes(), Some(it.as_bytes())))),
            &mut buffer,
        );
        let letter = RecordView {
            time_ms: now_ms() as i64,
            key: record.key.as_deref(),
            value: record.value.as_deref(),
            headers,
        };

        let bytes = HEADER_BYTES + letter.bytes_max();
        if bytes > self.bytes_max {
            self.reject(offset, bytes);
            return true;
        }
        if self.batch.count() > 0 && self.batch.records().len() + bytes > self.bytes_max.min(COPY_BYTES) {
            return false;
        }

        self.batch.push(&letter);
        self.copied.end = offset + 1;
        self.copied.finished.push(offset..offset + 1);
        true
    }

    /// Leaves a record dead because its letter is too large. The letters behind it are still written.
    fn reject(&mut self, offset: Offset, bytes: usize) {
        self.copied.end = offset + 1;
        self.copied.error.get_or_insert_with(|| {
            let remedy = "raise max.message.bytes of the dead-letter topic";
            format!("the letter for offset {offset} has at least {bytes} bytes; {remedy}")
        });
    }
}

/// Appends a batch of letters to a partition that this node leads, and waits until it is committed and fsynced.
pub(super) async fn append(log: &Arc<Log>, id: PartitionId, batch: &[u8]) -> Response {
    let Some(partition) = log.partitions().by_id(id) else { return Response::NotLeader };
    let batch = match RecordBatch::parse(batch) {
        Ok(batch) => batch,
        Err(error) => return Response::Appended(Some(error.to_string())),
    };
    let accepted = match log.append(&partition, Payload::Batch { batch, options: BatchOptions::INTERNAL }) {
        Ok(accepted) => accepted,
        Err(Blocked::Rejected(rejection)) => return Response::Appended(Some(rejection.text.to_string())),
        Err(_) => return Response::NotLeader,
    };

    let offsets = accepted.first_offset()..accepted.first_offset() + accepted.count;
    let rejection = match accepted.outcome(log, &partition).await.rejection {
        None => fsync::records(log, id, offsets).await.err(),
        rejection => rejection,
    };
    Response::Appended(rejection.map(|rejection| rejection.text.to_string()))
}
