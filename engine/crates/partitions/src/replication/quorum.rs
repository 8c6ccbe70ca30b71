//! Pure quorum calculations: the high watermark of an open segment, and the end of a recovered one.

use walrus_common::injected_bugs;
use walrus_common::injected_bugs::Bug;
use walrus_store::{Certainty, FencedReplica};

/// Returns the number of records that at least `quorum` replicas have stored. The leader counts like any other replica.
///
/// ```text
///   stored    a: 90   b: 70   c: 40        quorum 2  →  70
/// ```
pub(crate) fn committed_end(stored: impl IntoIterator<Item = u64>, quorum: usize) -> u64 {
    let mut stored: Vec<u64> = stored.into_iter().collect();
    if quorum == 0 || stored.len() < quorum {
        return 0;
    }
    stored.sort_unstable_by(|a, b| b.cmp(a));
    stored[quorum - 1]
}

/// A replica's response to a fence request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FenceResult {
    /// The disk in the replica set responded with this state.
    Holds(FencedReplica),
    /// The disk was replaced or is unreadable, so its former contents are unknown.
    Unknown,
}

/// Where a fenced segment ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct End {
    /// The final number of records.
    pub count: u64,
    /// Acknowledged records after `count` may have been lost.
    pub possible_loss: bool,
    /// After a possible loss: an index that all acknowledged records are below, if one is known.
    pub index_limit: Option<u64>,
}

/// Decides where a segment ends, given each replica's latest fence response, if any. Returns `None` if too few have
/// responded.
///
/// Every acknowledged record is on `write_quorum` replicas. Any `replicas − write_quorum + 1` intact replicas overlap
/// that quorum, so the longest response includes the record. If all replicas have responded and too few are intact, the
/// longest is the best that remains, and the result reports a possible loss.
///
/// The same overlap bounds the loss. If `replicas − write_quorum + 1` replicas are known never to have stored a record
/// at some index, then no write quorum has stored one there. All acknowledged records are therefore below that index,
/// which the result gives as `index_limit`.
pub fn end(answers: &[Option<FenceResult>], write_quorum: usize) -> Option<End> {
    let needed =
        (answers.len() + 1).saturating_sub(write_quorum) - usize::from(injected_bugs::is_on(Bug::FewerWitnesses));
    let held = || {
        answers.iter().flatten().filter_map(|answer| match answer {
            FenceResult::Holds(fenced) => Some(fenced),
            FenceResult::Unknown => None,
        })
    };
    let count = held().map(|fenced| fenced.length).max().unwrap_or(0);
    let certain = held().filter(|fenced| fenced.certainty == Certainty::Exact).count();
    if certain >= needed {
        return Some(End { count, possible_loss: false, index_limit: None });
    }
    let limit_of = |fenced: &FencedReplica| match fenced.certainty {
        Certainty::Exact => Some(fenced.length),
        Certainty::AtLeast => fenced.index_limit,
    };
    let mut limits: Vec<u64> = held().filter_map(limit_of).collect();
    limits.sort_unstable();
    let index_limit = limits.get(needed - 1).copied();
    answers.iter().all(Option::is_some).then_some(End { count, possible_loss: true, index_limit })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[allow(clippy::unnecessary_wraps, reason = "matches the element type of the list")]
    fn exact(length: u64) -> Option<FenceResult> {
        Some(FenceResult::Holds(FencedReplica { length, bytes: 0, certainty: Certainty::Exact, index_limit: None }))
    }

    #[allow(clippy::unnecessary_wraps, reason = "matches the element type of the list")]
    fn at_least(length: u64) -> Option<FenceResult> {
        Some(FenceResult::Holds(FencedReplica { length, bytes: 0, certainty: Certainty::AtLeast, index_limit: None }))
    }

    #[test]
    fn two_of_three_replicas_must_be_intact_and_the_longest_wins() {
        assert_eq!(end(&[None, exact(3), None], 2), None);
        assert_eq!(
            end(&[None, exact(3), exact(5)], 2),
            Some(End { count: 5, possible_loss: false, index_limit: None })
        );
        assert_eq!(
            end(&[at_least(9), exact(3), exact(5)], 2),
            Some(End { count: 9, possible_loss: false, index_limit: None })
        );
        assert_eq!(end(&[None, at_least(3), exact(5)], 2), None, "a suspect replica does not count as intact");
        let lost = [Some(FenceResult::Unknown), at_least(3), exact(5)];
        assert_eq!(end(&lost, 2), Some(End { count: 5, possible_loss: true, index_limit: None }));
    }

    #[test]
    fn a_single_replica_determines_the_end() {
        assert_eq!(end(&[exact(7)], 1), Some(End { count: 7, possible_loss: false, index_limit: None }));
        assert_eq!(end(&[at_least(7)], 1), Some(End { count: 7, possible_loss: true, index_limit: None }));
        assert_eq!(
            end(&[Some(FenceResult::Unknown)], 1),
            Some(End { count: 0, possible_loss: true, index_limit: None })
        );
        assert_eq!(end(&[None], 1), None);
    }

    #[allow(clippy::unnecessary_wraps, reason = "matches the element type of the list")]
    fn limited(length: u64, index_limit: Option<u64>) -> Option<FenceResult> {
        Some(FenceResult::Holds(FencedReplica { length, bytes: 0, certainty: Certainty::AtLeast, index_limit }))
    }

    #[test]
    fn a_loss_is_bounded_only_if_two_of_three_replicas_have_a_limit() {
        let limit = |answers: [Option<FenceResult>; 3]| end(&answers, 2).and_then(|end| end.index_limit);
        assert_eq!(limit([limited(1, Some(30)), limited(2, Some(10)), limited(3, Some(20))]), Some(20));
        assert_eq!(limit([limited(1, Some(30)), at_least(2), exact(3)]), Some(30));
        assert_eq!(limit([limited(1, Some(30)), at_least(2), Some(FenceResult::Unknown)]), None);
        assert_eq!(limit([limited(1, Some(30)), exact(2), exact(3)]), None, "nothing was lost");
    }

    proptest! {
        #[test]
        fn no_committed_record_is_at_or_past_the_index_limit(
            replicas in proptest::collection::vec(
                (0u64..20, 0u64..20, proptest::option::of(0u64..5), any::<bool>()), 1..6,
            ),
        ) {
            let quorum = replicas.len() / 2 + 1;
            let committed = committed_end(replicas.iter().map(|(stored, ..)| *stored), quorum);
            let answers: Vec<Option<FenceResult>> = replicas.iter().map(|&(stored, kept, headroom, is_intact)| {
                if is_intact { exact(stored) } else { limited(stored.min(kept), headroom.map(|more| stored + more)) }
            }).collect();
            let limit = end(&answers, quorum).and_then(|end| end.index_limit);
            prop_assert!(limit.is_none_or(|limit| committed <= limit));
        }

        #[test]
        fn the_committed_tail_is_the_highest_index_that_a_quorum_has(
            stored in proptest::collection::vec(0u64..50, 1..7), quorum in 1usize..5,
        ) {
            let end = committed_end(stored.iter().copied(), quorum);
            let with = |index: u64| stored.iter().filter(|stored| **stored >= index).count();
            if stored.len() >= quorum {
                prop_assert!(with(end) >= quorum);
                prop_assert!(with(end + 1) < quorum);
            } else {
                prop_assert_eq!(end, 0);
            }
        }

        /// Property S1: whichever replicas respond, the end covers every committed record unless a loss is reported.
        #[test]
        fn committed_records_are_never_truncated_silently(
            stored in proptest::collection::vec(0u64..20, 1..6),
            answering in proptest::collection::vec(any::<bool>(), 6),
            doubtful in proptest::collection::vec(any::<bool>(), 6),
            kept in proptest::collection::vec(0u64..20, 6),
        ) {
            let quorum = stored.len() / 2 + 1;
            let committed = committed_end(stored.iter().copied(), quorum);
            let lost = doubtful.iter().take(stored.len()).filter(|lost| **lost).count();
            let answers: Vec<Option<FenceResult>> = stored.iter().enumerate().map(|(at, length)| {
                if !answering[at] {
                    None
                } else if doubtful[at] {
                    at_least((*length).min(kept[at]))
                } else {
                    exact(*length)
                }
            }).collect();
            if let Some(end) = end(&answers, quorum) {
                prop_assert!(end.count >= committed || (end.possible_loss && lost >= 1));
                // Property S11: a loss is reported only if a quorum of replicas is suspect.
                prop_assert!(!end.possible_loss || lost >= quorum);
            }
        }
    }
}
