//! `walrus-cli consume`. The doc comments on the clap type are the `--help` text.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::sync::Arc;

use walrus_common::records::kafka::Filter;

use super::consumer::{Consumer, Options};
use super::origin::Origin;
use super::printer::Printer;
use super::reader::{ENDLESS, Ranges};
use super::remote::{Catalog, ReadOptions};
use super::share_consumer::ShareConsumer;
use crate::failure::Failure;
use crate::kafka::Cluster;
use crate::output::count;
use crate::session::Session;
use crate::units;

const EXAMPLES: &str = "\
Examples:
  walrus-cli consume orders --last 10 --follow
  walrus-cli consume orders --key order-17 --last 1
  walrus-cli consume orders --grep timeout --since 2h --until 1h
  walrus-cli consume jobs --share workers --follow
  walrus-cli consume orders --remote s3://bucket/prefix --since 2026-03-01";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ConsumeArgs {
    /// Name of the topic
    topic: String,
    /// Start with the newest N records of all partitions together, ordered by time
    #[arg(long, value_name = "N", group = "start")]
    last: Option<usize>,
    /// Start at a time: 2026-03-01T12:00:00Z, Unix milliseconds, or 15m for 15 minutes ago
    #[arg(long, value_name = "TIME", value_parser = units::instant, group = "start")]
    since: Option<i64>,
    /// Start at this offset in each partition: a number, `first` (the default), `last`, or -N for N before the end
    #[arg(long, short, value_parser = Start::parse, allow_negative_numbers = true, group = "start")]
    offset: Option<Start>,
    /// Start at this Kafka group's offsets, and commit the records that were printed; the group must have no members
    #[arg(long, short, value_parser = clap::builder::NonEmptyStringValueParser::new(), group = "start")]
    group: Option<String>,
    /// Work in this share group, and accept the records that were printed; prints no keys or headers
    #[arg(long, value_name = "GROUP", group = "start")]
    #[arg(conflicts_with_all = ["until", "key", "grep", "partition", "remote", "_from_beginning"])]
    share: Option<String>,
    /// Stop before each partition's first record at or after this time
    #[arg(long, value_name = "TIME", value_parser = units::instant, conflicts_with = "follow")]
    until: Option<i64>,
    /// Print only the records with exactly this key
    #[arg(long, short, conflicts_with = "group", allow_negative_numbers = true)]
    key: Option<OsString>,
    /// Print only the records that contain this text in their key, value or headers; it is not a pattern
    #[arg(long, value_name = "TEXT", conflicts_with = "group", allow_negative_numbers = true)]
    grep: Option<OsString>,
    /// Read only these partitions
    #[arg(long, short, value_name = "N", value_delimiter = ',')]
    partition: Vec<i32>,
    /// Stop after N records
    #[arg(long, short = 'n', value_name = "N")]
    count: Option<u64>,
    /// Keep printing new records as they arrive, until Ctrl-C
    #[arg(long, short)]
    follow: bool,
    /// Print time, partition, offset, key and headers even into a pipe, which otherwise gets only the values
    #[arg(long, short, conflicts_with_all = ["json", "raw"])]
    verbose: bool,
    /// Read the offloaded records from a bucket, without a cluster; give the value of its --remote-storage
    #[arg(long, value_name = "URL", conflicts_with_all = ["group", "follow"])]
    remote: Option<String>,
    /// With --remote: skip the records of missing or damaged objects, and exit with 6 if there are any
    #[arg(long, requires = "remote")]
    accept_loss: bool,
    #[command(flatten)]
    _defaults: Defaults,
}

// Flags with which other tools ask for what `consume` does by default.
#[derive(Debug, clap::Args)]
struct Defaults {
    #[arg(long = "from-beginning", hide = true, conflicts_with_all = ["last", "since", "offset"])]
    _from_beginning: bool,
    #[arg(long = "exit", short = 'e', hide = true, conflicts_with = "follow")]
    _exit: bool,
}

/// The value of `--offset`.
#[derive(Debug, Clone, Copy)]
enum Start {
    At(i64),
    /// This many offsets before the end, or the oldest record if there are fewer.
    BeforeEnd(i64),
}

impl Start {
    fn parse(text: &str) -> Result<Self, &'static str> {
        match (text, text.parse::<i64>()) {
            ("first" | "earliest" | "start" | "beginning" | "oldest", _) => Ok(Start::BeforeEnd(i64::MAX)),
            ("last" | "latest" | "end" | "newest", _) => Ok(Start::BeforeEnd(0)),
            (_, Ok(offset @ 0..)) => Ok(Start::At(offset)),
            (_, Ok(back)) => Ok(Start::BeforeEnd(back.saturating_neg())),
            (_, Err(_)) => Err("expected an offset, first, last, or -10 for ten offsets before the end"),
        }
    }
}

impl ConsumeArgs {
    pub(crate) fn run(&self, session: &Session) -> Result<(), Failure> {
        if self.since.zip(self.until).is_some_and(|(since, until)| until <= since) {
            return Err(Failure::Usage("--until must be later than --since, as in --since 2h --until 1h".into()));
        }
        if let Some(group) = &self.share {
            if self.topic.contains('/') {
                return Err(Failure::Usage("--share reads all partitions; give only the name of the topic".into()));
            }
            let consumer = ShareConsumer {
                topic: &self.topic,
                group,
                records_max: self.count,
                follow: self.follow,
                verbose: self.verbose,
            };
            return consumer.run(session);
        }
        let Some(url) = &self.remote else {
            let mut cluster = Cluster::connect(&session.config)?;
            let topic = cluster.topic(&self.topic)?;
            return self.print(session, Origin::Cluster(Box::new(cluster), topic));
        };
        let catalog = Catalog::open(url, ReadOptions { accepts_loss: self.accept_loss, before_loss: false })?;
        let topic = catalog.select(std::slice::from_ref(&self.topic), &session.output)?.remove(0);
        let origin = Origin::Bucket(Arc::clone(&topic));
        let partitions = self.partitions(&origin);
        topic.warn(&partitions, &session.output)?;
        let printed = self.print(session, origin);
        topic.warn_of_unfinished(&session.output);
        topic.warn_of_damage(&session.output);
        match printed {
            Ok(()) | Err(Failure::NoRecord) if topic.has_doubts(&partitions) || topic.has_damage() => {
                Err(Failure::Incomplete)
            }
            printed => printed,
        }
    }

    fn partitions(&self, origin: &Origin) -> Vec<i32> {
        if self.partition.is_empty() { origin.partitions() } else { self.partition.clone() }
    }

    fn print(&self, session: &Session, mut origin: Origin) -> Result<(), Failure> {
        let partitions = self.partitions(&origin);
        let mut ranges = origin.ranges(&partitions)?;
        self.seek(&mut origin, &partitions, &mut ranges)?;
        if let Some(time_ms) = self.until {
            for (partition, end) in partitions.iter().zip(origin.offsets_at(&partitions, time_ms)?) {
                ranges.entry(*partition).and_modify(|range| range.end = range.end.min(end));
            }
        }
        let [key, text] = [&self.key, &self.grep].map(|text| text.as_ref().map(|text| text.as_encoded_bytes()));
        let options = Options {
            group: self.group.as_deref(),
            filter: self.is_search().then(|| Filter::new(key, text)),
            records_max: self.count,
            idle_timeout: None,
            reads_new_partitions: self.follow && self.partition.is_empty(),
        };
        let printer = Printer::new(&self.topic, &session.output, self.verbose);
        let mut consumer = Consumer::new(session, origin, printer, options);
        if let Some(last) = self.last {
            consumer.print_last(last, &ranges)?;
            ranges.values_mut().for_each(|range| range.start = range.end);
        }
        if self.follow {
            ranges.values_mut().for_each(|range| range.end = ENDLESS);
        }
        consumer.print_ranges(ranges)?;
        if self.is_search() && consumer.printed() == 0 && !consumer.should_stop() {
            let hint = if text.is_some() { "; --grep takes plain text, and case matters" } else { "" };
            session.output.note(&format!("searched {}{hint}", count(consumer.skipped(), "record")));
            return Err(Failure::NoRecord);
        }
        Ok(())
    }

    fn is_search(&self) -> bool {
        self.key.is_some() || self.grep.is_some()
    }

    /// Moves the start of each range to where `--since`, `--offset` or `--group` says.
    fn seek(&self, origin: &mut Origin, partitions: &[i32], ranges: &mut Ranges) -> Result<(), Failure> {
        let mut starts = BTreeMap::new();
        if let Some(time_ms) = self.since {
            starts.extend(partitions.iter().copied().zip(origin.offsets_at(partitions, time_ms)?));
        } else if let Some(Start::BeforeEnd(back)) = self.offset {
            starts.extend(ranges.iter().map(|(&partition, range)| (partition, range.start.max(range.end - back))));
        } else if let Some(Start::At(offset)) = self.offset {
            let end = ranges.values().map(|range| range.end).max().unwrap_or(0);
            if offset > end {
                return Err(Failure::Refused(format!(
                    "--offset {offset} is beyond the end of `{}`; choose an offset up to {end}",
                    self.topic
                )));
            }
            starts.extend(ranges.iter().map(|(&partition, range)| (partition, offset.min(range.end))));
        } else if let Some(group) = &self.group {
            let committed = origin.committed(group)?;
            starts.extend(committed.into_iter().map(|(partition, committed)| (partition, committed.offset)));
        }
        for (partition, range) in ranges {
            range.start = starts.get(partition).copied().unwrap_or(range.start);
        }
        Ok(())
    }
}
