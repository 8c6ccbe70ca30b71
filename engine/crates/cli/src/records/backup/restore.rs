//! `walrus-cli topic restore`. The doc comments on the clap types are the `--help` text.
//!
//! A restore creates each topic as a mirror of its backup, and promotes it at the end. It therefore keeps the offsets,
//! and needs no state of its own to resume. Nothing is written until all topics have passed their checks.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde_json::json;
use walrus_common::records::kafka::batches;

use super::access::{self, AccessChoice, Difference};
use super::groups::MissingSettings;
use super::manifest::{COMPLETE, INCOMPLETE, Manifest, Topic};
use super::target::Target;
use super::{Progress, corrupt, files, from_bucket};
use crate::failure::Failure;
use crate::output;
use crate::records::destination::Destination;
use crate::records::reader::Chunk;
use crate::session::Session;
use crate::units::{now_ms, show_time};

#[derive(Debug, clap::Args)]
#[expect(clippy::struct_excessive_bools, reason = "they are flags of the command")]
pub(crate) struct RestoreArgs {
    /// The topics to restore; by default, all in the backup or the bucket
    #[arg(value_name = "TOPIC")]
    pub(super) topics: Vec<String>,
    /// The directory of a complete backup
    #[arg(long, value_name = "DIR", required_unless_present = "remote")]
    from: Option<PathBuf>,
    /// The bucket of tiered storage: the old cluster's --remote-storage, or that followed by its cluster id
    #[arg(long, value_name = "URL", conflicts_with_all = ["from", "no_groups"])]
    remote: Option<String>,
    /// With --remote: how many offsets new records skip, because the old cluster may have used them; by default 10^9
    #[arg(long, value_name = "N", conflicts_with_all = ["from", "check"])]
    pub(super) skip_offsets: Option<u32>,
    /// With --remote: restore everything else if objects are missing or damaged; prints the lost offsets, and exits
    /// with 6
    #[arg(long, conflicts_with_all = ["from", "check"])]
    pub(super) accept_loss: bool,
    /// With --remote: restore a compacted topic as the bucket had it before the cluster recorded a gap in it
    #[arg(long, conflicts_with = "from")]
    pub(super) before_loss: bool,
    /// Restore a single topic under this name
    #[arg(long = "as", value_name = "NAME")]
    pub(super) rename: Option<String>,
    /// Required if a topic's retention would delete restored records at once
    #[arg(long, value_enum)]
    pub(super) retention: Option<Retention>,
    /// Do not restore consumer groups, share groups and cursors
    #[arg(long)]
    no_groups: bool,
    /// What to do with the backup's users, ACLs and quotas; required unless the cluster is new or has them all
    #[arg(long, value_enum, conflicts_with_all = ["remote", "check"])]
    access: Option<AccessChoice>,
    /// Only check that the backup or the bucket is complete and intact; needs no cluster
    #[arg(long, conflicts_with_all = ["rename", "retention", "no_groups"])]
    pub(super) check: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Retention {
    /// Restore the retention settings, even if they delete records.
    Original,
    /// Restore the topics without retention limits.
    Unlimited,
}

impl RestoreArgs {
    pub(crate) fn run(&self, session: &mut Session) -> Result<(), Failure> {
        match (&self.from, &self.remote) {
            (Some(dir), _) => self.restore_backup(session, dir),
            (None, Some(url)) => from_bucket::restore(self, session, url),
            (None, None) => unreachable!("--from is required without --remote"),
        }
    }

    /// Fails if `--as` is given for other than one topic.
    pub(super) fn check_rename(&self, topics: usize) -> Result<(), Failure> {
        if self.rename.is_some() && topics != 1 {
            return Err(Failure::Usage("--as applies to a single topic; name the topic to restore".into()));
        }
        Ok(())
    }

    fn restore_backup(&self, session: &Session, dir: &Path) -> Result<(), Failure> {
        let manifest = load(dir)?;
        let topics = self.select(dir, &manifest)?;
        manifest.warnings.iter().for_each(|warning| session.output.note(warning));
        topics.iter().filter_map(|topic| topic.warning()).for_each(|warning| session.output.note(&warning));
        let records: u64 = topics.iter().map(|topic| topic.records()).sum();
        let contents =
            format!("{} of {}", output::count(records, "record"), output::count(topics.len() as u64, "topic"));
        let mut fields = json!({ "topics": topics.len(), "records": records, "started_ms": manifest.started_ms });
        fields["deleted_meanwhile"] = topics.iter().map(|topic| topic.omitted()).sum::<u64>().into();
        fields["warnings"] = manifest.warnings.clone().into();
        if self.check {
            let progress = Progress::new(session, "Checking", records);
            for topic in topics {
                for index in 0..topic.partitions.len() {
                    read_partition(dir, topic, index, |_, records| progress.advance(records))?;
                }
            }
            drop(progress);
            let message = format!("the backup from {} is intact: {contents}", show_time(manifest.started_ms));
            return Ok(session.output.done(fields, &message)?);
        }

        let present = self.write(session, dir, &manifest, &topics)?;
        if present > 0 {
            session.output.note(&format!("resumed after {}", output::count(present, "restored record")));
        }
        fields["already_restored"] = present.into();
        Ok(session.output.done(fields, &format!("restored {contents}"))?)
    }

    /// Checks everything, and then restores it. Returns the number of records that earlier runs had written.
    fn write(&self, session: &Session, dir: &Path, manifest: &Manifest, topics: &[&Topic]) -> Result<u64, Failure> {
        let mut destination = Destination::connect(&session.config)?;
        let has_access = self.restores_access(session, manifest);
        if has_access {
            Difference::plan(session, destination.cluster(), manifest, self.access)?;
        }
        let mut settings = MissingSettings::default();
        if !self.no_groups {
            let rename = self.rename.as_deref();
            settings = MissingSettings::plan(destination.cluster(), manifest, topics, rename, &session.output)?;
        }
        let records = topics.iter().map(|topic| topic.records()).sum();
        let progress = Progress::new(session, "Checking", records);
        let targets = topics.iter().map(|topic| self.prepare(&mut destination, dir, manifest, topic, &progress));
        let targets = targets.collect::<Result<Vec<_>, _>>()?;
        drop(progress);

        // The ACLs that deny must be there before the records. Checking the files takes long, so compare again.
        if has_access {
            let cluster = destination.cluster();
            Difference::plan(session, cluster, manifest, self.access)?.restore(session, cluster)?;
        }

        let unfinished = |failure| {
            Failure::Refused(format!("{failure}. The restore is incomplete; run the same command to resume it"))
        };
        // All topics are created first, so that no client creates an ordinary one with such a name meanwhile.
        let mirrors = targets.iter().map(|target| target.begin(&mut destination, &session.output));
        let mirrors = mirrors.collect::<Result<Vec<_>, _>>().map_err(unfinished)?;

        // A queue opens only once its groups have their settings, which need their dead-letter topics.
        let (first, rest): (Vec<_>, Vec<_>) =
            targets.iter().zip(mirrors).partition(|(target, _)| settings.waits_for(target.name()));
        let progress = Progress::new(session, "Restoring", records);
        let mut present = 0;
        for (target, mirror) in first {
            present += target.restore(&mut destination, mirror, dir, &progress).map_err(unfinished)?;
        }
        settings.restore(destination.cluster()).map_err(unfinished)?;
        for (target, mirror) in rest {
            present += target.restore(&mut destination, mirror, dir, &progress).map_err(unfinished)?;
        }
        Ok(present)
    }

    /// Returns true if the backup has users, ACLs or quotas, and the command is meant to restore them.
    fn restores_access(&self, session: &Session, manifest: &Manifest) -> bool {
        if manifest.access.is_empty() {
            return false;
        }
        let is_whole = self.topics.is_empty() && self.rename.is_none();
        if self.access.is_none() && !is_whole {
            let access = access::summary(&manifest.access);
            session.output.note(&format!("the backup's {access} are left out; `--access add` restores them"));
        }
        self.access.map_or(is_whole, |choice| choice == AccessChoice::Add)
    }

    fn select<'a>(&self, dir: &Path, manifest: &'a Manifest) -> Result<Vec<&'a Topic>, Failure> {
        if let Some(name) = self.topics.iter().find(|name| manifest.topics.iter().all(|topic| topic.name != **name)) {
            let listing = dir.join("topics");
            return Err(Failure::Usage(format!(
                "the backup has no topic `{name}`; {} lists its topics",
                listing.display()
            )));
        }
        let is_selected = |topic: &&Topic| self.topics.is_empty() || self.topics.contains(&topic.name);
        let topics: Vec<_> = manifest.topics.iter().filter(is_selected).collect();
        self.check_rename(topics.len())?;
        Ok(topics)
    }

    /// Checks the topic's files, and that the cluster can take them.
    fn prepare<'a>(
        &'a self,
        destination: &mut Destination,
        dir: &Path,
        manifest: &Manifest,
        topic: &'a Topic,
        progress: &Progress<'_>,
    ) -> Result<Target<'a>, Failure> {
        let name = self.rename.as_ref().unwrap_or(&topic.name);
        let mut settings = topic.settings.clone();
        if self.retention == Some(Retention::Unlimited) {
            // Without values of its own, the topic would inherit the cluster's default retention.
            settings.extend(["retention.ms", "retention.bytes"].map(|name| (name.into(), "-1".into())));
        }

        let mut oldest_ms = i64::MAX;
        let mut ranges = Vec::new();
        for (index, partition) in topic.partitions.iter().enumerate() {
            // Retention may have moved the start while the backup ran.
            let mut start = partition.offsets.end;
            read_partition(dir, topic, index, |chunk, records| {
                let times = batches(&chunk.batches).map(|(header, _)| header.times.about_ms());
                oldest_ms = times.filter(|&time_ms| time_ms >= 0).fold(oldest_ms, i64::min);
                start = start.min(chunk.offsets.start);
                progress.advance(records)
            })?;
            ranges.push(start..partition.offsets.end);
        }

        let source = format!("backup {} of topic {}", manifest.started_ms, topic.id);
        let target = Target::inspect(destination, name, source, topic, ranges, settings, !self.no_groups)?;
        if self.retention.is_none() {
            let mut effective = target.defaults(destination.cluster())?;
            effective.extend(topic.settings.clone());
            if let Some(limit) = exceeded_retention(topic, &effective, oldest_ms) {
                return Err(would_expire(&topic.name, limit, &effective[limit]));
            }
        }
        Ok(target)
    }
}

fn load(dir: &Path) -> Result<Manifest, Failure> {
    Manifest::load(dir, COMPLETE)?.ok_or_else(|| {
        let is_incomplete = dir.join(INCOMPLETE).exists();
        let dir = dir.display();
        Failure::Refused(if is_incomplete {
            format!("the backup in {dir} is incomplete; run its `topic backup` command again to finish it")
        } else {
            format!("{dir} has no {COMPLETE}; give --from the directory that `topic backup` wrote")
        })
    })
}

/// Returns the refusal to restore a topic whose setting `limit` has this `value`, unless `--retention` is given.
pub(super) fn would_expire(topic: &str, limit: &str, value: &str) -> Failure {
    Failure::Refused(format!(
        "`{topic}` has {limit}={value}, which would delete restored records at once; add `--retention unlimited` to \
         keep them, or `--retention original` to let them expire"
    ))
}

/// Calls `visit` with each chunk of a partition and its number of records. Fails unless they match the manifest.
pub(super) fn read_partition(
    dir: &Path,
    topic: &Topic,
    index: usize,
    visit: impl FnMut(&Chunk, u64) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let path = topic.file(dir, index);
    let expected = topic.partitions[index].file;
    let found = files::scan(&path, index, visit)?;
    match path.metadata().map(|metadata| metadata.len()) {
        Ok(bytes) if bytes != expected.bytes => {
            Err(corrupt(&path, &format!("has {bytes} bytes instead of {}", expected.bytes)))
        }
        _ if found == expected => Ok(()),
        Ok(_) => Err(corrupt(&path, "has a checksum mismatch")),
        Err(_) => Err(corrupt(&path, "is missing")),
    }
}

/// Returns the name of a retention setting that the topic's records exceed.
fn exceeded_retention(topic: &Topic, settings: &BTreeMap<String, String>, oldest_ms: i64) -> Option<&'static str> {
    if settings.get("cleanup.policy").is_some_and(|policy| !policy.contains("delete")) {
        return None;
    }
    let largest_bytes = topic.partitions.iter().map(|partition| partition.file.bytes as i64).max().unwrap_or(0);
    let uses = [("retention.ms", now_ms().saturating_sub(oldest_ms)), ("retention.bytes", largest_bytes)];
    uses.into_iter().find_map(|(name, used)| {
        let limit: i64 = settings.get(name)?.parse().ok()?;
        (0..used).contains(&limit).then_some(name)
    })
}
