//! Lets a follower that has consumers learn from the leader that it is out of sync.
//!
//! A follower cannot detect its own lag by comparing its end with the leader's high watermark. The high watermark
//! arrives on the same stream as the records, so on a slow link it is just as late. The follower therefore uses another
//! connection to ask the leader for the report from which the ISR is derived.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use walrus_common::collections::SmallMap;
use walrus_common::types::{NodeId, SegmentUid};

use crate::Log;
use crate::in_sync::lag_report;
use crate::rpc::messages::ReplicaLagReport;

/// Interval between two requests to a leader.
const INTERVAL: Duration = Duration::from_secs(1);

/// Asks the leaders until the broker stops.
pub async fn run(log: Arc<Log>) {
    let rounds = async {
        loop {
            tokio::time::sleep(INTERVAL).await;
            ask_leaders(&log).await;
        }
    };
    tokio::select! {
        () = rounds => {}
        () = log.context.shutdown.stopping() => {}
    }
}

async fn ask_leaders(log: &Arc<Log>) {
    let mut by_leader: SmallMap<NodeId, BTreeSet<SegmentUid>> = SmallMap::new();
    for partition_id in log.follower_standing.partitions() {
        let last = log.context.metadata.view(|state| {
            let last = state.partition_by_id(partition_id)?.last();
            log.replicas.is_named(&last.replicas).then(|| (last.leader, last.uid(partition_id)))
        });
        match last {
            Some((leader, uid)) => _ = by_leader.entry(leader).or_default().insert(uid),
            None => log.follower_standing.record(partition_id, false),
        }
    }
    let ask = |(leader, uids): (NodeId, BTreeSet<SegmentUid>)| async move {
        let report = lag_report(log, leader).await;
        for uid in uids {
            log.follower_standing.record(uid.partition_id, lags(report.as_ref(), log.context.config.node_id, uid));
        }
    };
    join_all(by_leader.into_iter().map(ask)).await;
}

fn lags(report: Option<&ReplicaLagReport>, node_id: NodeId, uid: SegmentUid) -> bool {
    report.is_none_or(|report| report.disconnected.contains(&node_id) || report.followers.contains(&(node_id, uid)))
}

#[cfg(test)]
mod tests {
    use walrus_common::types::PartitionId;

    use super::*;
    use crate::follower_standing::FollowerStanding;

    #[test]
    fn two_bad_reports_in_a_row_send_the_consumers_back_until_a_good_one() {
        let (me, uid) = (NodeId(2), SegmentUid { partition_id: PartitionId(7), number: 3 });
        let good = ReplicaLagReport { followers: [(NodeId(3), uid)].into(), ..ReplicaLagReport::default() };
        let behind = ReplicaLagReport { followers: [(me, uid)].into(), ..ReplicaLagReport::default() };
        let disconnected = ReplicaLagReport { disconnected: [me].into(), ..ReplicaLagReport::default() };
        let standing = FollowerStanding::default();
        let is_in_sync_after = |report| {
            standing.record(uid.partition_id, lags(report, me, uid));
            standing.is_in_sync(uid.partition_id)
        };
        let reports = [None, Some(&good), Some(&behind), Some(&disconnected), None, Some(&good)];
        assert_eq!(reports.map(is_in_sync_after), [true, true, true, false, false, true]);
        assert_eq!(standing.partitions(), [uid.partition_id]);
    }
}
