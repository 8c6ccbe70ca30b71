//! `walrus-cli topic backup`. The doc comments on the clap type are the `--help` text.
//!
//! The first run fixes what to copy in `incomplete.json`. The files themselves record how far the copy has come, so a
//! later run cuts off a torn frame and continues after the last valid one.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;
use serde_json::json;
use walrus_client::Client;
use walrus_client::protocol::TopicSettings;
use walrus_common::collections::{CollectOrdered, SortCold};
use walrus_common::platform::atomic_file::sync_dir;

use super::access::{self, Export};
use super::files::{self, Summary};
use super::manifest::{COMPLETE, INCOMPLETE, Manifest, Partition, TEMPORARY, Topic};
use super::readers::{Readers, TopicReaders};
use super::topic_state::TopicState;
use super::{Progress, at, stable, width};
use crate::failure::Failure;
use crate::kafka::{Cluster, EARLIEST, KafkaError, LATEST, READ_UNCOMMITTED, settings};
use crate::output;
use crate::records::reader::{ChunkDecoder, Event, Ranges, Reader};
use crate::session::Session;
use crate::units::{self, now_ms, show_size, show_time};

/// The smallest `segment.bytes` that the Kafka API accepts. `REGISTER` accepts less.
const KAFKA_SEGMENT_BYTES_MIN: u64 = 1 << 20;

#[derive(Debug, clap::Args)]
pub(crate) struct BackupArgs {
    /// The topics to back up; by default, all but the internal ones
    #[arg(value_name = "TOPIC")]
    topics: Vec<String>,
    /// A new or empty directory, or that of an interrupted backup, which is then resumed
    #[arg(long, value_name = "DIR")]
    to: PathBuf,
    /// Fail if the transactions that were open at the start hold back a topic for longer than this
    #[arg(long, value_name = "DURATION", value_parser = units::duration, default_value = "90s")]
    max_wait: Duration,
}

impl BackupArgs {
    pub(crate) fn run(&self, session: &mut Session) -> Result<(), Failure> {
        let dir = &self.to;
        let mut cluster = Cluster::connect(&session.config)?;
        let _lock = lock(dir)?;
        let mut manifest = self.begin(session, &mut cluster)?;

        let incomplete = |failure| {
            Failure::Refused(format!("{failure}. The backup is incomplete; run the same command to resume it"))
        };
        let offsets = manifest.topics.iter().flat_map(|topic| &topic.partitions).map(|partition| &partition.offsets);
        let progress = Progress::new(session, "Backing up", offsets.map(width).sum());
        for index in 0..manifest.topics.len() {
            let topic = &mut manifest.topics[index];
            let Some(ranges) = resume(&mut cluster, dir, topic, &progress).map_err(incomplete)? else {
                let name = &topic.name;
                let dir = dir.display();
                return Err(Failure::Refused(format!(
                    "topic `{name}` was deleted during the backup; remove {dir} and start a new backup"
                )));
            };
            stable::wait(&mut cluster, &topic.name, &ranges, self.max_wait, &progress).map_err(incomplete)?;
            copy(&mut cluster, dir, topic, ranges, &progress).map_err(incomplete)?;
            while let Some(ranges) = extend(&mut cluster, &mut manifest.topics[index], &progress).map_err(incomplete)? {
                manifest.save(dir).map_err(incomplete)?;
                copy(&mut cluster, dir, &mut manifest.topics[index], ranges, &progress).map_err(incomplete)?;
            }
        }
        drop(progress);
        manifest.complete(dir).map_err(incomplete)?;

        let records: u64 = manifest.topics.iter().map(Topic::records).sum();
        let bytes: u64 = manifest.topics.iter().flat_map(|topic| &topic.partitions).map(|it| it.file.bytes).sum();
        let topics = manifest.topics.len() as u64;
        let message = format!(
            "backed up {} ({}) of {} to {}",
            output::count(records, "record"),
            show_size(bytes),
            output::count(topics, "topic"),
            dir.display()
        );
        let deleted: u64 = manifest.topics.iter().map(Topic::omitted).sum();
        let mut fields = json!({ "topics": topics, "records": records, "bytes": bytes, "deleted_meanwhile": deleted });
        fields["warnings"] = manifest.warnings.clone().into();
        if !manifest.access.is_empty() {
            let access = access::summary(&manifest.access);
            session.output.note(&format!("{COMPLETE} holds {access}; keep its password hashes private"));
        }
        manifest.warnings.iter().for_each(|warning| session.output.note(warning));
        manifest.topics.iter().filter_map(Topic::warning).for_each(|warning| session.output.note(&warning));
        session.output.done(fields, &message)?;
        if deleted == 0 { Ok(()) } else { Err(Failure::BackupOvertaken) }
    }

    /// Returns the manifest of the interrupted backup in the directory, or else saves a new one.
    fn begin(&self, session: &mut Session, cluster: &mut Cluster) -> Result<Manifest, Failure> {
        let dir = &self.to;
        let taken = |what: &str| Failure::Refused(format!("{} {what}; choose another directory", dir.display()));
        if dir.join(COMPLETE).exists() {
            return Err(taken("already holds a complete backup"));
        }

        let mut selection = self.topics.clone();
        selection.sort_cold();
        selection.dedup();
        let cluster_id = cluster.metadata(Some(&[]))?.cluster_id.unwrap_or_default().to_string();
        if let Some(manifest) = Manifest::load(dir, INCOMPLETE)? {
            if manifest.cluster_id != cluster_id || manifest.selection != selection {
                return Err(taken("holds an incomplete backup of another cluster or of other topics"));
            }
            session.output.note(&format!("resuming the backup that started at {}", show_time(manifest.started_ms)));
            return Ok(manifest);
        }

        for entry in fs::read_dir(dir).map_err(at(dir))? {
            let name = entry.map_err(at(dir))?.file_name();
            if name != TEMPORARY && name != "lost+found" {
                return Err(taken("is not empty"));
            }
        }

        let started_ms = now_ms();
        // The groups are read first, so that none of them is ahead of the topics and records in the backup.
        let Readers { mut by_topic, share_groups, mut warnings } = Readers::load(session, cluster, &selection)?;
        let mut names = selection.clone();
        if names.is_empty() {
            let topics = cluster.metadata(None)?.topics.into_iter().filter(|topic| !topic.is_internal);
            names.extend(topics.filter_map(|topic| Some(topic.name?.to_string())));
            names.sort_cold();
        }

        let topics = names.iter().map(|it| describe(session, cluster, it, by_topic.remove(it).unwrap_or_default()));
        let mut topics = topics.collect::<Result<Vec<_>, _>>()?;
        set_ranges(cluster, &mut topics)?;

        let omission = |reason: &str| format!("warning: the backup omits the users, ACLs and quotas: {reason}");
        let mut access = Vec::new();
        if selection.is_empty() {
            match access::export(session, cluster)? {
                Export::Changes(changes) => access = changes,
                Export::Open => {}
                Export::Unavailable(reason) => warnings.push(omission(reason)),
            }
        } else if access::has_login(session) {
            warnings.push(omission("only a backup of all topics has them"));
        }

        let manifest = Manifest { cluster_id, started_ms, selection, topics, share_groups, access, warnings };
        manifest.save(dir)?;
        Ok(manifest)
    }
}

/// Creates the directory, which only its owner may read, and locks it until the returned file is closed.
fn lock(dir: &Path) -> Result<File, Failure> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(at(dir))?;
    sync_dir(&dir.join("..")).map_err(at(dir))?;
    let file = File::open(dir).map_err(at(dir))?;
    match file.try_lock() {
        Err(TryLockError::WouldBlock) => {
            Err(Failure::Refused(format!("another backup is writing to {}; wait until it ends", dir.display())))
        }
        // Some network file systems cannot lock a directory, and they are common places for backups.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(file),
    }
}

/// Returns a topic whose partitions have no offsets yet.
fn describe(session: &mut Session, cluster: &mut Cluster, name: &str, readers: TopicReaders) -> Result<Topic, Failure> {
    let topic = cluster.topic(name)?;
    if topic.is_internal {
        return Err(Failure::Usage(format!(
            "`{name}` is internal; the backup of a topic includes its groups' offsets"
        )));
    }
    let state = TopicState::parse(session.client()?.state(name)?).map_err(|error| {
        Failure::Refused(format!("failed to read the settings of `{name}`: {error}; upgrade walrus-cli"))
    })?;
    // Such a topic lacks records and groups, and a restore of its backup would look complete.
    if state.is_mirror {
        return Err(Failure::Refused(format!(
            "the restore or mirror of `{name}` is unfinished; finish it, delete the topic, or name only the other topics"
        )));
    }
    let mut settings = settings::overrides(cluster, name)?;
    let register = register_pairs(state.register, &mut settings);
    let count = topic.partitions.len();
    let exists = |partition: &i32| (*partition as usize) < count;
    let TopicReaders { mut groups, mut start_offsets, mut cursors } = readers;
    groups.values_mut().for_each(|offsets| offsets.retain(|partition, _| exists(partition)));
    start_offsets.values_mut().chain(cursors.values_mut()).for_each(|all| all.retain(|partition, _| exists(partition)));
    Ok(Topic {
        name: name.into(),
        id: topic.topic_id.to_string(),
        register,
        settings,
        groups,
        start_offsets,
        cursors,
        partitions: (0..count).map(|_| Partition { offsets: 0..0, file: Summary::default() }).collect(),
    })
}

/// Sets the offsets to copy. All ends are read with one request to each leader, so that only a transaction that is
/// open at that moment can lie partly before them.
fn set_ranges(cluster: &mut Cluster, topics: &mut [Topic]) -> Result<(), KafkaError> {
    let names: Vec<String> = topics.iter().map(|topic| topic.name.clone()).collect();
    let indexes = topics.iter().map(|topic| (0..topic.partitions.len() as i32).collect::<Vec<_>>());
    let wanted = names.iter().map(String::as_str).zip(indexes).collect_ordered();
    let starts = cluster.list_offsets(&wanted, EARLIEST, READ_UNCOMMITTED)?;
    let ends = cluster.list_offsets(&wanted, LATEST, READ_UNCOMMITTED)?;
    for (topic, name) in topics.iter_mut().zip(names.iter().map(String::as_str)) {
        for (index, partition) in topic.partitions.iter_mut().enumerate() {
            partition.offsets = starts[name][index]..ends[name][index];
        }
    }
    Ok(())
}

/// Returns `register` as it is written in `REGISTER`. Moves a `segment.bytes` that Kafka would reject from `settings`
/// to it.
pub(super) fn register_pairs(register: TopicSettings, settings: &mut BTreeMap<String, String>) -> String {
    let segment_bytes = settings.get("segment.bytes").and_then(|bytes| bytes.parse().ok());
    let segment_bytes = segment_bytes.filter(|&bytes| bytes < KAFKA_SEGMENT_BYTES_MIN);
    if segment_bytes.is_some() {
        settings.remove("segment.bytes");
    }
    TopicSettings { segment_bytes, ..register }.to_string().trim().into()
}

/// Summarizes the files of earlier runs, and returns the offsets that are still missing. Returns `None` if some are
/// missing and the topic is gone.
fn resume(
    cluster: &mut Cluster,
    dir: &Path,
    topic: &mut Topic,
    progress: &Progress<'_>,
) -> Result<Option<Ranges>, Failure> {
    let mut ranges = Ranges::new();
    for index in 0..topic.partitions.len() {
        let path = topic.file(dir, index);
        let partition = &mut topic.partitions[index];
        partition.file = files::scan(&path, index, |chunk, _| progress.advance(width(&chunk.offsets)))?;
        files::truncate_and_sync(&path, partition.file.bytes)?;
        ranges.insert(index as i32, partition.file.next_offset.max(partition.offsets.start)..partition.offsets.end);
    }
    ranges.retain(|_, range| !range.is_empty());
    if ranges.is_empty() {
        return Ok(Some(ranges));
    }
    match cluster.topic(&topic.name) {
        Err(KafkaError::NoTopic(_)) => Ok(None),
        current => Ok((current?.topic_id.to_string() == topic.id).then_some(ranges)),
    }
}

/// Moves the ends of a compacted topic's partitions, and returns the offsets that this adds, if any.
///
/// Compaction may have removed a record before it was copied, in favor of one behind the end of the backup. The backup
/// would then lack that key. Only records in sealed segments replace others, so it is complete once it has all of
/// those.
fn extend(cluster: &mut Cluster, topic: &mut Topic, progress: &Progress<'_>) -> Result<Option<Ranges>, Failure> {
    #[derive(Deserialize)]
    struct State {
        last_sealed_entry_offset: i64,
        from_leader: bool,
    }

    match cluster.topic(&topic.name) {
        Ok(current) if current.topic_id.to_string() == topic.id => {}
        // The topic was deleted after it had been copied.
        Ok(_) | Err(KafkaError::NoTopic(_)) => return Ok(None),
        Err(error) => return Err(error.into()),
    }
    // The manifest has only the topic's own settings, so it misses a policy that comes from the cluster's defaults.
    let policy = settings::effective(cluster, &topic.name, "cleanup.policy")?;
    if !policy.iter().chain(topic.settings.get("cleanup.policy")).any(|policy| policy.contains("compact")) {
        return Ok(None);
    }
    let mut client = Client::with_config(progress.config().clone())?;
    let mut behind = Vec::new();
    for (index, partition) in (0..).zip(&topic.partitions) {
        let state = client.state(&format!("{}/{index}", topic.name)).ok();
        let state = state.and_then(|state| serde_json::from_str::<State>(state).ok());
        // Without the leader's answer, copying more is the safe choice.
        if state.is_none_or(|state| !state.from_leader || state.last_sealed_entry_offset > partition.offsets.end) {
            behind.push(index);
        }
    }
    if behind.is_empty() {
        return Ok(None);
    }
    let mut ranges = Ranges::new();
    for (&index, end) in behind.iter().zip(cluster.stable_offsets(&topic.name, &behind)?) {
        let offsets = &mut topic.partitions[index as usize].offsets;
        if end > offsets.end {
            progress.extend(end.abs_diff(offsets.end));
            ranges.insert(index, std::mem::replace(&mut offsets.end, end)..end);
        }
    }
    Ok(Some(ranges).filter(|ranges| !ranges.is_empty()))
}

/// Copies `ranges` into the topic's files and fsyncs them.
fn copy(
    cluster: &mut Cluster,
    dir: &Path,
    topic: &mut Topic,
    ranges: Ranges,
    progress: &Progress<'_>,
) -> Result<(), Failure> {
    let topic_dir = topic.dir(dir);
    fs::create_dir_all(&topic_dir).map_err(at(&topic_dir))?;

    let mut decoder = ChunkDecoder::new();
    if !ranges.is_empty() {
        let reader = Reader::start(progress.config(), &cluster.topic(&topic.name)?, ranges, false);
        while let Some(event) = reader.next_event()? {
            progress.advance(0)?;
            match event {
                Event::Chunks(chunks) => {
                    for chunk in &chunks {
                        let index = chunk.partition as usize;
                        files::append(&topic.file(dir, index), &mut topic.partitions[index].file, chunk, &mut decoder)?;
                        progress.advance(width(&chunk.offsets))?;
                    }
                }
                // The older records are gone from the topic too. Keeping them would leave a hole in the backup.
                Event::Deleted { partition, offsets } => {
                    files::truncate_and_sync(&topic.file(dir, partition as usize), 0)?;
                    topic.partitions[partition as usize].file = Summary::default();
                    progress.advance(width(&offsets))?;
                }
                Event::Outage(_) => {}
            }
        }
    }

    for (index, partition) in topic.partitions.iter().enumerate() {
        files::truncate_and_sync(&topic.file(dir, index), partition.file.bytes)?;
    }
    [&*topic_dir, &dir.join("topics"), dir].into_iter().try_for_each(sync_dir).map_err(at(dir))
}
