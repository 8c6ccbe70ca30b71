//! `walrus-cli consume`. The doc comments on the clap type are the `--help` text.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::atomic::Ordering;

use kafka_protocol::messages::metadata_response::MetadataResponseTopic;

use super::offsets::{self, Committed, Offsets};
use super::printer::Printer;
use super::reader::{ChunkDecoder, ENDLESS, Event, Ranges, Reader, all_partitions, stored_ranges};
use crate::failure::Failure;
use crate::kafka::Cluster;
use crate::output::is_stdout_closed;
use crate::session::Session;
use crate::units;

/// Size at which the output is written. It stays in the CPU's cache.
const OUTPUT_BYTES: usize = 128 << 10;

#[derive(Debug, clap::Args)]
pub(crate) struct ConsumeArgs {
    /// Name of the topic
    topic: String,
    /// Start with the newest N records of all partitions together, ordered by time
    #[arg(long, value_name = "N", group = "start")]
    last: Option<usize>,
    /// Start at a time: 2026-03-01T12:00:00Z, Unix milliseconds, or 15m for 15 minutes ago
    #[arg(long, value_name = "TIME", value_parser = units::instant, group = "start")]
    since: Option<i64>,
    /// Start at this offset in each partition
    #[arg(long, value_parser = clap::value_parser!(i64).range(0..), group = "start")]
    offset: Option<i64>,
    /// Start at this Kafka group's offsets, and commit the records that were printed; the group must have no members
    #[arg(long, short, value_parser = clap::builder::NonEmptyStringValueParser::new(), group = "start")]
    group: Option<String>,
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
}

impl ConsumeArgs {
    pub(crate) fn run(&self, session: &Session) -> Result<(), Failure> {
        let mut cluster = Cluster::connect(&session.config)?;
        let topic = cluster.topic(&self.topic)?;
        let partitions = if self.partition.is_empty() { all_partitions(&topic) } else { self.partition.clone() };
        let mut ranges = stored_ranges(&mut cluster, &self.topic, &partitions)?;
        self.seek(&mut cluster, &partitions, &mut ranges)?;
        let mut consumer = Consumer {
            args: self,
            session,
            topic,
            printer: Printer::new(&self.topic, &session.output, self.verbose),
            decoder: ChunkDecoder::new(),
            left: self.count.unwrap_or(u64::MAX),
        };
        if let Some(last) = self.last {
            consumer.print_last(last, &ranges)?;
            ranges.values_mut().for_each(|range| range.start = range.end);
        }
        if self.follow {
            ranges.values_mut().for_each(|range| range.end = ENDLESS);
        }
        consumer.print_ranges(&mut cluster, ranges)
    }

    /// Moves the start of each range to where `--since`, `--offset` or `--group` says.
    fn seek(&self, cluster: &mut Cluster, partitions: &[i32], ranges: &mut Ranges) -> Result<(), Failure> {
        let mut starts = BTreeMap::new();
        if let Some(time_ms) = self.since {
            starts.extend(partitions.iter().copied().zip(cluster.offsets(&self.topic, partitions, time_ms)?));
        } else if let Some(offset) = self.offset {
            let end = ranges.values().map(|range| range.end).max().unwrap_or(0);
            if offset > end {
                return Err(Failure::Refused(format!(
                    "--offset {offset} is beyond the end of `{}`; choose an offset up to {end}",
                    self.topic
                )));
            }
            starts.extend(ranges.iter().map(|(&partition, range)| (partition, offset.min(range.end))));
        } else if let Some(group) = &self.group {
            offsets::require_idle(cluster, group)?;
            let committed = offsets::fetch(cluster, group)?.remove(&self.topic).unwrap_or_default();
            starts.extend(committed.into_iter().map(|(partition, committed)| (partition, committed.offset)));
        }
        for (partition, range) in ranges {
            range.start = starts.get(partition).copied().unwrap_or(range.start);
        }
        Ok(())
    }
}

struct Consumer<'a> {
    args: &'a ConsumeArgs,
    session: &'a Session,
    topic: MetadataResponseTopic,
    printer: Printer<'a>,
    decoder: ChunkDecoder,
    /// The number of records that `--count` still allows.
    left: u64,
}

impl Consumer<'_> {
    fn should_stop(&self) -> bool {
        self.left == 0 || self.session.interrupted.load(Ordering::Relaxed)
    }

    fn print_ranges(&mut self, cluster: &mut Cluster, ranges: Ranges) -> Result<(), Failure> {
        let new_partitions = self.args.follow && self.args.partition.is_empty();
        let reader = Reader::start(&self.session.config, &self.topic, ranges, new_partitions);
        let (mut stdout, mut out) = (io::stdout().lock(), Vec::new());
        while !self.should_stop() {
            let chunks = match reader.next_event()? {
                None => break,
                Some(Event::Chunks(chunks)) => chunks,
                Some(Event::Deleted { partition, offsets }) => {
                    let (first, last) = (offsets.start, offsets.end - 1);
                    let note =
                        format!("offsets {first} to {last} of partition {partition} were deleted; skipping them");
                    self.session.output.note(&note);
                    continue;
                }
                Some(Event::Outage(error)) => {
                    self.session.output.note(&format!("{error}; trying again"));
                    continue;
                }
            };
            if chunks.is_empty() && is_stdout_closed() {
                return Err(Failure::Output(io::ErrorKind::BrokenPipe.into()));
            }
            let mut printed = Offsets::new();
            let formatted = chunks.iter().try_for_each(|chunk| {
                let mut next = chunk.offsets.end;
                self.decoder.for_each(chunk, |offset, record, _| {
                    if self.left == 0 {
                        next = next.min(offset);
                        return Ok(());
                    }
                    self.left -= 1;
                    self.printer.print(&mut out, chunk.partition, offset, record)?;
                    if out.len() >= OUTPUT_BYTES {
                        stdout.write_all(&out)?;
                        out.clear();
                    }
                    Ok(())
                })?;
                printed.insert(chunk.partition, Committed { offset: next, ..Committed::default() });
                Ok::<(), Failure>(())
            });
            if matches!(formatted, Err(Failure::Output(_))) {
                return formatted;
            }
            // The records before an undecodable batch are still printed.
            stdout.write_all(&out)?;
            stdout.flush()?;
            out.clear();
            if let Some(group) = &self.args.group {
                offsets::commit(cluster, group, &self.args.topic, &printed)?;
            }
            formatted?;
        }
        Ok(())
    }

    /// Prints the newest `count` records in `stored`.
    fn print_last(&mut self, count: usize, stored: &Ranges) -> Result<(), Failure> {
        let widen = |start: i64, end: i64, floor: i64| end.saturating_sub((end - start).saturating_mul(8)).max(floor);
        let window = i64::try_from(count).unwrap_or(i64::MAX);
        let mut ranges = stored.clone();
        ranges.values_mut().for_each(|range| range.start = range.start.max(range.end - window));
        let newest = loop {
            let (newest, found) = self.read_newest(count, ranges.clone())?;
            // A range has fewer records than offsets if it includes a gap or transactions, or is compacted.
            let mut is_complete = true;
            for (partition, range) in &mut ranges {
                let floor = stored[partition].start;
                if found.get(partition).copied().unwrap_or(0) < count && range.start > floor {
                    (range.start, is_complete) = (widen(range.start, range.end, floor), false);
                }
            }
            if is_complete || self.should_stop() {
                break newest;
            }
        };
        let mut stdout = io::BufWriter::with_capacity(OUTPUT_BYTES, io::stdout().lock());
        for text in newest.values().take(self.left as usize) {
            stdout.write_all(text)?;
            self.left -= 1;
        }
        Ok(stdout.flush()?)
    }

    /// Returns the newest `count` records of `ranges` as they are printed, and how many records each partition had.
    fn read_newest(&mut self, count: usize, ranges: Ranges) -> Result<(Newest, BTreeMap<i32, usize>), Failure> {
        let reader = Reader::start(&self.session.config, &self.topic, ranges, false);
        let (mut newest, mut found, mut times) = (Newest::new(), BTreeMap::new(), BTreeMap::new());
        while let Some(event) = reader.next_event()?.filter(|_| !self.should_stop()) {
            let Event::Chunks(chunks) = event else { continue };
            for chunk in &chunks {
                let found = found.entry(chunk.partition).or_insert(0);
                let time_ms = times.entry(chunk.partition).or_insert(i64::MIN);
                self.decoder.for_each(chunk, |offset, record, _| {
                    // A partition stays in the order of its offsets even if its timestamps go backwards.
                    (*found, *time_ms) = (*found + 1, record.time_ms.max(*time_ms));
                    let mut text = Vec::new();
                    self.printer.print(&mut text, chunk.partition, offset, record)?;
                    newest.insert((*time_ms, chunk.partition, offset), text);
                    if newest.len() > count {
                        newest.pop_first();
                    }
                    Ok(())
                })?;
            }
        }
        Ok((newest, found))
    }
}

/// Formatted records by time, partition and offset.
type Newest = BTreeMap<(i64, i32, i64), Vec<u8>>;
