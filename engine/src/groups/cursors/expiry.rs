//! Forgets groups of readers that have not been used for long.
//!
//! When a group was last used stands in the metadata, since each segment of a topic may have another leader.
//! Every commit of a position says so by itself. A group that finds nothing new moves nowhere; its use is
//! noted a few times within the retention.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use walrus_common::platform::clock::now_ms;
use walrus_metadata::state::{Command, CursorCommit, CursorInfo, CursorMove};

use super::MOVES_MAX;
use crate::log::Log;
use crate::log::lifecycle::retention::WallClock;
use crate::log::partition::Partition;

/// A use is noted once the last note is older than this part of the retention.
const NOTES: u64 = 4;

/// Looks at the groups of every topic from time to time, until the broker stops: also in the midst of a look, which can take
/// long while nobody leads Raft.
pub async fn run(log: Arc<Log>) {
    tokio::select! {
        () = look_regularly(&log) => {}
        () = log.shutdown.stopping() => {}
    }
}

async fn look_regularly(log: &Arc<Log>) {
    let retention_ms = log.config.group_retention_ms;
    let (mut unused, mut clock) = (HashSet::new(), WallClock::default());
    loop {
        tokio::time::sleep(Duration::from_millis(log.config.monitor_check_ms)).await;
        clock.look(now_ms(), Instant::now());
        // A clock that was set may be wrong, and both looks at a group may fall into that time.
        let now_ms = clock.trusted(retention_ms).filter(|_| retention_ms > 0);
        let mut still_unused = HashSet::new();
        for topic in log.partitions.all() {
            // Only the leader of the open segment moves cursors.
            if !topic.chain().cursors_here {
                continue;
            }
            topic.cursors().forget_unused(&log.metadata, topic.id);
            if let Some(now_ms) = now_ms {
                expire(log, &topic, now_ms, &unused, &mut still_unused).await;
            }
        }
        unused = still_unused;
    }
}

/// What is to be done for the groups of a topic.
#[derive(Debug, Default, PartialEq, Eq)]
struct Plan {
    /// Cursors with the newest time of their use.
    used: Vec<CursorMove>,
    /// Cursors that have certainly been unused for longer than the retention.
    unused: Vec<CursorMove>,
}

/// `used_ms`: when a group was last used, as far as this node knows; 0 if it does not.
fn plan(cursors: &BTreeMap<String, CursorInfo>, used_ms: impl Fn(&str) -> u64, now_ms: u64, retention_ms: u64) -> Plan {
    let mut plan = Plan::default();
    let step_ms = retention_ms / NOTES;
    for (group, stored) in cursors {
        // Not known, or by a clock that was wrong.
        let is_known = stored.used_ms > 0 && stored.used_ms <= now_ms + step_ms;
        let used_ms = if is_known { used_ms(group).min(now_ms).max(stored.used_ms) } else { now_ms };
        let moved = |used_ms| CursorMove { group: group.clone(), cursor: CursorInfo { used_ms, ..*stored } };
        if !is_known || used_ms - stored.used_ms > step_ms {
            plan.used.push(moved(used_ms));
        } else if now_ms.saturating_sub(used_ms) > retention_ms + step_ms {
            // The last use may be so much younger than its note, and only a leader that is gone has known it.
            plan.unused.push(moved(stored.used_ms));
        }
    }
    plan
}

/// Notes uses, and deletes groups that are unused now and were so at the look before: a clock that is wrong for a
/// moment costs no group its position.
async fn expire(
    log: &Log,
    topic: &Partition,
    now_ms: u64,
    before: &HashSet<(u64, String)>,
    still_unused: &mut HashSet<(u64, String)>,
) {
    let (cursors, segment) = (topic.cursors(), topic.last_at());
    let plan = log.metadata.view(|state| {
        let (_, info) = state.partition_by_id(topic.id)?;
        Some(plan(&info.cursors, |group| cursors.used_ms(group), now_ms, log.config.group_retention_ms))
    });
    let Some(Plan { used, unused }) = plan else { return };
    let (expired, fresh): (Vec<CursorMove>, Vec<CursorMove>) =
        unused.into_iter().partition(|unused| before.contains(&(topic.id, unused.group.clone())));
    still_unused.extend(fresh.into_iter().map(|fresh| (topic.id, fresh.group)));
    let notes = used.chunks(MOVES_MAX).map(|used| {
        let commits = vec![CursorCommit { segment, moves: used.to_vec() }];
        Command::CommitCursors { commits }
    });
    let deletions = expired.chunks(MOVES_MAX).map(|groups| Command::DeleteGroups { segment, groups: groups.to_vec() });
    for command in notes.chain(deletions) {
        if let Err(error) = log.metadata.propose(command).await {
            // The next look finds the same.
            return tracing::info!(topic = %topic.name, %error, "uses of groups could not be recorded yet");
        }
    }
    if !expired.is_empty() {
        tracing::info!(topic = %topic.name, groups = expired.len(), "groups expired that nobody has used for long");
        cursors.forget_unused(&log.metadata, topic.id);
    }
}

#[cfg(test)]
mod tests {
    use walrus_common::types::Offset;

    use super::*;

    const NOW: u64 = 1_000_000;

    fn plan_for(stored_ms: u64, known_here_ms: u64) -> (usize, usize) {
        let cursor = CursorInfo { offset: Offset(5), generation: 1, used_ms: stored_ms };
        let Plan { used, unused } = plan(&[("g".to_owned(), cursor)].into(), |_| known_here_ms, NOW, 1000);
        assert!(used.iter().all(|used| used.cursor.used_ms <= NOW && used.cursor.offset == Offset(5)));
        assert!(unused.iter().all(|unused| unused.cursor == cursor), "compared with what the metadata have");
        (used.len(), unused.len())
    }

    #[test]
    fn a_group_expires_once_its_last_use_is_older_than_the_retention() {
        assert_eq!(plan_for(NOW - 1250, 0), (0, 0), "it may have been used later, which was not worth a note");
        assert_eq!(plan_for(NOW - 1251, 0), (0, 1));
        assert_eq!(plan_for(NOW - 1251, NOW - 1250), (0, 0), "used a moment later");
    }

    #[test]
    fn uses_are_noted_a_few_times_within_the_retention() {
        assert_eq!(plan_for(NOW - 250, NOW), (0, 0));
        assert_eq!(plan_for(NOW - 251, NOW), (1, 0));
        assert_eq!(plan_for(0, 0), (1, 0), "an older version has not noted it");
        assert_eq!(plan_for(NOW + 300, 0), (1, 0), "a clock was wrong");
        assert_eq!(plan_for(NOW + 200, 0), (0, 0), "clocks differ");
    }
}
