//! `walrus-cli group redrive`. The doc comments on the clap type are the `--help` text.
//!
//! The position in the dead-letter topic is stored only after the copies before it are fsynced. An interrupted run
//! may therefore repeat one chunk of letters, but loses none. The position is the start offset of a share group without
//! members. A consumer group's offsets can expire, and the next run would then copy all old letters again.

mod newer_values;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use serde_json::json;
use walrus_client::protocol::share_group::ShareGroup;
use walrus_common::collections::CollectOrdered;
use walrus_common::records::kafka::{Headers, RecordView};

use self::newer_values::{NewerValues, Standing};
use super::produce::{Producer, SizeLimits};
use super::reader::{Chunk, ChunkDecoder, Event, Reader, all_partitions, stored_ranges};
use crate::admin::group::share;
use crate::failure::Failure;
use crate::kafka::{Cluster, settings};
use crate::output::count;
use crate::session::Session;
use crate::units::now_ms;

/// The prefix of the headers that say where a dead letter came from (KIP-1191).
const HEADER_PREFIX: &[u8] = b"__dlq.errors.";
const TOPIC_SETTING: &str = "errors.deadletterqueue.topic.name";

#[derive(Debug, clap::Args)]
pub(crate) struct RedriveArgs {
    /// Name of the share group
    group: String,
    /// The dead-letter topic; defaults to the group's current one
    #[arg(long, value_name = "TOPIC")]
    from: Option<String>,
    /// Pass over letters that hold no copy of their record, name a partition that the group does not read, or may be
    /// older than a deletion in a compacted topic
    #[arg(long)]
    skip_unusable: bool,
    /// Only count the letters
    #[arg(long)]
    dry_run: bool,
}

impl RedriveArgs {
    pub(crate) fn run(&self, session: &mut Session) -> Result<(), Failure> {
        let name = &self.group;
        let group = share::describe(session, name)?.ok_or_else(|| share::not_found(name))?;
        let mut cluster = Cluster::connect(&session.config)?;
        let from = self.dead_letter_topic(&mut cluster)?;
        let topic = cluster.topic(&from)?;
        if !self.dry_run {
            session.confirm(&format!(
                "Copy the dead letters of `{name}` back to their topics, where all groups will read them again?"
            ))?;
        }

        // The ends are fixed here. Otherwise a record that keeps failing would be copied forever.
        let mut ranges = stored_ranges(&mut cluster, &from, &all_partitions(&topic))?;
        let positions = share::describe(session, &self.position_group())?.into_iter().flat_map(|it| it.partitions);
        for position in positions.filter(|position| position.topic == from) {
            ranges
                .entry(position.partition)
                .and_modify(|range| range.start = range.start.max(position.start_offset as i64));
        }

        let mut run = Run {
            args: self,
            group: &group,
            from: &from,
            cluster,
            decoder: ChunkDecoder::new(),
            newer_values: NewerValues::new(session),
            copied: 0,
            superseded: 0,
            skipped: 0,
        };
        // A user who may not store the position must fail before the first copy, or each attempt would repeat it.
        run.store_positions(
            ranges.iter().map(|(partition, range)| (*partition, range.start as u64)).collect_ordered(),
        )?;
        let result = run.copy_all(session, &Reader::start(&session.config, &topic, ranges, false));

        let verb = if self.dry_run { "would copy" } else { "copied" };
        let mut message = format!("{verb} {} from `{from}`", count(run.copied, "dead letter"));
        if run.skipped > 0 {
            message += &format!(", without {}", count(run.skipped, "unusable one"));
        }
        if run.superseded > 0 {
            message += &format!("; passed over {} whose key has a newer value", count(run.superseded, "letter"));
        }
        result.inspect_err(|_| session.output.note(&format!("{message} before the error")))?;
        let fields = json!({
            "group": name, "from": from, "records": run.copied, "skipped": run.skipped, "superseded": run.superseded,
            "dry_run": self.dry_run,
        });
        Ok(session.output.done(fields, &message)?)
    }

    fn dead_letter_topic(&self, cluster: &mut Cluster) -> Result<String, Failure> {
        if let Some(topic) = &self.from {
            return Ok(topic.clone());
        }
        let topic = settings::describe_group(cluster, &self.group)?.remove(TOPIC_SETTING);
        topic.filter(|topic| !topic.is_empty()).ok_or_else(|| {
            Failure::Refused(format!("`{}` has no dead-letter topic; name a former one with --from", self.group))
        })
    }

    fn position_group(&self) -> String {
        format!("walrus-redrive.{}", self.group)
    }
}

struct Run<'a> {
    args: &'a RedriveArgs,
    group: &'a ShareGroup,
    from: &'a str,
    cluster: Cluster,
    decoder: ChunkDecoder,
    newer_values: NewerValues<'a>,
    copied: u64,
    superseded: u64,
    skipped: u64,
}

impl Run<'_> {
    fn copy_all(&mut self, session: &Session, reader: &Reader) -> Result<(), Failure> {
        while let Some(event) = reader.next_event()? {
            if session.interrupted.load(Ordering::Relaxed) {
                return Err(Failure::Refused("interrupted; the same command continues".into()));
            }
            match event {
                Event::Chunks(chunks) => chunks.into_iter().try_for_each(|chunk| self.copy(chunk))?,
                Event::Deleted { partition, offsets } => session.output.note(&format!(
                    "offsets {} to {} of {}/{partition} were deleted before they were copied",
                    offsets.start,
                    offsets.end - 1,
                    self.from
                )),
                Event::Outage(_) => {}
            }
        }
        Ok(())
    }

    /// Copies the letters of a chunk up to the first one that stops the run, and stores that position.
    fn copy(&mut self, mut chunk: Chunk) -> Result<(), Failure> {
        let mut topics = BTreeMap::new();
        let mut buffer = Vec::new();
        let mut letters = 0;
        let mut end = chunk.offsets.start;
        let mut passed_over = BTreeSet::new();
        self.newer_values.expire();

        let checked = self.decoder.for_each(&chunk, |offset, letter, _| {
            let mut source = source_of(letter, &self.args.group, self.group);
            if let Ok(Some((topic, partition))) = source {
                let original = header(letter, "offset").and_then(|text| text.parse().ok());
                match self.newer_values.standing(&mut self.cluster, topic, partition, letter.key, original)? {
                    Standing::Current => {}
                    Standing::Superseded => {
                        self.superseded += 1;
                        source = Ok(None);
                    }
                    Standing::Unknown => source = Err("may be older than a deletion of its key in a compacted topic"),
                }
            }
            if !matches!(source, Ok(Some(_))) {
                passed_over.insert(offset);
            }

            match source {
                Ok(None) => {}
                Ok(Some((topic, _))) => {
                    let limits = match topics.entry(topic) {
                        Entry::Occupied(known) => *known.get(),
                        Entry::Vacant(new) => *new.insert(SizeLimits::of(&mut self.cluster, topic)?),
                    };
                    // If the producer found this out, every attempt would repeat the copies before this one.
                    if !limits.admits(&copy_of(letter, &mut buffer)) {
                        return Err(Failure::Refused(format!(
                            "the letter at offset {offset} of {}/{} is too large for `{topic}`; raise \
                             max.message.bytes, or pass over it with `group seek {}`",
                            self.from,
                            chunk.partition,
                            self.args.position_group()
                        )));
                    }
                    letters += 1;
                }
                Err(_) if self.args.skip_unusable => self.skipped += 1,
                Err(problem) => {
                    return Err(Failure::Refused(format!(
                        "the letter at offset {offset} of {}/{} {problem}; add --skip-unusable to pass over it",
                        self.from, chunk.partition
                    )));
                }
            }
            end = offset + 1;
            Ok(())
        });

        if checked.is_err() {
            chunk.offsets.end = end;
        }
        if !self.args.dry_run {
            topics.into_keys().try_for_each(|topic| self.produce(&chunk, topic, &passed_over))?;
        }
        self.copied += letters;
        self.store_positions([(chunk.partition, chunk.offsets.end as u64)].into())?;
        checked
    }

    /// Writes those letters of the chunk that came from `topic`, and waits until they are fsynced.
    fn produce(&mut self, chunk: &Chunk, topic: &str, passed_over: &BTreeSet<i64>) -> Result<(), Failure> {
        let mut producer = Producer::new(&mut self.cluster, topic)?;
        let mut buffer = Vec::new();
        self.decoder.for_each(chunk, |offset, letter, _| match source_of(letter, &self.args.group, self.group) {
            Ok(Some((source, partition))) if source == topic && !passed_over.contains(&offset) => {
                producer.push(Some(partition), &copy_of(letter, &mut buffer))
            }
            _ => Ok(()),
        })?;
        Ok(producer.fsync()?)
    }

    fn store_positions(&mut self, offsets: BTreeMap<i32, u64>) -> Result<(), Failure> {
        if !self.args.dry_run {
            share::seek(&mut self.cluster, &self.args.position_group(), &[(self.from.to_owned(), offsets)].into())?;
        }
        Ok(())
    }
}

/// Returns the topic and partition of a letter, `None` if it is not from the group `name`, or why it is unusable.
fn source_of<'g>(
    letter: &RecordView<'_>,
    name: &str,
    group: &'g ShareGroup,
) -> Result<Option<(&'g str, i32)>, &'static str> {
    if header(letter, "group") != Some(name) {
        return Ok(None);
    }
    if letter.key.is_none() && letter.value.is_none() && original_headers(letter).next().is_none() {
        return Err("holds no copy of its record");
    }
    // Any producer of the dead-letter topic can forge the headers, and must not reach arbitrary topics that way.
    let source = header(letter, "topic").zip(header(letter, "partition").and_then(|text| text.parse().ok()));
    let found = group.partitions.binary_search_by_key(&source, |it| Some((it.topic.as_str(), it.partition)));
    let found = &group.partitions[found.map_err(|_| "names a partition that the group does not read")?];
    Ok(Some((&found.topic, found.partition)))
}

/// Returns the record that a letter holds. Its headers are stored in `buffer`.
fn copy_of<'a>(letter: &RecordView<'a>, buffer: &'a mut Vec<u8>) -> RecordView<'a> {
    // With its old timestamp, the copy could be refused, or expire before a worker gets it.
    RecordView { time_ms: now_ms(), headers: Headers::encode(original_headers(letter), buffer), ..*letter }
}

/// Returns a header that the broker has added. It is the last of its name, because the record may have had one too.
fn header<'a>(letter: &RecordView<'a>, suffix: &str) -> Option<&'a str> {
    let named = letter.headers.pairs().filter(|(name, _)| name.strip_prefix(HEADER_PREFIX) == Some(suffix.as_bytes()));
    std::str::from_utf8(named.last()?.1?).ok()
}

fn original_headers<'a>(letter: &RecordView<'a>) -> impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)> {
    letter.headers.pairs().filter(|(name, _)| !name.starts_with(HEADER_PREFIX))
}
