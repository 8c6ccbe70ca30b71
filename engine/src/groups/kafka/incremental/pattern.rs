//! Finds the topics of a subscription by regular expression.
//!
//! Each member has its own matches, because they depend on its ACLs. They are brought up to date by its heartbeats.

use std::collections::BTreeSet;

use regex_lite::{Regex, RegexBuilder};
use walrus_common::platform::exec;
use walrus_metadata::Metadata;
use walrus_metadata::state::State;

use crate::groups::kafka::GroupError;
use crate::groups::kafka::records::{PartitionsVersion, Subscription};

/// Maximum size of a compiled pattern, which limits the time that it takes to match a name.
const COMPILED_BYTES_MAX: usize = 128 << 10;

/// The topics that a member may describe.
#[derive(Clone, Copy)]
pub struct TopicFilter<'a> {
    pub allows: &'a (dyn Fn(&str) -> bool + Sync),
    /// Changes whenever `allows` may give other results.
    pub version: u64,
}

/// The topics and ACLs against which a pattern was matched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct MatchVersion {
    partitions: PartitionsVersion,
    filter: u64,
}

/// A pattern and the topics that match it.
pub(super) struct Matches {
    pub(super) pattern: String,
    pub(super) topics: BTreeSet<String>,
    pub(super) version: MatchVersion,
}

impl MatchVersion {
    pub(super) fn current(metadata: &State, filter: TopicFilter<'_>) -> Self {
        let highest_id = metadata.partitions.last_key_value().map_or(0, |(id, _)| id.0);
        let partitions = PartitionsVersion { count: metadata.partitions.len() as u64, highest_id };
        MatchVersion { partitions, filter: filter.version }
    }
}

impl Matches {
    /// Returns the matches that a subscription has recorded.
    pub(super) fn of(subscription: &Subscription, version: MatchVersion) -> Self {
        Matches { pattern: subscription.pattern.clone(), topics: subscription.matched.clone(), version }
    }

    /// Matches `pattern` against the current topics. `earlier` spares the work for the topics that it has covered.
    /// The empty pattern matches nothing.
    pub(super) fn find(
        pattern: String,
        earlier: Option<Matches>,
        metadata: &Metadata,
        filter: TopicFilter<'_>,
    ) -> Result<Self, GroupError> {
        let earlier = earlier.filter(|it| it.pattern == pattern && it.version.filter == filter.version);
        let (mut topics, covered) = earlier.map(|it| (it.topics, it.version.partitions.highest_id)).unwrap_or_default();
        let (version, mut candidates) = metadata.view(|state| {
            topics.retain(|topic| state.topics.contains_key(topic));
            let new = state.topics.iter().filter(|(_, topic)| topic.id.0 > covered).map(|(name, _)| name.clone());
            let candidates: Vec<String> = if pattern.is_empty() { Vec::new() } else { new.collect() };
            (MatchVersion::current(state, filter), candidates)
        });
        if !pattern.is_empty() {
            exec::block_in_place(|| {
                let regex = compile(&pattern)?;
                candidates.retain(|topic| (filter.allows)(topic) && regex.is_match(topic));
                Ok::<(), GroupError>(())
            })?;
        }
        topics.extend(candidates);
        Ok(Matches { pattern, topics, version })
    }
}

/// Compiles a pattern that must match a whole name.
fn compile(pattern: &str) -> Result<Regex, GroupError> {
    let build = |pattern: &str| RegexBuilder::new(pattern).size_limit(COMPILED_BYTES_MAX).build();
    // Unless it is checked alone, a pattern such as `a)|(b` would pair its parentheses with ours.
    let anchored = build(pattern).and_then(|_| build(&format!(r"\A(?:{pattern})\z")));
    anchored.map_err(|error| GroupError::InvalidPattern(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_must_match_the_whole_name() {
        let matches = |pattern| ["a", "ab", "b", "cb"].map(|name| compile(pattern).unwrap().is_match(name));
        assert_eq!(matches("^a"), [true, false, false, false]);
        assert_eq!(matches("a|b"), [true, false, true, false]);
        assert_eq!(matches("(^a.*)|(^c.*)"), [true, true, false, true]);
    }

    #[test]
    fn invalid_and_huge_patterns_are_rejected() {
        for pattern in ["(", "a)|(b", "(?=a)a", "(a{1000}){1000}"] {
            assert!(matches!(compile(pattern), Err(GroupError::InvalidPattern(_))), "{pattern}");
        }
    }
}
