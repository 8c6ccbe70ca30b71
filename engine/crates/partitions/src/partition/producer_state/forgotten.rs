//! What a producer table knows about the batches that it lacks although the log has them.

use walrus_common::records::kafka::ProducerSequence;
use walrus_common::types::Offset;

use super::Producers;

/// Number of search results that are kept. Each is needed only until its append is tried again.
const RESULTS_MAX: usize = 32;

/// The batches that a table has skipped or evicted. See [`crate::producer_search`].
#[derive(Debug)]
pub(crate) struct Forgotten {
    /// An upper bound of their timestamps.
    until_ms: i64,
    /// The latest searches, oldest first, each with the offset that it has found.
    pub(super) results: Vec<(ProducerSequence, Option<Offset>)>,
}

/// The log must be searched for the batch.
pub(crate) struct Unsearched;

impl Producers {
    /// Records that the table lacks batches with timestamps up to `until_ms`.
    pub(crate) fn forget_until(&mut self, until_ms: i64) {
        let earlier_ms = self.forgotten.as_ref().map_or(until_ms, |forgotten| forgotten.until_ms);
        // A batch that an earlier search did not find may have been stored and forgotten since.
        self.forgotten = Some(Box::new(Forgotten { until_ms: until_ms.max(earlier_ms), results: Vec::new() }));
    }

    /// Returns the offset of a batch's original, if its producer was forgotten. `time_ms` is its latest timestamp.
    #[inline]
    pub(crate) fn forgotten_original(
        &self,
        sequence: &ProducerSequence,
        time_ms: i64,
    ) -> Result<Option<Offset>, Unsearched> {
        let Some(forgotten) = &self.forgotten else { return Ok(None) };
        if time_ms > forgotten.until_ms || self.by_id.contains_key(&sequence.producer_id) {
            return Ok(None);
        }
        let result = forgotten.results.iter().find(|(searched, _)| searched == sequence);
        result.map(|(_, found)| *found).ok_or(Unsearched)
    }

    /// Records where a search has found a batch.
    pub(crate) fn record_search(&mut self, sequence: ProducerSequence, found: Option<Offset>) {
        let Some(forgotten) = &mut self.forgotten else { return };
        if forgotten.results.len() == RESULTS_MAX {
            forgotten.results.remove(0);
        }
        forgotten.results.push((sequence, found));
    }
}
