//! Describes the local replicas for other nodes, which compute the ISR and the load from these reports.

use std::cmp::Reverse;
use std::sync::Arc;

use walrus_common::collections::SortCold;
use walrus_metadata::balance::pressure::HotSegment;
use walrus_metadata::state::{SegmentAt, segment_spec};
use walrus_store::Segment;

use super::messages::{LedPartition, ReplicaLagReport, ReplicaReport};
use crate::Log;
use crate::partition::Partition;
use crate::partition::activity::Watcher;
use crate::partition::transactions::try_last_stable_offset;

/// Maximum number of segments in a response to [`super::messages::ReplicaRequest::Hot`].
const HOT_MAX: usize = 50;

/// Lists the lagging replicas that this node knows of. Its cost does not depend on the idle partitions.
pub(crate) fn replica_lag(log: &Log) -> ReplicaLagReport {
    let (disconnected, followers) = log.led.lagging();
    let lagging =
        log.context.metadata.view(|state| log.incomplete_segments.lagging_partitions(state, &log.replicas.me));
    let is_stopping = log.context.shutdown.is_leaving();
    let incarnation_id = log.context.metadata.incarnation_id();
    ReplicaLagReport { incarnation_id, lagging, disconnected, followers, is_stopping }
}

/// Describes those of the `partitions` that this node leads.
pub(crate) fn led(log: &Log, partitions: impl IntoIterator<Item = Arc<Partition>>) -> Vec<LedPartition> {
    let describe = |partition: Arc<Partition>| {
        let uid = partition.segment_uid();
        let lagging = log.led.get(uid).map_or_default(|(segment, leading)| leading.lagging(&segment));
        let average = |open: Segment| segment_spec::record_bytes(open.size_bytes()).checked_div(open.local_end());
        let record_bytes = partition.led_segment().and_then(average).unwrap_or(0);
        let high_watermark = partition.offsets().high_watermark;
        let stable = partition.is_transactional().then(|| try_last_stable_offset(&partition)).flatten();
        let last_stable_offset = stable.map(|stable| stable.min(high_watermark));
        let open = partition.led_segment().filter(|open| open.spec().uid == uid);
        let holes = open.map_or_default(|open| open.holes(open.committed()));
        LedPartition { uid, high_watermark, last_stable_offset, record_bytes, lagging, holes }
    };
    partitions.into_iter().filter(|partition| partition.is_led_here()).map(describe).collect()
}

/// Returns this node's report.
pub(crate) fn report(log: &Log) -> ReplicaReport {
    ReplicaReport { led: led(log, log.partitions.all()), ..brief_report(log) }
}

/// See [`super::messages::ReplicaRequest::BriefReport`].
pub(crate) fn brief_report(log: &Log) -> ReplicaReport {
    let metadata = &log.context.metadata;
    ReplicaReport {
        incarnation_id: metadata.incarnation_id(),
        is_stopping: log.context.shutdown.is_leaving(),
        lagging: metadata.view(|state| log.incomplete_segments.lagging_partitions(state, &log.replicas.me)),
        led: Vec::new(),
        has_slow_links: log.link_test.has_slow_links(),
    }
}

/// See [`super::messages::ReplicaRequest::Hot`].
pub(crate) fn hot_segments(log: &Log) -> Vec<HotSegment> {
    let describe = |id| {
        let partition = log.partitions.by_id(id)?;
        let recent_bytes = partition.produced.take_recent_bytes();
        let open = partition.led_segment().filter(|_| recent_bytes > 0 && !partition.is_pass_starting())?;
        let segment = SegmentAt { uid: open.spec().uid, epoch: open.spec().epoch };
        Some(HotSegment { segment, bytes: open.size_bytes(), records: open.local_end(), recent_bytes })
    };
    let mut hot: Vec<_> = log.partitions.activities().take(Watcher::Load).into_iter().filter_map(describe).collect();
    hot.sort_cold_by_key(|hot| Reverse(hot.recent_bytes));
    hot.truncate(HOT_MAX);
    hot
}
