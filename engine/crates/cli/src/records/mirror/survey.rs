//! Pairs the selected topics with their copies, and decides what must be equal in them at each stage.
//!
//! Before the promotion, a copy holds nothing but the source's records. Afterwards that is true only up to the ends
//! that the promotion has stored, and the source must still end exactly there.

use std::collections::{BTreeMap, BTreeSet};

use walrus_common::collections::CollectOrdered;

use super::compare::{Depth, Doubt, Span, Verdict, compare};
use super::finding::Finding;
use super::layout::{Bounds, Layouts};
use super::pool::Pool;
use super::settings::BothSettings;
use super::topics::{self, START_OVER, Selection, Stage, Topic};
use crate::failure::Failure;
use crate::records::destination::TopicState;
use crate::records::progress::Progress;

const DIVERGED: &str = ", as when the source has lost records and has given their offsets to others";

/// A topic of the source, and how far its migration has got.
#[derive(Debug)]
pub(super) struct Pair {
    topic: Topic,
    stage: Stage,
    /// The end of each partition at the promotion. Empty before it.
    promoted_ends: Vec<i64>,
}

impl Pair {
    pub(super) fn topic(&self) -> &Topic {
        &self.topic
    }

    pub(super) fn name(&self) -> &str {
        &self.topic.name
    }

    pub(super) fn stage(&self) -> Stage {
        self.stage
    }

    /// Returns where a partition ended at the promotion, if there was one. One that was added later was empty.
    fn promoted_end(&self, partition: i32) -> Option<i64> {
        (self.stage == Stage::Promoted).then(|| self.promoted_ends.get(partition as usize).copied().unwrap_or(0))
    }

    /// Returns what the offsets of a partition show by themselves.
    fn compare_bounds(&self, partition: i32, source: Bounds, copy: Bounds) -> Verdict {
        let different = |offset, how| Verdict::Different { offset, how };
        let copied_end = if self.stage == Stage::Mirror { Some(copy.end) } else { self.promoted_end(partition) };
        if let Some(end) = copied_end.filter(|end| source.end < *end) {
            let how = format!("the source has lost records: it ends at offset {}, but had reached {end}", source.end);
            return different(source.end, how);
        }
        if self.stage == Stage::Mirror {
            if source.log_start < copy.log_start {
                let how = format!("Walrus has deleted offsets {} to {}", source.log_start, copy.log_start - 1);
                return different(source.log_start, format!("{how}, which the source still has"));
            }
        } else if let Some(end) = Some(copied_end.unwrap_or(copy.end)).filter(|end| *end < source.end) {
            let how = format!("offsets {end} to {} were written to the source after the promotion", source.end - 1);
            return different(end, how);
        }
        Verdict::Equal
    }

    /// Returns the offsets of a partition to read, and what is known without them.
    fn plan(&self, partition: i32, source: Bounds, copy: Bounds, depth: Depth) -> (Span, Verdict) {
        let promoted_end = self.promoted_end(partition);
        let (end, depth) = match (self.stage, promoted_end, depth) {
            (Stage::Mirror, _, Depth::Tail) => (copy.end, depth),
            // The ends show every write since the promotion, which has compared the last records.
            (_, Some(end), Depth::Tail) => (end, Depth::Overlap),
            _ => (promoted_end.unwrap_or(source.end), depth),
        };
        let end = end.min(source.end);
        let mut verdict = self.compare_bounds(partition, source, copy);
        if source.last_stable < end {
            let reason = format!("the source has an open transaction at offset {}; let it end", source.last_stable);
            verdict = verdict.and(Verdict::CannotTell(Doubt::lasting(reason)));
        }
        let offsets = source.log_start..end.min(source.last_stable);
        // A mirror has no transactions, but its last stable offset is read before its end. The records that were copied
        // in between would otherwise seem to be missing.
        let readable_end = if self.stage == Stage::Mirror { copy.end } else { copy.last_stable };
        let span = Span::new(self.name(), partition, offsets, copy.log_start..readable_end, depth);
        (span, verdict)
    }

    /// Combines the verdicts on a partition, and adds the place, the likely cause and the remedy.
    fn finding(&self, partition: i32, copy: Bounds, of_bounds: &Verdict, of_records: Verdict) -> Option<Finding> {
        let verdict = of_bounds.clone().and(of_records);
        let cause = if verdict == *of_bounds { "" } else { DIVERGED };
        let place = format!("{}/{partition}", self.name());
        let finding = match verdict {
            Verdict::Equal => return None,
            Verdict::CannotTell(doubt) => {
                Finding::cannot_tell(format!("cannot tell whether {place} is equal: {doubt}"))
            }
            Verdict::Different { offset, how } => {
                let is_late = self.promoted_end(partition).is_none_or(|end| offset >= end);
                let text = match self.stage {
                    Stage::Promoted if is_late => format!(
                        "Walrus lacks the source's last records of {place}: {how}; move their producer to Walrus, and \
                         send them again"
                    ),
                    Stage::Promoted => format!("{place} has changed since the promotion: {how}; keep the source"),
                    _ if offset >= copy.end => format!("the copy of {place} is behind: {how}; run `mirror run`"),
                    _ => format!("{place} differs: {how}{cause}; {START_OVER}"),
                };
                Finding::different(text).at_offset(offset)
            }
        };
        Some(finding.in_partition(self.name(), partition))
    }
}

/// The selected topics of both clusters.
#[derive(Debug, Default)]
pub(super) struct Survey {
    /// In the order of their names.
    pairs: Vec<Pair>,
    /// By name, why a topic of Walrus is not a copy of the source's.
    conflicts: BTreeMap<String, String>,
}

impl Survey {
    /// Fails if a pattern matches nothing.
    pub(super) fn load(selection: &Selection, pool: &mut Pool<'_>) -> Result<Self, Failure> {
        let mut topics = selection.in_source(pool.source())?;
        let mut names: BTreeSet<String> = selection.in_walrus(pool.destination())?.into_iter().collect_ordered();
        names.extend(topics.keys().cloned());
        let names: Vec<String> = names.into_iter().collect();
        let states = pool.map(&names, |_, destination, name| destination.state(name))?;
        let is_orphan = |name, state| !topics.contains_key(name) && topics::mirrored_source(state).is_some();
        let orphans: Vec<&String> =
            names.iter().zip(&states).filter(|it| is_orphan(it.0, it.1)).map(|it| it.0).collect();
        if orphans.is_empty() {
            selection.require_matches(&topics)?;
        }
        let mut survey = Survey::default();
        for name in orphans {
            let remedy = "delete its copy, or keep it with `mirror promote --without-source`";
            survey.conflicts.insert(name.clone(), format!("the source does not have `{name}`; {remedy}"));
        }
        for (name, state) in names.into_iter().zip(states) {
            let Some(topic) = topics.remove(&name) else { continue };
            match (topic.stage_of(&state), state) {
                (Ok(stage), TopicState::Promoted { ends, .. }) => {
                    survey.pairs.push(Pair { topic, stage, promoted_ends: ends });
                }
                (Ok(stage), _) => survey.pairs.push(Pair { topic, stage, promoted_ends: Vec::new() }),
                (Err(conflict), _) => drop(survey.conflicts.insert(name, conflict.to_string())),
            }
        }
        Ok(survey)
    }

    /// Returns the topics that are at one of `stages`.
    pub(super) fn at(&self, stages: &[Stage]) -> Vec<&Pair> {
        self.pairs.iter().filter(|pair| stages.contains(&pair.stage)).collect()
    }

    pub(super) fn conflicts(&self) -> &BTreeMap<String, String> {
        &self.conflicts
    }
}

/// The result of comparing the records of one topic.
#[derive(Debug, Default)]
pub(super) struct RecordsReport {
    /// The number of records that were found in both clusters.
    pub(super) records: u64,
    /// At most one for each partition.
    pub(super) findings: Vec<Finding>,
}

/// Compares the records of `pairs`, which must have copies, and returns a report for each, by name. With
/// [`Depth::All`], this shows a progress bar, and a copy that is behind is different.
pub(super) fn compare_records(
    pool: &mut Pool<'_>,
    pairs: &[&Pair],
    layouts: &BTreeMap<String, Layouts>,
    settings: &BTreeMap<String, BothSettings>,
    depth: Depth,
) -> Result<BTreeMap<String, RecordsReport>, Failure> {
    let mut spans = Vec::new();
    let mut places = Vec::new();
    for pair in pairs {
        for (partition, source, copy) in layouts[pair.name()].partitions() {
            let (span, verdict) = pair.plan(partition, source, copy, depth);
            spans.push(span.with_compaction(settings[pair.name()].is_compacted()));
            places.push((pair, partition, copy, verdict));
        }
    }
    let session = pool.session();
    let offsets = spans.iter().map(Span::width).fold(0, u64::saturating_add);
    let progress = (depth == Depth::All).then(|| Progress::with_unit(session, "Comparing", offsets, "offsets"));
    let results = pool.map_shares(&spans, |source, destination, share| {
        compare(source, destination.cluster(), share, session.config.request_timeout, progress.as_ref())
    })?;
    let mut reports = BTreeMap::<String, RecordsReport>::new();
    for ((pair, partition, copy, of_bounds), compared) in places.into_iter().zip(results) {
        let report = reports.entry(pair.name().to_owned()).or_default();
        report.records += compared.records();
        report.findings.extend(pair.finding(partition, copy, &of_bounds, compared.into_verdict()));
    }
    Ok(reports)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_that_are_copied_while_the_offsets_are_read_count_as_copied() {
        let topic = Topic { name: "t".into(), identity: String::new(), leaders: vec![1], replicas: 1 };
        let pair = Pair { topic, stage: Stage::Mirror, promoted_ends: Vec::new() };
        let settled = Bounds { log_start: 0, last_stable: 5, end: 5 };
        let growing = Bounds { last_stable: 0, ..settled };
        for depth in [Depth::Tail, Depth::All] {
            assert_eq!(pair.plan(0, settled, growing, depth), pair.plan(0, settled, settled, depth));
        }
    }
}
