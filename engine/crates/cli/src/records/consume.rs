//! `walrus-cli consume`. The doc comments on the clap type are the `--help` text.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::sync::Arc;

use kafka_protocol::messages::metadata_response::MetadataResponseTopic;
use walrus_common::collections::CollectOrdered;
use walrus_common::records::kafka::Filter;

use super::consumer::{Consumer, Options, Selection};
use super::decoding::SchemaDecoder;
use super::mirror::whole_name;
use super::origin::Origin;
use super::printer::Printer;
use super::reader::{ENDLESS, Ranges};
use super::remote::{Catalog, ReadOptions};
use super::share_consumer::ShareConsumer;
use super::template::Template;
use crate::failure::Failure;
use crate::kafka::{Cluster, name_of};
use crate::output::count;
use crate::session::Session;
use crate::units;

/// Maximum number of topics for `--follow`. Each one has a thread, and a connection to each of its leaders.
const FOLLOWED_TOPICS_MAX: usize = 100;

const EXAMPLES: &str = "\
Examples:
  walrus-cli consume orders --last 10 --follow
  walrus-cli consume orders --key order-17 --last 1
  walrus-cli consume orders --grep timeout --since 2h --until 1h
  walrus-cli consume orders --schema-registry http://localhost:8081
  walrus-cli consume --regex 'orders-.*' --format '%t %k %v'
  walrus-cli consume jobs --share workers --follow
  walrus-cli consume orders --remote s3://bucket/prefix --since 2026-03-01";

#[derive(Debug, clap::Args)]
#[allow(clippy::struct_excessive_bools, reason = "each one is an independent flag")]
#[command(after_help = EXAMPLES)]
pub(crate) struct ConsumeArgs {
    /// Names of the topics. They are printed one after another, except with --last and --follow
    #[arg(required = true)]
    topic: Vec<String>,
    /// Take the topics as regular expressions that match whole names; topics that are created later are left out
    #[arg(long, short, conflicts_with_all = ["share", "remote"])]
    regex: bool,
    /// Start with the newest N records of all partitions together, ordered by time
    #[arg(long, value_name = "N", group = "start")]
    last: Option<usize>,
    /// Start at a time: 2026-03-01T12:00:00Z, Unix milliseconds, or 15m for 15 minutes ago
    #[arg(long, value_name = "TIME", value_parser = units::instant, group = "start")]
    since: Option<i64>,
    /// Start at this offset in each partition: a number, `first` (the default), `last`, or -N for N before the end
    #[arg(long, short, value_parser = Start::parse, allow_negative_numbers = true, group = "start")]
    offset: Option<Start>,
    /// Start at this Kafka group's offsets, and commit the records that were read from stdout; it must have no members
    #[arg(long, short, value_parser = clap::builder::NonEmptyStringValueParser::new(), group = "start")]
    group: Option<String>,
    /// Work in this share group, and accept the records that were read from stdout; prints no keys or headers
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
    /// Print each record as a line such as '%k %v': %t topic, %p partition, %o offset, %T Unix milliseconds, %k key,
    /// %v value, %h headers
    #[arg(long, value_parser = Template::parse, conflicts_with_all = ["verbose", "share"])]
    format: Option<Template>,
    /// Show and search Avro, Protobuf and JSON Schema records as JSON. For TLS and a login, append `,ca=FILE` and
    /// `,user=NAME,password-file=FILE`
    // Not parsed by clap, whose errors would quote a password in the URL.
    #[arg(long, value_name = "URL", env = "WALRUS_CLI_SCHEMA_REGISTRY", hide_env_values = true)]
    schema_registry: Option<String>,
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
        if self.format.is_some() && (session.output.is_json() || session.output.is_raw()) {
            return Err(Failure::Usage("--format replaces --json and --raw; give only one of them".into()));
        }
        if self.topic.len() > 1 && (self.share.is_some() || self.remote.is_some()) {
            return Err(Failure::Usage("--share and --remote read one topic; give only one".into()));
        }

        let address = self.schema_registry.as_deref().filter(|address| !address.is_empty());
        let schemas = address.map(|address| SchemaDecoder::open(address, &session.output)).transpose()?;
        if let Some(group) = &self.share {
            let topic = &self.topic[0];
            if topic.contains('/') {
                return Err(Failure::Usage("--share reads all partitions; give only the name of the topic".into()));
            }
            let printer = Printer::new(&session.output, self.verbose, None);
            return ShareConsumer { topic, group, records_max: self.count, follow: self.follow, printer, schemas }
                .run(session);
        }

        let Some(url) = &self.remote else {
            let mut cluster = Cluster::connect(&session.config)?;
            let topics = self.topics(&mut cluster)?;
            return self.print(session, &Origin::all_in(cluster, topics), schemas);
        };

        let options = ReadOptions { accepts_loss: self.accept_loss, before_loss: false };
        let catalog = Catalog::open(url, options, session.config.request_timeout)?;
        let topic = catalog.select(&self.topic, &session.output)?.remove(0);
        let origin = Origin::Bucket(Arc::clone(&topic));
        let partitions = self.partitions(&origin);
        topic.warn(&partitions, &session.output)?;
        let printed = self.print(session, &[origin], schemas);
        topic.warn_of_unfinished(&session.output);
        topic.warn_of_damage(&session.output);
        match printed {
            Ok(()) | Err(Failure::NoRecord) if topic.has_doubts(&partitions) || topic.has_damage() => {
                Err(Failure::Incomplete)
            }
            printed => printed,
        }
    }

    /// Returns each selected topic once, in the order of the arguments.
    fn topics(&self, cluster: &mut Cluster) -> Result<Vec<MetadataResponseTopic>, Failure> {
        let mut names = if self.regex { self.matching_names(cluster)? } else { self.topic.clone() };
        let mut seen = BTreeSet::new();
        names.retain(|name| seen.insert(name.clone()));
        if self.follow && names.len() > FOLLOWED_TOPICS_MAX {
            return Err(Failure::Refused(format!(
                "--follow reads at most {FOLLOWED_TOPICS_MAX} topics, and {} are selected; select fewer",
                names.len()
            )));
        }
        Ok(names.iter().map(|name| cluster.topic(name)).collect::<Result<_, _>>()?)
    }

    fn matching_names(&self, cluster: &mut Cluster) -> Result<Vec<String>, Failure> {
        let topics = cluster.metadata(None)?.topics;
        let all: BTreeSet<&str> = topics.iter().filter(|topic| !topic.is_internal).map(name_of).collect_ordered();
        let mut names = Vec::new();
        for pattern in &self.topic {
            let regex = whole_name(pattern).map_err(Failure::Usage)?;
            let before = names.len();
            names.extend(all.iter().copied().filter(|name| regex.is_match(name)).map(str::to_owned));
            if names.len() == before {
                return Err(Failure::Refused(format!("no topic matches `{pattern}`; `topic list` lists the topics")));
            }
        }
        Ok(names)
    }

    fn partitions(&self, origin: &Origin) -> Vec<i32> {
        if self.partition.is_empty() { origin.partitions() } else { self.partition.clone() }
    }

    /// Returns the offsets that the flags select among those that a topic has now.
    fn ranges(&self, origin: &Origin) -> Result<Ranges, Failure> {
        let partitions = self.partitions(origin);
        let mut ranges = origin.ranges(&partitions)?;
        self.seek(origin, &partitions, &mut ranges)?;
        if let Some(time_ms) = self.until {
            for (partition, end) in partitions.iter().zip(origin.offsets_at(&partitions, time_ms)?) {
                ranges.entry(*partition).and_modify(|range| range.end = range.end.min(end));
            }
        }
        Ok(ranges)
    }

    fn print(&self, session: &Session, origins: &[Origin], schemas: Option<SchemaDecoder>) -> Result<(), Failure> {
        let selection = origins.iter().map(|origin| Ok((origin, self.ranges(origin)?)));
        let mut selection: Selection<'_> = selection.collect::<Result<_, Failure>>()?;

        let [key, text] = [&self.key, &self.grep].map(|text| text.as_ref().map(|text| text.as_encoded_bytes()));
        let options = Options {
            group: self.group.as_deref(),
            filter: self.is_search().then(|| Filter::new(key, text)),
            schemas,
            records_max: self.count,
            idle_timeout: None,
            reads_new_partitions: self.follow && self.partition.is_empty(),
        };
        let mut printer = Printer::new(&session.output, self.verbose, self.format.as_ref());
        if self.regex || origins.len() > 1 {
            printer.name_topic();
        }
        let mut consumer = Consumer::new(session, printer, options);

        if let Some(last) = self.last {
            consumer.print_last(last, &selection)?;
        }
        for range in selection.iter_mut().flat_map(|(_, ranges)| ranges.values_mut()) {
            if self.last.is_some() {
                range.start = range.end;
            }
            if self.follow {
                range.end = ENDLESS;
            }
        }
        consumer.print_ranges(selection)?;

        let skipped = consumer.skipped();
        if skipped.undecoded > 0 && !consumer.should_stop() {
            let records = count(skipped.undecoded, "record");
            session.output.note(&format!("warning: searched only the bytes of {records} that could not be decoded"));
            return Err(Failure::Incomplete);
        }
        if self.is_search() && consumer.printed() == 0 && !consumer.should_stop() {
            let hint = if text.is_some() { "; --grep takes plain text, and case matters" } else { "" };
            session.output.note(&format!("searched {}{hint}", count(skipped.records, "record")));
            return Err(Failure::NoRecord);
        }
        Ok(())
    }

    fn is_search(&self) -> bool {
        self.key.is_some() || self.grep.is_some()
    }

    /// Moves the start of each range to where `--since`, `--offset` or `--group` says.
    fn seek(&self, origin: &Origin, partitions: &[i32], ranges: &mut Ranges) -> Result<(), Failure> {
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
                    origin.name()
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
