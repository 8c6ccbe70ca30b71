//! The topic that a restore writes to.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;

use bytes::Bytes;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::CreateTopicsRequest;
use kafka_protocol::messages::create_topics_request::CreatableTopic;
use serde_json::Value;
use walrus_client::protocol::SeekTo;
use walrus_client::{Client, ClientConfig, ClientError, Retry};
use walrus_common::collections::CollectOrdered;
use walrus_metadata::state::LEADER_RACKS;

use super::Progress;
use super::manifest::{Positions, Topic};
use super::restore::read_partition;
use crate::admin::group::change::explain;
use crate::admin::group::share;
use crate::failure::Failure;
use crate::kafka::{Backoff, Cluster, To, settings, topic_name};
use crate::output::Output;
use crate::records::destination::{Destination, MirrorSpec, MirrorTopic, TopicState};
use crate::records::offsets::{self, Offsets};
use crate::records::reader::{Chunk, ChunkDecoder};
use crate::records::share_groups;

/// Chunks are collected up to this size, because each append waits for an fsync.
pub(super) const APPEND_BYTES: usize = 4 << 20;

#[derive(Debug)]
pub(super) struct Target<'a> {
    name: &'a str,
    /// Tells this backup from others, also of the same topic.
    source: String,
    backup: &'a Topic,
    /// The offsets of each partition.
    ranges: Vec<Range<i64>>,
    settings: BTreeMap<String, String>,
    with_groups: bool,
    state: TopicState,
}

impl<'a> Target<'a> {
    /// Fails if a topic with this name exists and does not come from `source`, or if a group is active.
    pub(super) fn inspect(
        destination: &mut Destination,
        name: &'a str,
        source: String,
        backup: &'a Topic,
        ranges: Vec<Range<i64>>,
        settings: BTreeMap<String, String>,
        with_groups: bool,
    ) -> Result<Self, Failure> {
        for group in backup.groups.keys().filter(|_| with_groups) {
            offsets::require_idle(destination.cluster(), group).map_err(|failure| match failure {
                Failure::Refused(text) => Failure::Refused(format!("{text}, or add --no-groups")),
                other => other,
            })?;
        }
        let state = own_state(destination, name, &source, "this backup")?;
        Ok(Target { name, source, backup, ranges, settings, with_groups, state })
    }

    pub(super) fn name(&self) -> &str {
        self.name
    }

    /// Returns the values that the topic's settings have in this cluster unless it sets them. A topic that an earlier
    /// run has finished needs none.
    pub(super) fn defaults(&self, cluster: &mut Cluster) -> Result<BTreeMap<String, String>, Failure> {
        match self.state {
            TopicState::Missing => {
                let topic = CreatableTopic::default()
                    .with_name(topic_name(self.name))
                    .with_num_partitions(1)
                    .with_replication_factor(-1);
                let request = CreateTopicsRequest::default().with_topics(vec![topic]).with_validate_only(true);
                // If the topic cannot be created, the attempt to do so reports why.
                let all = cluster.call(To::Any, &request)?.topics.into_iter().filter_map(|it| it.configs).flatten();
                Ok(all.filter_map(|it| Some((it.name.to_string(), it.value?.to_string()))).collect_ordered())
            }
            TopicState::Mirror { .. } => {
                let all = settings::describe_resource(cluster, settings::TOPIC_RESOURCE, self.name)?;
                let defaults =
                    all.iter().filter_map(|it| Some((it.name.to_string(), settings::default_of(it)?.into())));
                Ok(defaults.collect_ordered())
            }
            TopicState::Ordinary | TopicState::Promoted { .. } => Ok(BTreeMap::new()),
        }
    }

    /// Creates or resumes the topic. Returns `None` if an earlier run has finished it.
    pub(super) fn begin(&self, destination: &mut Destination, output: &Output) -> Result<Option<MirrorTopic>, Failure> {
        match self.state {
            TopicState::Promoted { .. } => return Ok(None),
            TopicState::Mirror { .. } => update_retention(destination, self.name, &self.settings)?,
            TopicState::Missing | TopicState::Ordinary => {}
        }
        let spec = MirrorSpec {
            name: self.name,
            source: &self.source,
            partitions: self.ranges.len() as u32,
            register: &self.backup.register,
            settings: &self.settings,
        };
        open(destination, &spec, output).map(Some)
    }

    /// Writes the missing records and the groups' offsets, and opens the topic to producers. Returns the number of
    /// records that earlier runs had written.
    pub(super) fn restore(
        &self,
        destination: &mut Destination,
        mirror: Option<MirrorTopic>,
        dir: &Path,
        progress: &Progress<'_>,
    ) -> Result<u64, Failure> {
        let present = match mirror {
            Some(mirror) => self.copy(destination, mirror, dir, progress)?,
            None => progress.advance(self.backup.records()).map(|()| self.backup.records())?,
        };
        if self.with_groups {
            self.set_cursors(destination.cluster(), progress.config())?;
            self.commit_offsets(destination.cluster())?;
            self.set_start_offsets(destination.cluster())?;
        }
        destination.promote(self.name, &self.source)?;
        Ok(present)
    }

    fn copy(
        &self,
        destination: &mut Destination,
        mut mirror: MirrorTopic,
        dir: &Path,
        progress: &Progress<'_>,
    ) -> Result<u64, Failure> {
        destination.trim(&mut mirror, &(0..).zip(self.ranges.iter().map(|range| range.start)).collect_ordered())?;
        let mut decoder = ChunkDecoder::new();
        let mut present = 0;
        let mut chunks = Vec::new();
        let mut bytes = 0;
        for (index, range) in self.ranges.iter().enumerate() {
            let partition = index as i32;
            let resumed_at = mirror.ends()[index];
            read_partition(dir, self.backup, index, |chunk, records| {
                let Range { start, end } = chunk.offsets;
                let part = |offsets| Chunk { partition, offsets, batches: chunk.batches.clone() };
                if start < resumed_at {
                    present += decoder.count(&part(start..end.min(resumed_at)))?;
                }
                chunks.push(part(start..end));
                bytes += chunk.batches.len();
                if bytes >= APPEND_BYTES {
                    destination.append(&mut mirror, &std::mem::take(&mut chunks))?;
                    bytes = 0;
                }
                progress.advance(records)
            })?;
            chunks.push(Chunk { partition, offsets: range.end..range.end, batches: Bytes::new() });
        }
        destination.append(&mut mirror, &chunks)?;
        Ok(present)
    }

    fn commit_offsets(&self, cluster: &mut Cluster) -> Result<(), Failure> {
        for (group, committed) in &self.backup.groups {
            let current = offsets::fetch(cluster, group)?.remove(self.name).unwrap_or_default();
            let mut restored = (*committed).clone();
            restored.retain(|partition, committed| {
                // Outside the log, `auto.offset.reset` could make the group skip all restored records.
                let range = &self.ranges[*partition as usize];
                committed.offset = committed.offset.clamp(range.start, range.end);
                // Repeating a finished restore must not rewind a group that has moved on.
                current.get(partition).is_none_or(|current| current.offset < committed.offset)
            });
            offsets::commit(cluster, group, self.name, &restored)?;
        }
        Ok(())
    }

    /// Returns the restored offset that is nearest to `offset`.
    fn clamp(&self, partition: i32, offset: u64) -> u64 {
        let range = &self.ranges[partition as usize];
        offset.clamp(range.start as u64, range.end as u64)
    }

    /// Gives each share group a start offset in every partition. Without one, it would start at the end.
    fn set_start_offsets(&self, cluster: &mut Cluster) -> Result<(), Failure> {
        for (group, saved) in &self.backup.start_offsets {
            // After a finished restore the group may have moved on. A worker that has joined before then has started at
            // whatever the end was, and would skip records.
            let mut kept = Offsets::new();
            if matches!(self.state, TopicState::Promoted { .. }) {
                kept = share_groups::start_offsets(cluster, group)?.remove(self.name).unwrap_or_default();
            }
            let partitions = (0..self.ranges.len() as i32).filter(|partition| !kept.contains_key(partition));
            let starts: Positions =
                partitions.map(|it| (it, self.clamp(it, saved.get(&it).copied().unwrap_or(0)))).collect_ordered();
            if !starts.is_empty() {
                let moves = [(self.name.to_owned(), starts)].collect_ordered();
                cluster.retry(|cluster| share::seek(cluster, group, &moves)).map_err(|error| explain(group, error))?;
            }
        }
        Ok(())
    }

    /// Creates the cursors that do not exist. One that does has started at the oldest record, and skips nothing.
    fn set_cursors(&self, cluster: &mut Cluster, config: &ClientConfig) -> Result<(), Failure> {
        if self.backup.cursors.is_empty() {
            return Ok(());
        }
        let mut client = Client::with_config(config.clone())?;
        for (name, saved) in &self.backup.cursors {
            // `SEEK` would move the consumer group of this name. An earlier run has set the cursor before its offsets.
            if offsets::fetch(cluster, name)?.contains_key(self.name) {
                continue;
            }
            for (&index, &offset) in saved {
                let partition = format!("{}/{index}", self.name);
                let to = SeekTo::Offset(self.clamp(index, offset));
                let mut backoff = Backoff::new(config.request_timeout);
                while let Err(error) = create_cursor(&mut client, &partition, name, to) {
                    if error.retry() == Retry::FailsAgain || !backoff.pause() {
                        return Err(error.into());
                    }
                }
            }
        }
        Ok(())
    }
}

fn create_cursor(client: &mut Client, partition: &str, name: &str, to: SeekTo) -> Result<(), ClientError> {
    let state: Value = serde_json::from_str(client.state(partition)?).unwrap_or_default();
    if state["cursors"][name].is_null() { client.seek(partition, name, to) } else { Ok(()) }
}

/// Like [`Destination::open`], but leaves out the settings of tiered storage if the cluster has no bucket, and the racks for
/// leaders if it has other racks.
pub(super) fn open(
    destination: &mut Destination,
    spec: &MirrorSpec<'_>,
    output: &Output,
) -> Result<MirrorTopic, Failure> {
    let mut settings = spec.settings.clone();
    let mut notes = Vec::new();
    loop {
        let error = match destination.open(&MirrorSpec { settings: &settings, ..*spec }) {
            Err(Failure::Kafka(error)) if error.code() == Some(ResponseError::InvalidConfig) => error,
            opened => return opened.inspect(|_| notes.iter().for_each(|note: &String| output.note(note))),
        };

        let before = settings.len();
        let lacking = if error.to_string().contains(LEADER_RACKS) {
            settings.retain(|name, _| name != LEADER_RACKS);
            "its racks for leaders"
        } else {
            settings.retain(|name, _| !name.starts_with("remote.") && !name.starts_with("local.retention."));
            "its tiering settings, and must fit on disk"
        };
        if settings.len() == before {
            return Err(Failure::Kafka(error));
        }
        notes.push(format!("`{}` is restored without {lacking}: {error}", spec.name));
    }
}

/// Returns the state of the topic `name`. Fails if it exists and does not come from `source`, which `origin` describes.
pub(super) fn own_state(
    destination: &mut Destination,
    name: &str,
    source: &str,
    origin: &str,
) -> Result<TopicState, Failure> {
    let state = destination.state(name)?;
    let is_foreign = match &state {
        TopicState::Missing => false,
        TopicState::Ordinary => true,
        TopicState::Mirror { source: found } | TopicState::Promoted { source: found, .. } => found != source,
    };
    if is_foreign {
        return Err(Failure::Refused(format!(
            "topic `{name}` exists and does not come from {origin}; delete it, restore it under another name with --as, \
             or name only the other topics"
        )));
    }
    Ok(state)
}

/// Gives an unfinished topic the retention in `settings`, because an earlier run may have had another `--retention`.
pub(super) fn update_retention(
    destination: &mut Destination,
    name: &str,
    settings: &BTreeMap<String, String>,
) -> Result<(), Failure> {
    let changes = ["retention.ms", "retention.bytes"].map(|name| (name, settings.get(name).map(String::as_str)));
    Ok(settings::alter(destination.cluster(), name, &changes.into(), false)?)
}
