//! Prints the records of a topic, for `consume` and `kafka-console-consumer.sh`.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use walrus_common::records::kafka::Filter;

use super::offsets::{Committed, Offsets};
use super::origin::Origin;
use super::printer::Printer;
use super::reader::{ChunkDecoder, Event, Ranges};
use crate::failure::Failure;
use crate::output::is_stdout_closed;
use crate::session::Session;

/// Size at which the output is written. It stays in the CPU's cache.
const OUTPUT_BYTES: usize = 128 << 10;

pub(super) struct Options<'a> {
    /// The group that commits the printed records.
    pub group: Option<&'a str>,
    pub filter: Option<Filter>,
    pub records_max: Option<u64>,
    /// The consumer stops when nothing has arrived for this long.
    pub idle_timeout: Option<Duration>,
    pub reads_new_partitions: bool,
}

pub(super) struct Consumer<'a> {
    session: &'a Session,
    origin: Origin,
    printer: Printer<'a>,
    options: Options<'a>,
    decoder: ChunkDecoder,
    skipped: u64,
    /// The number of records that may still be printed.
    left: u64,
}

impl<'a> Consumer<'a> {
    pub(super) fn new(session: &'a Session, origin: Origin, printer: Printer<'a>, options: Options<'a>) -> Self {
        let left = options.records_max.unwrap_or(u64::MAX);
        Consumer { session, origin, printer, options, decoder: ChunkDecoder::new(), skipped: 0, left }
    }

    pub(super) fn printed(&self) -> u64 {
        self.options.records_max.unwrap_or(u64::MAX) - self.left
    }

    /// Returns the number of records that did not match the filter.
    pub(super) fn skipped(&self) -> u64 {
        self.skipped
    }

    pub(super) fn should_stop(&self) -> bool {
        self.left == 0 || self.session.interrupted.load(Ordering::Relaxed)
    }

    pub(super) fn print_ranges(&mut self, ranges: Ranges) -> Result<(), Failure> {
        let reader = self.origin.read(&self.session.config, ranges, self.options.reads_new_partitions);
        let mut stdout = io::stdout().lock();
        let mut out = Vec::new();
        let idle_timeout = self.options.idle_timeout.unwrap_or(Duration::MAX);
        let mut idle_since = Instant::now();
        while !self.should_stop() && idle_since.elapsed() < idle_timeout {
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
            // A search may never write again, and so would not notice the closed pipe.
            if (chunks.is_empty() || self.options.filter.is_some()) && is_stdout_closed() {
                return Err(Failure::Output(io::ErrorKind::BrokenPipe.into()));
            }
            if chunks.is_empty() {
                continue;
            }
            let mut printed = Offsets::new();
            let formatted = chunks.iter().try_for_each(|chunk| {
                let mut next = chunk.offsets.end;
                self.decoder.for_each(chunk, |offset, record, _| {
                    if self.left == 0 {
                        next = next.min(offset);
                        return Ok(());
                    }
                    if self.options.filter.as_ref().is_some_and(|filter| !filter.matches(record)) {
                        self.skipped += 1;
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
            if let Some(group) = self.options.group {
                self.origin.commit(group, &printed)?;
            }
            formatted?;
            idle_since = Instant::now();
        }
        Ok(())
    }

    /// Prints the newest `count` records in `stored`.
    pub(super) fn print_last(&mut self, count: usize, stored: &Ranges) -> Result<(), Failure> {
        let widen = |start: i64, end: i64, floor: i64| end.saturating_sub((end - start).saturating_mul(8)).max(floor);
        let window = i64::try_from(count).unwrap_or(i64::MAX);
        let mut ranges = stored.clone();
        ranges.values_mut().for_each(|range| range.start = range.start.max(range.end - window));
        let newest = loop {
            self.skipped = 0;
            let (newest, found) = self.read_newest(count, ranges.clone())?;
            // A range has fewer records than offsets if it includes a gap or transactions, or is compacted or filtered.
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
        let reader = self.origin.read(&self.session.config, ranges, false);
        let (mut newest, mut found, mut times) = (Newest::new(), BTreeMap::new(), BTreeMap::new());
        while let Some(event) = reader.next_event()?.filter(|_| !self.should_stop()) {
            let Event::Chunks(chunks) = event else { continue };
            for chunk in &chunks {
                let found = found.entry(chunk.partition).or_insert(0);
                let time_ms = times.entry(chunk.partition).or_insert(i64::MIN);
                self.decoder.for_each(chunk, |offset, record, _| {
                    if self.options.filter.as_ref().is_some_and(|filter| !filter.matches(record)) {
                        self.skipped += 1;
                        return Ok(());
                    }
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
