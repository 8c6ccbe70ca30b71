//! How far a group is behind.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use walrus_common::level::is_default;

/// The kinds of group. A cursor may have the same name as a group of another kind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum GroupKind {
    /// A Kafka consumer group, with either protocol.
    #[default]
    Kafka,
    /// A share group.
    Share,
    /// A group of the text protocol's `GET`.
    Cursor,
}

impl GroupKind {
    /// Returns the name that the JSON has.
    pub fn name(self) -> &'static str {
        match self {
            GroupKind::Kafka => "kafka",
            GroupKind::Share => "share",
            GroupKind::Cursor => "cursor",
        }
    }
}

/// The lag of one group in one topic.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupRow {
    /// The name of the group.
    pub group: String,
    /// The kind of the group.
    #[serde(rename = "type")]
    pub kind: GroupKind,
    /// The name of the topic.
    pub topic: String,
    /// Number of members of the whole group.
    pub members: u64,
    /// Number of records that the group has not read, or that a share group has not finished.
    pub lag: u64,
    /// The lag may be too low, because the leader of a partition has not told its end.
    #[serde(default, skip_serializing_if = "is_default")]
    pub partial: bool,
    /// The age of the oldest of those records, by its timestamp. 0 without a lag, and `None` if it is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag_ms: Option<u64>,
    /// The same by partition index, for the partitions with a lag whose age is known.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub partition_lag_ms: BTreeMap<u32, u64>,
}

impl GroupRow {
    /// Returns the age of the oldest unread record in all `rows`, or `None` if they have a lag whose age is not known.
    pub fn oldest_ms<'a>(rows: impl Iterator<Item = &'a GroupRow> + Clone) -> Option<u64> {
        let mut behind = rows.filter(|row| row.lag > 0 || row.partial);
        behind.clone().filter_map(|row| row.lag_ms).max().or(behind.next().is_none().then_some(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lag_of_unknown_age_is_not_shown_as_zero() {
        let row = |lag, lag_ms| GroupRow { lag, lag_ms, ..GroupRow::default() };
        assert_eq!(GroupRow::oldest_ms([row(0, Some(0))].iter()), Some(0));
        assert_eq!(GroupRow::oldest_ms([GroupRow { partial: true, ..row(0, None) }].iter()), None);
        assert_eq!(GroupRow::oldest_ms([row(0, Some(0)), row(1, None)].iter()), None);
        assert_eq!(GroupRow::oldest_ms([row(1, Some(7)), row(1, None), row(1, Some(5))].iter()), Some(7));
    }
}
