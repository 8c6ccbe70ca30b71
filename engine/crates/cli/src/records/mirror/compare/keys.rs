//! Decides whether compaction explains the records that only one cluster has.
//!
//! The clusters compact at different times, but compaction never changes a key's last value. So each key that has such
//! a record must end with the same value in both clusters, or be absent from both: a tombstone may have expired in
//! one. A cluster may also lack the value because it has a later record of the key, beyond the compared offsets.

use std::collections::{HashMap, HashSet};
use std::hash::BuildHasher;
use std::ops::Range;

use walrus_common::records::kafka::{Header, RecordView};

use super::log::{Doubt, Fetched, Request, Side};
use super::{Comparer, Depth, Span, Verdict};
use crate::failure::Failure;
use crate::kafka::Backoff;
use crate::records::progress::Progress;
use crate::records::reader::{Chunk, ChunkDecoder};

/// Maximum number of offsets behind a span that a limited comparison searches for later records.
const LOOKAHEAD: i64 = 262_144;

/// The hashes of the keys whose last record within `offsets` is in only one cluster.
pub(super) struct Suspects<'a> {
    keys: &'a HashSet<u64>,
    offsets: Range<i64>,
}

impl<'a> Suspects<'a> {
    pub(super) fn new(keys: &'a HashSet<u64>, offsets: Range<i64>) -> Self {
        Suspects { keys, offsets }
    }
}

/// What one cluster has of a key.
#[derive(Debug, Clone, Copy, Default)]
struct KeyState {
    /// The offset of its last record among the compared ones.
    last: Option<i64>,
    /// True if that record is not a tombstone.
    has_value: bool,
    /// True if it has a record behind the compared ones.
    is_replaced: bool,
}

/// What one cluster has of the suspects.
#[derive(Default)]
struct Scan {
    keys: HashMap<u64, KeyState>,
    /// True if each offset behind the compared ones was seen with a record. Otherwise one may have held a tombstone.
    is_complete: bool,
}

impl Comparer<'_> {
    /// Reads the span again in both clusters, together with the records behind it. Fails if the user interrupts it.
    pub(super) fn compare_keys(
        &mut self,
        span: &Span,
        suspects: &Suspects<'_>,
        progress: Option<&Progress<'_>>,
    ) -> Result<Verdict, Failure> {
        let scanned = self.scan_both(span, suspects, progress);
        progress.map_or(Ok(()), |progress| progress.advance(0))?;
        Ok(match scanned {
            Ok(scans) => suspects.keys.iter().map(|key| judge(*key, &scans)).fold(Verdict::Equal, Verdict::and),
            Err(doubt) => Verdict::CannotTell(doubt),
        })
    }

    fn scan_both(
        &mut self,
        span: &Span,
        suspects: &Suspects<'_>,
        progress: Option<&Progress<'_>>,
    ) -> Result<[Scan; 2], Doubt> {
        let in_source = self.logs[Side::Source as usize].stored(&span.topic, span.partition)?;
        let in_copy = self.logs[Side::Copy as usize].stored(&span.topic, span.partition)?;
        if in_copy.start > suspects.offsets.start.max(in_source.start) {
            return Err(overtaken(Side::Copy));
        }
        let start = suspects.offsets.start.max(in_source.start);
        let source = self.scan(Side::Source, span, suspects, start..in_source.end, progress)?;
        let copy = self.scan(Side::Copy, span, suspects, start..in_copy.end, progress)?;
        Ok([source, copy])
    }

    fn scan(
        &mut self,
        side: Side,
        span: &Span,
        suspects: &Suspects<'_>,
        stored: Range<i64>,
        progress: Option<&Progress<'_>>,
    ) -> Result<Scan, Doubt> {
        let compared_end = suspects.offsets.end;
        let limit = if span.depth == Depth::All { stored.end } else { stored.end.min(compared_end + LOOKAHEAD) };
        progress.inspect(|progress| progress.extend((limit - stored.start).max(0) as u64));
        let mut scan = Scan::default();
        let mut later_records = 0;
        let mut next = stored.start;
        while next < limit {
            let Fetched::Batches { end, batches } = self.fetch_one(side, span, next..limit)? else {
                return Err(overtaken(side));
            };
            let chunk = Chunk { partition: span.partition, offsets: next..end, batches };
            visit_records(&mut self.decoder, side, &chunk, |offset, record, _| {
                later_records += i64::from(offset >= compared_end);
                let key = record.key.map(|key| self.hasher.hash_one(key));
                let Some(key) = key.filter(|key| suspects.keys.contains(key)) else { return };
                let state = scan.keys.entry(key).or_default();
                if offset < compared_end {
                    state.last = Some(offset);
                    state.has_value = record.value.is_some();
                } else {
                    state.is_replaced = true;
                }
            })?;
            let advanced = progress.map_or(Ok(()), |progress| progress.advance((end - next) as u64));
            advanced.map_err(|failure| Doubt::lasting(failure.to_string()))?;
            next = end;
        }
        scan.is_complete = later_records >= stored.end - compared_end;
        Ok(scan)
    }

    fn fetch_one(&mut self, side: Side, span: &Span, offsets: Range<i64>) -> Result<Fetched, Doubt> {
        let request = [Request::new(&span.topic, span.partition, offsets)];
        let mut backoff = Backoff::new(self.timeout);
        loop {
            match self.logs[side as usize].fetch(&request).pop().expect("each request has a result") {
                Err(doubt) if backoff.wait(doubt.clone().into()).is_ok() => {}
                result => return result,
            }
        }
    }
}

fn overtaken(side: Side) -> Doubt {
    Doubt::lasting(format!("{side} deleted records while they were being compared; try again"))
}

fn judge(key: u64, scans: &[Scan; 2]) -> Verdict {
    let states = scans.each_ref().map(|scan| scan.keys.get(&key).copied().unwrap_or_default());
    let [source, copy] = states;
    let newer = if source.last > copy.last { Side::Source } else { Side::Copy };
    let lacking = newer.other();
    let is_same = source.last == copy.last || !source.has_value && !copy.has_value;
    match states[newer as usize].last {
        Some(offset) if !is_same && !states[lacking as usize].is_replaced => {
            let fact = format!("only {newer} has the record at offset {offset}");
            if scans[lacking as usize].is_complete {
                Verdict::Different { offset, how: format!("{fact}, and {lacking} has no later one with its key") }
            } else {
                Verdict::CannotTell(Doubt::lasting(format!("{fact}, and {lacking} may have deleted its key since")))
            }
        }
        _ => Verdict::Equal,
    }
}

/// Calls `visit` with each record of a chunk that `side` has returned, its offset and the header of its batch.
pub(super) fn visit_records(
    decoder: &mut ChunkDecoder,
    side: Side,
    chunk: &Chunk,
    mut visit: impl FnMut(i64, &RecordView<'_>, &Header),
) -> Result<(), Doubt> {
    let decoded = decoder.for_each(chunk, |offset, record, header| {
        visit(offset, record, header);
        Ok(())
    });
    decoded.map_err(|failure| Doubt::lasting(format!("in {side}, {failure}")))
}
