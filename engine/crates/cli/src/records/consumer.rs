//! Prints the records of topics, for `consume` and `kafka-console-consumer.sh`.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Write};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use walrus_common::records::kafka::{Filter, RecordView};

use super::decoding::{Decoded, SchemaDecoder};
use super::offsets::{Committed, Offsets};
use super::origin::Origin;
use super::printer::{Place, Printer};
use super::reader::{Chunk, ChunkDecoder, ENDLESS, Event, Ranges};
use crate::failure::Failure;
use crate::output::pipe::Pipe;
use crate::output::{fsync_stdout, is_stdout_closed};
use crate::session::Session;

/// Size at which the output is written. It stays in the CPU's cache.
const OUTPUT_BYTES: usize = 128 << 10;
/// How long one of several topics that are followed may hold up the others.
const TURN_WAIT: Duration = Duration::from_millis(2);

/// Topics, with the offsets to read.
pub(super) type Selection<'o> = Vec<(&'o Origin, Ranges)>;

pub(super) struct Options<'a> {
    /// The group that commits the records that the reader of stdout has taken.
    pub group: Option<&'a str>,
    pub filter: Option<Filter>,
    pub schemas: Option<SchemaDecoder>,
    pub records_max: Option<u64>,
    /// The consumer stops when nothing has arrived for this long.
    pub idle_timeout: Option<Duration>,
    pub reads_new_partitions: bool,
}

/// The records that did not match the filter.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Skipped {
    pub records: u64,
    /// Those among them that could not be decoded, and so might have matched.
    pub undecoded: u64,
}

impl Options<'_> {
    /// Decodes a record. Returns `None` and counts it if it does not match.
    #[inline]
    fn select(&mut self, place: Place<'_>, record: &RecordView<'_>, skipped: &mut Skipped) -> Option<Decoded> {
        let decoded = self.schemas.as_mut().map(|schemas| schemas.decode(place, record));
        let is_match = self.filter.as_ref().is_none_or(|filter| match &decoded {
            Some(decoded) => filter.matches_decoded(filter.check(record), decoded.key_json(), decoded.value_json()),
            None => filter.matches(record),
        });
        if !is_match {
            skipped.records += 1;
            skipped.undecoded += u64::from(decoded.as_ref().is_some_and(Decoded::has_failed));
        }
        is_match.then(|| decoded.unwrap_or_default())
    }
}

pub(super) struct Consumer<'a> {
    session: &'a Session,
    printer: Printer<'a>,
    options: Options<'a>,
    decoder: ChunkDecoder,
    skipped: Skipped,
    /// The number of records that may still be printed.
    left: u64,
}

impl<'a> Consumer<'a> {
    pub(super) fn new(session: &'a Session, printer: Printer<'a>, options: Options<'a>) -> Self {
        let left = options.records_max.unwrap_or(u64::MAX);
        Consumer { session, printer, options, decoder: ChunkDecoder::new(), skipped: Skipped::default(), left }
    }

    pub(super) fn printed(&self) -> u64 {
        self.options.records_max.unwrap_or(u64::MAX) - self.left
    }

    pub(super) fn skipped(&self) -> Skipped {
        self.skipped
    }

    pub(super) fn should_stop(&self) -> bool {
        self.left == 0 || self.session.interrupted.load(Ordering::Relaxed)
    }

    /// Prints one topic after another, or all at once if they have no end.
    pub(super) fn print_ranges(&mut self, selection: Selection<'_>) -> Result<(), Failure> {
        let is_endless = selection.iter().flat_map(|(_, ranges)| ranges.values()).any(|range| range.end == ENDLESS);
        let readers_max = if is_endless { selection.len() } else { 1 };
        let mut waiting = selection.into_iter().filter(|(_, ranges)| !ranges.values().all(std::ops::Range::is_empty));
        let mut readers = VecDeque::new();

        let pipe = if self.options.group.is_some() { Pipe::of_stdout()? } else { None };
        let mut out = Vec::new();
        let idle_timeout = self.options.idle_timeout.unwrap_or(Duration::MAX);
        let mut idle_since = Instant::now();
        while !self.should_stop() && idle_since.elapsed() < idle_timeout {
            for (origin, ranges) in waiting.by_ref().take(readers_max - readers.len()) {
                let reader = origin.read(&self.session.config, ranges, self.options.reads_new_partitions);
                readers.push_back((origin, reader));
            }
            let Some((origin, reader)) = readers.pop_front() else { break };
            let event = if readers.is_empty() { reader.next_event() } else { reader.next_event_within(TURN_WAIT) };
            let Some(event) = event? else { continue };
            readers.push_back((origin, reader));

            let topic = origin.name();
            let chunks = match event {
                Event::Chunks(chunks) => chunks,
                Event::Deleted { partition, offsets } => {
                    let first = offsets.start;
                    let last = offsets.end - 1;
                    self.session.output.note(&format!(
                        "offsets {first} to {last} of partition {partition} were deleted from `{topic}`; skipping them"
                    ));
                    continue;
                }
                Event::Outage(error) => {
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

            let mut taken = Offsets::new();
            let printed = self.print_chunks(topic, &chunks, pipe.as_ref(), &mut out, &mut taken);
            if let Some(group) = self.options.group {
                fsync_stdout()?;
                origin.commit(group, &taken)?;
            }
            match printed {
                Err(Failure::Output(error)) if error.kind() == io::ErrorKind::Interrupted => break,
                printed => printed?,
            }
            idle_since = Instant::now();
        }
        Ok(())
    }

    /// Prints the records of one response through the buffer `out`. Sets in `taken` how far the reader is known to have
    /// come, also if this fails.
    fn print_chunks(
        &mut self,
        topic: &str,
        chunks: &[Chunk],
        pipe: Option<&Pipe>,
        out: &mut Vec<u8>,
        taken: &mut Offsets,
    ) -> Result<(), Failure> {
        let session = self.session;
        let hand_over = |out: &mut Vec<u8>| {
            io::stdout().write_all(out)?;
            io::stdout().flush()?;
            out.clear();
            pipe.map_or(Ok(()), |pipe| pipe.wait_until_taken(&session.interrupted, || {}))
        };
        let position = |offset| Committed { offset, ..Committed::default() };
        let records_max = self.options.records_max.unwrap_or(u64::MAX);

        let mut printed = Offsets::new();
        let formatted = chunks.iter().try_for_each(|chunk| {
            let mut next = chunk.offsets.end;
            self.decoder.for_each(chunk, |offset, record, _| {
                if self.left == 0 {
                    next = next.min(offset);
                    return Ok(());
                }
                let place = Place { topic, partition: chunk.partition, offset };
                let Some(decoded) = self.options.select(place, record, &mut self.skipped) else { return Ok(()) };
                self.left -= 1;
                self.printer.print(out, place, record, &decoded)?;
                if pipe.is_some() && Pipe::goes_alone(records_max - self.left) {
                    hand_over(out)?;
                    taken.insert(chunk.partition, position(offset + 1));
                } else if out.len() >= OUTPUT_BYTES {
                    io::stdout().write_all(out)?;
                    out.clear();
                }
                Ok(())
            })?;
            printed.insert(chunk.partition, position(next));
            Ok::<(), Failure>(())
        });
        if matches!(formatted, Err(Failure::Output(_))) {
            return formatted;
        }

        // The records before an undecodable batch are still printed.
        hand_over(out)?;
        taken.extend(printed);
        formatted
    }

    /// Prints the newest `count` records of all topics together.
    pub(super) fn print_last(&mut self, count: usize, selection: &Selection<'_>) -> Result<(), Failure> {
        let mut newest = Newest::new();
        for (origin, stored) in selection {
            newest.append(&mut self.find_newest(count, origin, stored)?);
            while newest.len() > count {
                newest.pop_first();
            }
        }
        let mut stdout = io::BufWriter::with_capacity(OUTPUT_BYTES, io::stdout().lock());
        for text in newest.values().take(self.left as usize) {
            stdout.write_all(text)?;
            self.left -= 1;
        }
        Ok(stdout.flush()?)
    }

    fn find_newest<'o>(&mut self, count: usize, origin: &'o Origin, stored: &Ranges) -> Result<Newest<'o>, Failure> {
        let skipped = self.skipped;
        let widen = |start: i64, end: i64, floor: i64| end.saturating_sub((end - start).saturating_mul(8)).max(floor);
        let window = i64::try_from(count).unwrap_or(i64::MAX);
        let mut ranges = stored.clone();
        ranges.values_mut().for_each(|range| range.start = range.start.max(range.end - window));
        loop {
            self.skipped = skipped;
            let (newest, found) = self.read_newest(count, origin, ranges.clone())?;
            // A range has fewer records than offsets if it includes a gap or transactions, or is compacted or filtered.
            let mut is_complete = true;
            for (partition, range) in &mut ranges {
                let floor = stored[partition].start;
                if found.get(partition).copied().unwrap_or(0) < count && range.start > floor {
                    range.start = widen(range.start, range.end, floor);
                    is_complete = false;
                }
            }
            if is_complete || self.should_stop() {
                return Ok(newest);
            }
        }
    }

    /// Returns the newest `count` records of `ranges` as they are printed, and how many records each partition had.
    fn read_newest<'o>(
        &mut self,
        count: usize,
        origin: &'o Origin,
        ranges: Ranges,
    ) -> Result<(Newest<'o>, BTreeMap<i32, usize>), Failure> {
        let topic = origin.name();
        let reader = origin.read(&self.session.config, ranges, false);
        let mut newest = Newest::new();
        let mut found = BTreeMap::new();
        let mut times = BTreeMap::new();
        while let Some(event) = reader.next_event()?.filter(|_| !self.should_stop()) {
            let Event::Chunks(chunks) = event else { continue };
            for chunk in &chunks {
                let found = found.entry(chunk.partition).or_insert(0);
                let time_ms = times.entry(chunk.partition).or_insert(i64::MIN);
                self.decoder.for_each(chunk, |offset, record, _| {
                    let place = Place { topic, partition: chunk.partition, offset };
                    let Some(decoded) = self.options.select(place, record, &mut self.skipped) else { return Ok(()) };
                    // A partition stays in the order of its offsets even if its timestamps go backwards.
                    *found += 1;
                    *time_ms = record.time_ms.max(*time_ms);

                    let mut text = Vec::new();
                    self.printer.print(&mut text, place, record, &decoded)?;
                    newest.insert((*time_ms, place), text);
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

/// Formatted records by time and place.
type Newest<'o> = BTreeMap<(i64, Place<'o>), Vec<u8>>;
