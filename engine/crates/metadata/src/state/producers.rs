//! Which producers have written to a partition's latest segments.
//!
//! A new leader reads those segments to recognize retries. If one of them is only on a node that is down, the metadata
//! tells the producers that must wait for it from those that cannot have a batch there.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use walrus_common::records::kafka::ProducerSequence;

use super::{PartitionInfo, Phase};

/// Maximum number of producers in a filter. Another producer then has a chance of 0.4% to match it.
const PRODUCERS_MAX: usize = 256;
/// Maximum number of segments and producers that a partition lists in total.
const ENTRIES_MAX: usize = 2048;
/// How long after its seal a segment's filter is kept. That is longer than a leader looks back for retries.
const KEPT_MS: u64 = 20 * 60_000;

/// A set of producers that can have false positives: the low 16 bits of each id, which is random, with its highest epoch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ProducerFilter(Vec<(u16, i16)>);

impl ProducerFilter {
    /// Returns the filter of these batches, or `None` if they have too many producers.
    pub fn of(batches: impl IntoIterator<Item = ProducerSequence>) -> Option<Self> {
        let filter = Self::of_entries(batches.into_iter().map(|batch| (batch.producer_id as u16, batch.epoch)));
        (filter.size() <= PRODUCERS_MAX).then_some(filter)
    }

    fn of_entries(entries: impl Iterator<Item = (u16, i16)>) -> Self {
        let mut highest = BTreeMap::new();
        for (id, epoch) in entries {
            highest.entry(id).and_modify(|known: &mut i16| *known = epoch.max(*known)).or_insert(epoch);
        }
        ProducerFilter(highest.into_iter().collect())
    }

    /// Returns the number of entries.
    pub fn size(&self) -> usize {
        self.0.len()
    }

    /// Returns false only if the producer had no batch with this epoch or a later one.
    pub fn may_contain(&self, batch: &ProducerSequence) -> bool {
        let found = self.0.binary_search_by_key(&(batch.producer_id as u16), |(id, _)| *id);
        found.is_ok_and(|at| batch.epoch <= self.0[at].1)
    }

    /// Adds the producers of `other`.
    pub fn merge(&mut self, other: &ProducerFilter) {
        *self = Self::of_entries(self.0.iter().chain(&other.0).copied());
    }
}

impl PartitionInfo {
    /// Returns the producers of the sealed segment `number`, or `None` if they are not listed. Compaction may have merged
    /// the segments that followed it into its file.
    pub fn producers_of(&self, number: u64) -> Option<ProducerFilter> {
        let is_original = self.segments.by_number(number)?.rewrite == 0;
        let next = if is_original { number + 1 } else { self.segments.iter().find(|it| it.number > number)?.number };
        let mut merged = ProducerFilter::default();
        for number in number..next {
            let at = self.segment_producers.binary_search_by_key(&number, |(number, _)| *number).ok()?;
            merged.merge(&self.segment_producers[at].1);
        }
        Some(merged)
    }

    /// Lists the producers of a segment that is sealed at `now_ms`, and forgets those of old segments.
    pub(super) fn record_producers(&mut self, number: u64, producers: ProducerFilter, now_ms: u64) {
        self.segment_producers.push((number, producers));
        let mut entries = 0;
        let is_old = |phase: &Phase| matches!(phase, Phase::Sealed { at_ms, .. } if at_ms + KEPT_MS < now_ms);
        let forgotten = self.segment_producers.iter().rposition(|(number, producers)| {
            entries += 1 + producers.size();
            entries > ENTRIES_MAX || self.segments.by_number(*number).is_some_and(|segment| is_old(&segment.phase))
        });
        self.segment_producers.drain(..forgotten.map_or(0, |index| index + 1));
    }
}

#[cfg(test)]
mod tests {
    use super::super::{SegmentInfo, fixtures};
    use super::*;

    fn batch(producer_id: i64, epoch: i16) -> ProducerSequence {
        ProducerSequence { producer_id, epoch, first: 0, last: 0 }
    }

    fn filter(ids: std::ops::Range<i64>) -> Option<ProducerFilter> {
        ProducerFilter::of(ids.map(|id| batch(id, 0)))
    }

    #[test]
    fn a_filter_excludes_only_other_ids_and_later_epochs() {
        let listed = ProducerFilter::of([batch(7, 3), batch(7 + (1 << 16), 1)]).unwrap();
        let asked = [batch(7, 2), batch(7, 3), batch(7, 4), batch(8, 0)];
        assert_eq!(asked.map(|batch| listed.may_contain(&batch)), [true, true, false, false]);
        assert_eq!([256, 257].map(|count| filter(0..count).is_some()), [true, false]);
    }

    #[test]
    fn a_merged_segment_needs_the_filters_of_all_its_inputs_and_old_filters_are_forgotten() {
        let mut info = fixtures::partition();
        let open = SegmentInfo { number: 4, ..info.last().clone() };
        let phase = Phase::Sealed { count: 1, bytes: 1, at_ms: 1 };
        let sealed = |number, rewrite| SegmentInfo { number, rewrite, phase: phase.clone(), ..open.clone() };
        info.segments = vec![sealed(1, 1), sealed(3, 0), open].into();
        info.record_producers(1, filter(0..1).unwrap(), 1);
        assert_eq!(info.producers_of(1), None);
        info.record_producers(2, filter(1..2).unwrap(), 1);
        info.record_producers(3, filter(2..3).unwrap(), 1 + KEPT_MS);
        assert_eq!([1, 3].map(|number| info.producers_of(number)), [filter(0..2), filter(2..3)]);
        info.record_producers(4, ProducerFilter::default(), 2 + KEPT_MS);
        assert_eq!(info.segment_producers.len(), 1);
        (5..20).for_each(|number| info.record_producers(number, filter(0..255).unwrap(), 0));
        assert_eq!(info.segment_producers.len(), ENTRIES_MAX / 256);
    }
}
