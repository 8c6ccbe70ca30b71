//! Writes to mirrors: topics that hold the records of another log at their original offsets.
//!
//! The only state is the end of each partition, which its leader reports. A command that was killed therefore resumes
//! by opening the topic again. See `docs/decisions/029`.

mod send;

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::CreatePartitionsRequest;
use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::protocol::Request;
use walrus_client::ClientConfig;
use walrus_common::collections::{CollectOrdered, SmallMap};
use walrus_common::records::kafka::copy::Copier;

use self::send::{Leader, Pending};
use super::reader::Chunk;
use crate::failure::Failure;
use crate::kafka::mirror_messages::{
    CreateMirrorRequest, DescribeMirrorRequest, MirrorResponse, MirrorSetting, PromoteMirrorRequest,
};
use crate::kafka::trim::delete_records;
use crate::kafka::{Cluster, EARLIEST, KafkaError, To, check, topic_name};

/// The mirror that [`Destination::open`] creates or resumes.
#[derive(Debug)]
pub(super) struct MirrorSpec<'a> {
    pub(super) name: &'a str,
    /// Identifies the log that is copied, in at most 255 bytes.
    pub(super) source: &'a str,
    pub(super) partitions: u32,
    /// The other settings of a new topic that Kafka has no names for, as in `REGISTER`.
    pub(super) register: &'a str,
    /// The Kafka settings of a new topic.
    pub(super) settings: &'a BTreeMap<String, String>,
}

/// What a topic name stands for in the destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum TopicState {
    Missing,
    Ordinary,
    Mirror {
        source: String,
    },
    /// `ends` has the end of each partition at the promotion, or nothing if that was not stored.
    Promoted {
        source: String,
        ends: Vec<i64>,
    },
}

/// An open mirror. Its lists have one element per partition.
#[derive(Debug, Clone)]
pub(super) struct MirrorTopic {
    name: String,
    source: String,
    batch_bytes_max: usize,
    starts: Vec<i64>,
    ends: Vec<i64>,
    expired_ends: Vec<i64>,
    /// Empty after an error, until the metadata has been read again.
    leaders: Vec<Option<Leader>>,
}

impl MirrorTopic {
    /// Returns the log start offset of each partition.
    pub(super) fn starts(&self) -> &[i64] {
        &self.starts
    }

    /// Returns the offset up to which each partition has been copied.
    pub(super) fn ends(&self) -> &[i64] {
        &self.ends
    }

    fn index_of(&self, partition: i32) -> Result<usize, KafkaError> {
        let count = self.ends.len();
        let index = usize::try_from(partition).ok().filter(|index| *index < count);
        index.ok_or_else(|| KafkaError::NoPartition { topic: self.name.clone(), partition, count })
    }
}

/// The connections to a cluster that has mirrors. Every method retries temporary errors for the request timeout, and
/// can be called again after a failure.
pub(super) struct Destination {
    config: ClientConfig,
    cluster: Cluster,
    /// A client for each leader, so that they can be written to in parallel.
    clients: SmallMap<Leader, Cluster>,
    copier: Copier,
}

impl Destination {
    pub(super) fn connect(config: &ClientConfig) -> Result<Self, Failure> {
        let cluster = Cluster::connect(config)?;
        Ok(Destination { config: config.clone(), cluster, clients: SmallMap::new(), copier: Copier::default() })
    }

    /// Returns the client for all other requests.
    pub(super) fn cluster(&mut self) -> &mut Cluster {
        &mut self.cluster
    }

    pub(super) fn state(&mut self, topic: &str) -> Result<TopicState, Failure> {
        Ok(match self.call(topic, &DescribeMirrorRequest { topic: topic.into() }) {
            Ok(found) if found.source.is_empty() => TopicState::Ordinary,
            Ok(MirrorResponse { source, promoted: true, ends, .. }) => TopicState::Promoted { source, ends },
            Ok(MirrorResponse { source, .. }) => TopicState::Mirror { source },
            Err(KafkaError::NoTopic(_)) => TopicState::Missing,
            Err(error) => return Err(error.into()),
        })
    }

    /// Creates a mirror unless it exists, and adds the partitions that it lacks. Returns the maximum size of a batch in
    /// bytes. Fails if the topic is not a mirror of this source, has been promoted, or has more partitions.
    pub(super) fn create(&mut self, spec: &MirrorSpec<'_>) -> Result<usize, Failure> {
        let MirrorSpec { name, source, partitions, register, settings } = *spec;
        let settings = settings.clone().into_iter().map(|(name, value)| MirrorSetting { name, value }).collect();
        let register = format!("partitions={partitions} {register}");
        let found =
            self.call(name, &CreateMirrorRequest { topic: name.into(), source: source.into(), register, settings })?;
        let count = partitions as i32;
        if found.partitions > count {
            return Err(Failure::Refused(format!(
                "`{name}` has {} partitions, but its source has {count}; delete the topic, and copy it again",
                found.partitions
            )));
        }
        if found.partitions < count {
            self.add_partitions(name, count)?;
        }
        Ok(found.batch_bytes_max as usize)
    }

    /// Like [`Destination::create`], and reads where to continue. Also fails if the mirror may have lost records.
    pub(super) fn open(&mut self, spec: &MirrorSpec<'_>) -> Result<MirrorTopic, Failure> {
        let batch_bytes_max = self.create(spec)?;
        let mut topic = self.read_ends(spec.name, spec.source, spec.partitions as usize)?;
        topic.batch_bytes_max = batch_bytes_max;
        topic.starts = self.cluster.offsets(spec.name, &(0..spec.partitions as i32).collect::<Vec<_>>(), EARLIEST)?;
        Ok(topic)
    }

    /// Returns the offset before which retention would delete the records of each partition after a promotion. Changes
    /// nothing, but fails like [`Destination::promote`] if the user lacks a permission or records may have been lost.
    pub(super) fn expired_ends(&mut self, name: &str, source: &str, partitions: usize) -> Result<Vec<i64>, Failure> {
        Ok(self.read_ends(name, source, partitions)?.expired_ends)
    }

    fn read_ends(&mut self, name: &str, source: &str, partitions: usize) -> Result<MirrorTopic, Failure> {
        let mut topic = MirrorTopic {
            name: name.into(),
            source: source.into(),
            batch_bytes_max: 0,
            starts: Vec::new(),
            ends: vec![0; partitions],
            expired_ends: vec![0; partitions],
            leaders: Vec::new(),
        };
        self.send(
            &mut topic,
            (0..partitions as i32).map(|partition| (partition, Pending::default())).collect_ordered(),
        )?;
        Ok(topic)
    }

    /// Stores the records of `chunks` that the mirror lacks, and returns once they are fsynced. The chunks of a
    /// partition must be in order, because all offsets that they skip become holes.
    pub(super) fn append(&mut self, topic: &mut MirrorTopic, chunks: &[Chunk]) -> Result<(), Failure> {
        let mut copies = BTreeMap::new();
        for Chunk { partition, offsets, batches } in chunks {
            let stored_end = topic.ends[topic.index_of(*partition)?];
            let (out, end) = copies.entry(*partition).or_insert((Vec::new(), stored_end));
            self.copy(topic, *partition, &[], *end..offsets.start, out)?;
            *end = offsets.start.max(*end);
            self.copy(topic, *partition, batches, *end..offsets.end, out)?;
            *end = offsets.end.max(*end);
        }
        copies.retain(|_, (out, _)| !out.is_empty());
        let pending = copies.into_iter().map(|(partition, (out, end))| (partition, Pending::new(out, end)));
        self.send(topic, pending.collect_ordered())
    }

    /// Raises the log start offsets of partitions. One that ends before its new start is empty afterwards.
    pub(super) fn trim(&mut self, topic: &mut MirrorTopic, starts: &BTreeMap<i32, i64>) -> Result<(), Failure> {
        let mut holes = Vec::new();
        for (&partition, &start) in starts {
            if start > topic.starts[topic.index_of(partition)?] {
                holes.push(Chunk { partition, offsets: start..start, batches: Bytes::new() });
            }
        }
        if holes.is_empty() {
            return Ok(());
        }
        // This fails unless the topic is still the mirror. `DeleteRecords` would trim any topic with its name.
        self.send(topic, holes.iter().map(|hole| (hole.partition, Pending::default())).collect_ordered())?;
        self.append(topic, &holes)?;
        let mut offsets = holes.iter().map(|hole| (hole.partition, hole.offsets.end as u64)).collect_ordered();
        self.cluster.retry(|cluster| delete_records(cluster, &topic.name, &mut offsets))?;
        holes.iter().for_each(|hole| topic.starts[hole.partition as usize] = hole.offsets.end);
        Ok(())
    }

    /// Makes a mirror of `source` an ordinary topic, unless it is one already. Fails if it may have lost records.
    pub(super) fn promote(&mut self, topic: &str, source: &str) -> Result<(), Failure> {
        self.promote_at(topic, source, Vec::new())
    }

    /// Like [`Destination::promote`], and stores the end of each partition.
    pub(super) fn promote_at(&mut self, topic: &str, source: &str, ends: Vec<i64>) -> Result<(), Failure> {
        self.call(topic, &PromoteMirrorRequest { topic: topic.into(), source: source.into(), ends })?;
        Ok(())
    }

    fn copy(
        &mut self,
        topic: &MirrorTopic,
        partition: i32,
        batches: &[u8],
        offsets: Range<i64>,
        out: &mut Vec<u8>,
    ) -> Result<(), Failure> {
        self.copier.put(batches, offsets, out).map_err(|error| {
            Failure::Refused(format!("failed to copy partition {partition} of `{}`: {error}", topic.name))
        })
    }

    fn call(
        &mut self,
        topic: &str,
        request: &(impl Request<Response = MirrorResponse> + 'static),
    ) -> Result<MirrorResponse, KafkaError> {
        self.cluster.retry(|cluster| {
            let response = cluster.call(To::Any, request)?;
            if response.error_code == ResponseError::UnknownTopicOrPartition.code() {
                return Err(KafkaError::NoTopic(topic.into()));
            }
            check(response.error_code, Some(&response.error_message)).map(|()| response)
        })
    }

    fn add_partitions(&mut self, topic: &str, count: i32) -> Result<(), KafkaError> {
        let wanted =
            CreatePartitionsTopic::default().with_name(topic_name(topic)).with_count(count).with_assignments(None);
        let request = CreatePartitionsRequest::default().with_topics(vec![wanted]);
        self.cluster.retry(|cluster| {
            let mut results = cluster.call(To::Any, &request)?.results;
            // An earlier attempt, or another writer, has added them.
            results.retain(|result| result.error_code != ResponseError::InvalidPartitions.code());
            results.iter().try_for_each(|result| check(result.error_code, result.error_message.as_deref()))
        })
    }
}
