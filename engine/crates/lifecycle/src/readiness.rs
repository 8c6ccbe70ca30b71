//! Updates the [backlog](walrus_partitions::catch_up) from the reports of partition leaders, until this node is ready.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use walrus_common::collections::SmallMap;
use walrus_common::types::{NodeId, SegmentUid};
use walrus_metadata::state::SegmentAt;
use walrus_partitions::Log;
use walrus_partitions::in_sync::led_partitions;

/// Interval between updates while the backlog has entries.
const INTERVAL: Duration = Duration::from_millis(200);
/// Interval between checks of an empty backlog.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

/// Removes from the backlog what repair does not: open segments, and segments that no longer concern this node. Runs
/// until the broker stops.
pub async fn run(log: Arc<Log>) {
    let update = async {
        loop {
            match log.context().metadata.view(|state| log.incomplete_segments().prune(state, log.local_replica())) {
                Some(open) => {
                    confirm(&log, open).await;
                    tokio::time::sleep(INTERVAL).await;
                }
                None => tokio::time::sleep(IDLE_INTERVAL).await,
            }
        }
    };
    tokio::select! {
        () = update => {}
        () = log.context().shutdown.stopping() => {}
    }
}

/// Removes the open segments whose leaders report the local replica as caught up.
async fn confirm(log: &Arc<Log>, mut open: Vec<SegmentAt>) {
    // Ask only about segments whose leader has connected to this process. Until it has, the leader's report describes
    // the replica as it was before this node restarted, and could wrongly show it as caught up.
    open.retain(|at| log.replicas().get(at.uid).is_some_and(|replica| replica.reports.is_connected(*at)));
    let mut by_leader = SmallMap::<NodeId, BTreeSet<SegmentUid>>::new();
    log.context().metadata.view(|state| {
        for (uid, info) in open.iter().filter_map(|at| Some((at.uid, state.segment(at.uid)?))) {
            by_leader.entry(info.leader).or_default().insert(uid);
        }
    });
    let requests = by_leader.into_iter().map(|(leader, segments)| async move {
        // Ask for the led partitions, which name the open segment. A `LagReport` lists only lagging followers, so it
        // looks the same whether this node has caught up or the other node has stopped leading the segment.
        for led in led_partitions(log, leader, segments.iter().map(|uid| uid.partition_id).collect()).await {
            if segments.contains(&led.uid) && !led.lagging.contains(&log.context().config.node_id) {
                log.incomplete_segments().remove(led.uid);
            }
        }
    });
    join_all(requests).await;
}
