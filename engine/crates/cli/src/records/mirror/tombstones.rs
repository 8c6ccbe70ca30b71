//! Notices when a mirror of a compacted topic may have missed a tombstone, and would keep a deleted key forever.
//!
//! The source keeps a tombstone for `delete.retention.ms` after it has removed the key's older records. A copy that was
//! empty or complete at some time therefore misses nothing if it reads on within that period. Later it is still safe as
//! long as compaction has removed none of the offsets that it reads.
//!
//! The time must survive a restart, and the records' timestamps do not reveal it. It is stored in Walrus, as the
//! metadata of the offsets of an empty group.

use std::time::Duration;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::DeleteGroupsRequest;

use crate::kafka::{Cluster, KafkaError, To, check, text};
use crate::records::offsets::Committed;

/// Maximum age of the stored time of a mirror that keeps up.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// Returns the name of the group that stores the times of a topic.
pub(super) fn group_of(topic: &str) -> String {
    format!("walrus-mirror.{topic}")
}

/// Deletes the group of a topic. Only compacted topics have one, so the user may lack the permission for the others.
pub(super) fn delete_group(cluster: &mut Cluster, topic: &str) -> Result<(), KafkaError> {
    let group = group_of(topic);
    let request = DeleteGroupsRequest::default().with_groups_names(vec![text(&group).into()]);
    let deleted = cluster.call(To::Coordinator(&group), &request).and_then(|response| {
        response.results.iter().try_for_each(|it| check(it.error_code, Some(&format!("failed to delete `{group}`"))))
    });
    deleted.or_else(|error| match error.code() {
        Some(ResponseError::GroupIdNotFound | ResponseError::GroupAuthorizationFailed) => Ok(()),
        _ => Err(error),
    })
}

/// How far a partition is behind in time. Times are Unix milliseconds, and 0 if unknown.
#[derive(Debug, Default)]
pub(super) struct TimeLag {
    /// The latest time at which the copy was empty, or whose stable records have all been copied since.
    complete_ms: i64,
    saved_ms: i64,
    /// The next candidate for `complete_ms`, and the source's last stable offset at that time.
    next: Option<(i64, i64)>,
}

impl TimeLag {
    pub(super) fn load(stored: Option<&Committed>) -> Self {
        let complete_ms = stored.and_then(|stored| stored.metadata.parse().ok()).unwrap_or(0);
        TimeLag { complete_ms, saved_ms: complete_ms, next: None }
    }

    /// Records that a fetch from `offset`, sent at `sent_ms`, found these bounds in the source.
    pub(super) fn observe(&mut self, sent_ms: i64, offset: i64, log_start: i64, last_stable: i64) {
        if offset <= log_start || offset >= last_stable {
            self.complete_ms = sent_ms;
        }
        if let Some((time_ms, _)) = self.next.take_if(|(_, end)| offset >= *end) {
            self.complete_ms = self.complete_ms.max(time_ms);
        }
        self.next.get_or_insert((sent_ms, last_stable));
    }

    pub(super) fn exceeds(&self, retention: Duration, now_ms: i64) -> bool {
        i128::from(now_ms - self.complete_ms) > retention.as_millis() as i128
    }

    /// Returns what to store, if the stored time is out of date.
    pub(super) fn unsaved(&self, offset: i64, retention: Duration) -> Option<Committed> {
        let interval = (retention / 10).clamp(Duration::from_secs(1), SAVE_INTERVAL);
        (self.complete_ms - self.saved_ms >= interval.as_millis() as i64)
            .then(|| Committed { offset, metadata: self.complete_ms.to_string() })
    }

    pub(super) fn mark_saved(&mut self) {
        self.saved_ms = self.complete_ms;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RETENTION: Duration = Duration::from_secs(10);

    #[test]
    fn a_first_copy_has_the_whole_period_even_across_a_restart() {
        let mut lag = TimeLag::load(None);
        assert!(lag.exceeds(RETENTION, 100_000));
        lag.observe(100_000, 5, 5, 900);
        let mut lag = TimeLag::load(lag.unsaved(5, RETENTION).as_ref());
        lag.observe(109_000, 800, 5, 950);
        assert_eq!([110_000, 110_001].map(|now_ms| lag.exceeds(RETENTION, now_ms)), [false, true]);
    }

    #[test]
    fn a_copy_that_stays_a_little_behind_is_never_late() {
        let mut lag = TimeLag::default();
        for second in 0..100 {
            lag.observe(second * 1000, second, 0, second + 3);
            assert!(!lag.exceeds(RETENTION, second * 1000));
        }
    }
}
