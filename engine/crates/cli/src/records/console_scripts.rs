//! `kafka-console-producer.sh` and `kafka-console-consumer.sh`, for [`crate::kafka_image`].

use std::time::{Duration, Instant};

use clap::Parser;
use kafka_protocol::messages::metadata_response::MetadataResponseTopic;

use super::consumer::{Consumer, Options};
use super::offsets::{self, Committed, Offsets};
use super::origin::Origin;
use super::printer::Printer;
use super::reader::{ENDLESS, Ranges, all_partitions, stored_ranges};
use crate::args::ShellLine;
use crate::failure::Failure;
use crate::kafka::{Cluster, KafkaError};
use crate::kafka_image::{Bootstrap, boolean};
use crate::output::Output;
use crate::session::Session;
use crate::units::name_and_value;

/// How long the producer waits for its topic, like `max.block.ms` in Kafka.
const TOPIC_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between the lookups of a topic that does not exist yet.
const TOPIC_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, clap::Args)]
pub(crate) struct ProducerArgs {
    #[command(flatten)]
    bootstrap: Bootstrap,
    /// Name of the topic
    #[arg(long)]
    topic: String,
    /// `parse.key=true`, or `key.separator=TEXT`, which defaults to a tab
    #[arg(long, visible_alias = "property", value_name = "NAME=VALUE", value_parser = name_and_value)]
    reader_property: Vec<(String, String)>,
}

impl ProducerArgs {
    pub(crate) fn run(&self, output: &Output) -> Result<(), Failure> {
        let mut line = vec!["produce".to_owned()];
        line.extend(key_separator(&self.reader_property, "parse.key")?.map(|text| format!("--key-separator={text}")));
        line.extend(["--".to_owned(), self.topic.clone()]);
        let produce = ShellLine::parse_from(line).command;
        // If the topic is still missing, `produce` says so.
        await_topic(&mut self.bootstrap.connect()?, &self.topic, TOPIC_TIMEOUT, output)?;
        produce.run(&mut Session::new(self.bootstrap.config(), output.clone()))
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct ConsumerArgs {
    #[command(flatten)]
    bootstrap: Bootstrap,
    /// Name of the topic
    #[arg(long)]
    topic: String,
    /// Start at the oldest record instead of the end, unless the group has an offset
    #[arg(long)]
    from_beginning: bool,
    /// Stop after this many records
    #[arg(long, value_name = "COUNT")]
    max_messages: Option<u64>,
    /// Stop when no record has arrived for this long
    #[arg(long, value_name = "MS")]
    timeout_ms: Option<u64>,
    /// Start at this group's offsets, and commit the records that were printed; the group must have no members
    #[arg(long)]
    group: Option<String>,
    /// `print.key=true`, or `key.separator=TEXT`, which defaults to a tab
    #[arg(long, visible_alias = "property", value_name = "NAME=VALUE", value_parser = name_and_value)]
    formatter_property: Vec<(String, String)>,
}

impl ConsumerArgs {
    pub(crate) fn run(&self, output: &Output) -> Result<(), Failure> {
        let separator = key_separator(&self.formatter_property, "print.key")?;
        let mut cluster = self.bootstrap.connect()?;
        let mut count = 0;
        if let Some(topic) = await_topic(&mut cluster, &self.topic, self.timeout(), output)? {
            let ranges = self.seek(&mut cluster, &topic)?;
            let session = Session::new(self.bootstrap.config(), output.clone());
            let options = Options {
                group: self.group.as_deref(),
                filter: None,
                schemas: None,
                records_max: self.max_messages,
                idle_timeout: Some(self.timeout()),
                reads_new_partitions: true,
            };
            let origins = Origin::all_in(cluster, vec![topic]);
            let mut consumer = Consumer::new(&session, Printer::like_kafka(output, separator), options);
            consumer.print_ranges(vec![(&origins[0], ranges)])?;
            count = consumer.printed();
        }
        output.note(&format!("Processed a total of {count} messages"));
        Ok(())
    }

    fn timeout(&self) -> Duration {
        self.timeout_ms.map_or(Duration::MAX, Duration::from_millis)
    }

    /// Returns the offsets to read.
    fn seek(&self, cluster: &mut Cluster, topic: &MetadataResponseTopic) -> Result<Ranges, Failure> {
        let mut starts = match &self.group {
            Some(group) => offsets::fetch(cluster, group)?.remove(&self.topic).unwrap_or_default(),
            None => Offsets::new(),
        };
        let mut ranges = stored_ranges(cluster, &self.topic, &all_partitions(topic))?;
        for (partition, range) in &mut ranges {
            let offset = if self.from_beginning { range.start } else { range.end };
            *range = starts.entry(*partition).or_insert(Committed { offset, ..Committed::default() }).offset..ENDLESS;
        }
        // Otherwise the group's next run would start an idle partition at its new end, and skip the records in between.
        if let Some(group) = &self.group {
            offsets::commit(cluster, group, &self.topic, &starts)?;
        }
        Ok(ranges)
    }
}

/// Returns the text between key and value if the property `switch` turns keys on. Fails for any other property.
fn key_separator<'a>(properties: &'a [(String, String)], switch: &str) -> Result<Option<&'a str>, Failure> {
    let mut has_keys = false;
    let mut separator = "\t";
    for (name, value) in properties {
        match name.as_str() {
            "key.separator" => separator = value,
            name if name == switch => has_keys = boolean(name, value)?,
            _ => {
                return Err(Failure::Usage(format!(
                    "the property {name} is not supported, only {switch} and key.separator; `walrus-cli` has more formats"
                )));
            }
        }
    }
    Ok(has_keys.then_some(separator))
}

/// Lets the broker create the topic, or else waits for another client to do so. Returns `None` after `timeout`.
fn await_topic(
    cluster: &mut Cluster,
    name: &str,
    timeout: Duration,
    output: &Output,
) -> Result<Option<MetadataResponseTopic>, KafkaError> {
    let started = Instant::now();
    let mut has_warned = false;
    loop {
        match cluster.auto_create(name) {
            Err(KafkaError::NoTopic(_)) if started.elapsed() >= timeout => return Ok(None),
            Err(KafkaError::NoTopic(_)) => std::thread::sleep(TOPIC_INTERVAL),
            found => return found.map(Some),
        }
        if !std::mem::replace(&mut has_warned, true) {
            output.note(&format!("topic `{name}` does not exist; waiting for it"));
        }
    }
}
