//! The topic that a restore writes to.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;

use bytes::{BufMut, BytesMut};
use kafka_protocol::ResponseError;
use kafka_protocol::compression::{Compressor, Gzip};
use kafka_protocol::messages::DeleteGroupsRequest;
use walrus_client::protocol::TopicSettings;
use walrus_common::records::kafka::BatchBuilder;

use super::manifest::Topic;
use super::restore::read_partition;
use super::{Progress, UNFINISHED_RESTORE};
use crate::failure::Failure;
use crate::kafka::{Cluster, KafkaError, LATEST, To, check, settings, text};
use crate::records::offsets::{self, Committed, Offsets};
use crate::records::reader::{Chunk, ChunkDecoder, Event, Reader, all_partitions, stored_ranges};
use crate::records::writer::{REQUEST_BYTES, REQUEST_OVERHEAD_BYTES, Writer};
use crate::session::Session;

/// The settings that could reject, change or delete records, with the values that they have during a restore. `None`
/// stands for the highest that the broker accepts.
const SUSPENDED: [(&str, Option<&str>); 8] = [
    ("cleanup.policy", Some("delete")),
    ("retention.ms", Some("-1")),
    ("retention.bytes", Some("-1")),
    ("max.message.bytes", None),
    ("max.decompressed.message.bytes", Some("2147483639")),
    ("message.timestamp.type", Some("CreateTime")),
    ("message.timestamp.before.max.ms", Some("9223372036854775807")),
    ("message.timestamp.after.max.ms", Some("9223372036854775807")),
];

/// The number and the hash of a sequence of records, whatever their offsets and batches.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Digest {
    pub(super) records: u64,
    hash: u64,
}

impl Digest {
    /// Adds the records of a chunk until the digest has `records_max`.
    pub(super) fn add(&mut self, decoder: &mut ChunkDecoder, chunk: &Chunk, records_max: u64) -> Result<(), Failure> {
        if self.records == records_max {
            return Ok(());
        }
        decoder.for_each(chunk, |_, record, _| {
            if self.records < records_max {
                *self = Digest { records: self.records + 1, hash: hash_of(&(self.hash, record)) };
            }
            Ok(())
        })
    }
}

fn hash_of(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

#[derive(Debug)]
pub(super) struct Target<'a> {
    name: &'a str,
    backup: &'a Topic,
    /// The Kafka settings that the topic gets at the end.
    settings: BTreeMap<&'a str, &'a str>,
    groups: Vec<(&'a String, &'a Offsets)>,
    exists: bool,
    /// The offset of the first restored record in each partition. It is 0 unless the topic was trimmed.
    bases: Vec<i64>,
    /// The records that each partition already holds.
    pub(super) present: Vec<Digest>,
}

impl<'a> Target<'a> {
    /// Reads the topic, if it exists. Fails if it cannot be the result of restoring `backup`, or if a group is active.
    pub(super) fn inspect(
        cluster: &mut Cluster,
        name: &'a str,
        backup: &'a Topic,
        settings: BTreeMap<&'a str, &'a str>,
        with_groups: bool,
        progress: &Progress<'_>,
    ) -> Result<Self, Failure> {
        let groups: Vec<_> = backup.groups.iter().filter(|_| with_groups).collect();
        for (group, _) in &groups {
            offsets::require_idle(cluster, group).map_err(|failure| match failure {
                Failure::Refused(text) => Failure::Refused(format!("{text}, or add --no-groups")),
                other => other,
            })?;
        }
        let count = backup.partitions.len();
        let (bases, present) = (vec![0; count], vec![Digest::default(); count]);
        let mut target = Target { name, backup, settings, groups, exists: false, bases, present };
        let topic = match cluster.topic(name) {
            Err(KafkaError::NoTopic(_)) => return Ok(target),
            topic => topic?,
        };
        if topic.is_internal || topic.partitions.len() != count {
            return Err(Failure::Refused(format!(
                "topic `{name}` exists with {} partitions, but the backup has {count}; delete it, or use --as",
                topic.partitions.len()
            )));
        }
        let ranges = stored_ranges(cluster, name, &all_partitions(&topic))?;
        // The records of an open transaction lie beyond the ranges, and are foreign too.
        let ends = cluster.offsets(name, &all_partitions(&topic), LATEST)?;
        let lengths: Vec<u64> = ranges.values().zip(ends).map(|(range, end)| end.abs_diff(range.start)).collect();
        if let Some(index) = (0..count).find(|&index| lengths[index] > backup.partitions[index].file.records) {
            return Err(target.foreign_records(index));
        }
        (target.exists, target.bases) = (true, ranges.values().map(|range| range.start).collect());
        let (reader, mut decoder) =
            (Reader::start(&progress.session.config, &topic, ranges, false), ChunkDecoder::new());
        while let Some(event) = reader.next_event()? {
            progress.advance(0)?;
            let Event::Chunks(chunks) = event else { continue };
            for chunk in &chunks {
                target.present[chunk.partition as usize].add(&mut decoder, chunk, u64::MAX)?;
            }
        }
        // A restore leaves no offset gaps, and the translation of the groups' offsets relies on that.
        match (0..count).find(|&index| target.present[index].records != lengths[index]) {
            Some(index) => Err(target.foreign_records(index)),
            None => Ok(target),
        }
    }

    pub(super) fn foreign_records(&self, partition: usize) -> Failure {
        Failure::Refused(format!(
            "partition {partition} of `{}` holds other records than the backup; delete the topic, restore it under \
             another name with --as, or name only the other topics",
            self.name
        ))
    }

    fn marker(&self) -> String {
        format!("{UNFINISHED_RESTORE}{}", self.name)
    }

    /// Returns the changes that give the topic its final settings.
    fn final_settings(&self) -> BTreeMap<&str, Option<&str>> {
        let defaults = SUSPENDED.into_iter().map(|(name, _)| (name, None));
        defaults.chain(self.settings.iter().map(|(&name, &value)| (name, Some(value)))).collect()
    }

    /// Creates the topic if necessary, marks it as unfinished, and suspends the settings that would interfere.
    pub(super) fn begin(&self, session: &mut Session, cluster: &mut Cluster) -> Result<(), Failure> {
        if !self.exists {
            let partitions = Some(self.backup.partitions.len() as u32);
            let mut register = TopicSettings { partitions, ..TopicSettings::default() };
            for pair in self.backup.register.split_whitespace() {
                register
                    .set(pair)
                    .map_err(|error| Failure::Refused(format!("invalid setting in the backup: {error}")))?;
            }
            // Unlike `CreateTopics`, this keeps a replication factor that exceeds the number of nodes.
            session.client()?.register(self.name, register)?;
        }
        offsets::commit(cluster, &self.marker(), self.name, &Offsets::from([(0, Committed::default())]))?;
        let mut changes = self.final_settings();
        settings::alter(cluster, self.name, &changes, true)?;
        let highest =
            settings::highest_batch_limit(cluster, self.name, self.settings.get("max.message.bytes").copied())?;
        changes.extend(SUSPENDED.map(|(name, value)| (name, value.or(Some(&highest)))));
        Ok(settings::alter(cluster, self.name, &changes, false)?)
    }

    /// Writes the missing records, then the groups' offsets and the final settings, and removes the mark.
    pub(super) fn restore(&self, cluster: &mut Cluster, dir: &Path, progress: &Progress<'_>) -> Result<(), Failure> {
        let topic_id = cluster.topic(self.name)?.topic_id;
        let bytes_max = settings::batch_bytes_max(cluster, self.name)?;
        let mut writer = Writer::new(cluster, self.name);
        let mut translations = Vec::new();
        for (index, &base) in self.bases.iter().enumerate() {
            let mut appender = Appender {
                target: self,
                writer: &mut writer,
                index,
                // A batch of a killed restore may still be on its way. With the same producer id, sequence numbers and
                // batch boundaries, the broker recognizes the batch of the next run as its duplicate.
                producer_id: (hash_of(&(&self.backup.id, topic_id, base)) >> 1) as i64,
                bytes_max: bytes_max.saturating_sub(REQUEST_OVERHEAD_BYTES).min(REQUEST_BYTES),
                sent: self.present[index].records,
                batch: BatchBuilder::default(),
                should_compress: false,
            };
            translations.push(appender.copy(dir, progress)?);
        }
        for (group, committed) in &self.groups {
            let current = offsets::fetch(cluster, group)?.remove(self.name).unwrap_or_default();
            let mut restored = (*committed).clone();
            restored.retain(|partition, committed| {
                committed.offset = translations[*partition as usize][&committed.offset];
                // Repeating a finished restore must not rewind a group that has moved on.
                current.get(partition).is_none_or(|current| current.offset < committed.offset)
            });
            offsets::commit(cluster, group, self.name, &restored)?;
        }
        settings::alter(cluster, self.name, &self.final_settings(), false)?;
        let marker = self.marker();
        let request = DeleteGroupsRequest::default().with_groups_names(vec![text(&marker).into()]);
        let results = cluster.call(To::Coordinator(&marker), &request)?.results;
        let mut failed = results.iter().filter(|result| result.error_code != ResponseError::GroupIdNotFound.code());
        Ok(failed
            .try_for_each(|result| check(result.error_code, Some(&format!("failed to delete group `{marker}`"))))?)
    }
}

/// Writes the records of one partition in new batches. The original ones may be tiny, partly deleted, or stamped with
/// the time of their append.
struct Appender<'a, 'w> {
    target: &'a Target<'a>,
    writer: &'a mut Writer<'w>,
    index: usize,
    producer_id: i64,
    bytes_max: usize,
    /// The number of records in the partition, which is also the next sequence number.
    sent: u64,
    batch: BatchBuilder,
    /// Whether a record of `batch` was compressed. The restored topic should not be much larger than the original.
    should_compress: bool,
}

impl Appender<'_, '_> {
    /// Writes the records that the partition lacks. Returns the new offset for each committed offset in the backup.
    fn copy(&mut self, dir: &Path, progress: &Progress<'_>) -> Result<BTreeMap<i64, i64>, Failure> {
        let (Target { backup, groups, bases, .. }, index) = (self.target, self.index);
        let committed = groups.iter().filter_map(|(_, offsets)| Some(offsets.get(&(index as i32))?.offset));
        let mut untranslated: Vec<i64> = committed.collect();
        untranslated.sort_unstable_by_key(|&offset| std::cmp::Reverse(offset));
        let (mut decoder, mut translation, mut seen) = (ChunkDecoder::new(), BTreeMap::new(), 0);
        read_partition(dir, backup, index, |chunk, records| {
            decoder.for_each(chunk, |offset, record, header| {
                while let Some(committed) = untranslated.pop_if(|committed| *committed <= offset) {
                    translation.insert(committed, bases[index] + seen as i64);
                }
                seen += 1;
                if seen > self.sent {
                    if self.batch.records().len() + record.bytes_max() > self.bytes_max {
                        self.flush()?;
                    }
                    self.batch.push(record);
                    self.should_compress |= header.is_compressed();
                }
                Ok(())
            })?;
            progress.advance(records)
        })?;
        self.flush()?;
        translation.extend(untranslated.into_iter().map(|committed| (committed, bases[index] + seen as i64)));
        Ok(translation)
    }

    fn flush(&mut self) -> Result<(), Failure> {
        let batch = std::mem::take(&mut self.batch);
        if batch.count() == 0 {
            return Ok(());
        }
        let mut gzipped = Vec::new();
        // A single large record may fit only when it is compressed.
        if std::mem::take(&mut self.should_compress) || batch.records().len() > self.bytes_max {
            Gzip::compress(&mut gzipped, |input: &mut BytesMut| {
                input.put_slice(batch.records());
                Ok(())
            })
            .map_err(|error| Failure::Refused(error.to_string()))?;
        }
        let gzipped = (1..batch.records().len()).contains(&gzipped.len()).then_some(&gzipped[..]);
        let bytes = batch.finish(self.producer_id, 0, self.sent, gzipped);
        let mut offset = -1;
        self.writer.send(BTreeMap::from([(self.index as i32, bytes.into())]), |_, base| offset = base)?;
        if offset >= 0 && offset != self.target.bases[self.index] + self.sent as i64 {
            return Err(self.target.foreign_records(self.index));
        }
        self.sent += batch.count();
        Ok(())
    }
}
