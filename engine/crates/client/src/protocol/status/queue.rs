//! What a coordinator reports about the records that its share groups keep delivering without success.

use serde::{Deserialize, Serialize};
use walrus_common::types::split_partition;

/// Records that have failed five deliveries or more, in share groups without a delivery limit.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailingRecords {
    /// Their number.
    pub records: u64,
    /// Number of partitions that have some.
    pub partitions: u64,
    /// A partition has no room for further unfinished records, so it delivers no new ones.
    pub is_full: bool,
    /// One of them. `None` if the entry stands for several groups, or the user may not describe this one.
    pub example: Option<QueuedRecord>,
}

/// A record of a share group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueuedRecord {
    /// The group's name.
    pub group: String,
    /// The partition's name.
    pub partition: String,
    /// The record's offset.
    pub offset: u64,
}

impl FailingRecords {
    /// Returns the cause and the remedy.
    pub(super) fn text(&self) -> String {
        let subject =
            if self.records == 1 { "1 record keeps".to_owned() } else { format!("{} records keep", self.records) };
        let place = self.example.as_ref().map_or_else(
            || "share groups".to_owned(),
            |QueuedRecord { group, partition, offset }| {
                let (topic, index) = split_partition(partition);
                format!("share group {group:?}, starting with offset {offset} of {topic}/{index}")
            },
        );
        let effect = if self.is_full { ", and no room is left for new ones" } else { "" };
        format!(
            "{subject} failing in {place}{effect}; repair the workers, have them reject bad records, or set a dead-letter topic"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::status::NodeReport;

    #[test]
    fn only_a_user_who_may_describe_both_sees_the_group_and_the_topic() {
        for (shows_partition, shows_group) in [(true, true), (true, false), (false, true)] {
            let example = Some(QueuedRecord { group: "secret".into(), partition: "secret".into(), offset: 7 });
            let failing_records = vec![FailingRecords { records: 2, partitions: 1, is_full: false, example }];
            let mut report = NodeReport { failing_records, ..NodeReport::default() };
            report.redact(|_| shows_partition, |_| shows_group);
            assert_eq!(report.failing_records[0].text().contains("secret"), shows_partition && shows_group);
        }
    }
}
