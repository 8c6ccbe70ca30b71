//! Describes the local replicas for other nodes, which compute the ISR and the load from these reports.

use std::sync::Arc;

use walrus_metadata::state::segment_spec;
use walrus_store::Segment;

use super::messages::{LedPartition, NodeReport};
use crate::log::Log;
use crate::log::partition::Partition;
use crate::log::partition::transactions::try_last_stable_offset;

/// Returns this node's report.
pub fn report(log: &Log) -> NodeReport {
    let describe = |partition: &Arc<Partition>| {
        let uid = partition.segment_uid();
        let lagging = log.led.get(uid).map(|(segment, leading)| leading.lagging(&segment)).unwrap_or_default();
        let average = |open: Segment| segment_spec::record_bytes(open.size_bytes()).checked_div(open.local_end());
        let record_bytes = partition.led_segment().and_then(average).unwrap_or(0);
        let high_watermark = partition.offsets().high_watermark;
        let stable = partition.is_transactional().then(|| try_last_stable_offset(partition)).flatten();
        let last_stable_offset = stable.map(|stable| stable.min(high_watermark));
        LedPartition { uid, high_watermark, last_stable_offset, record_bytes, lagging }
    };
    NodeReport {
        incarnation_id: log.context.metadata.incarnation_id(),
        is_stopping: log.context.shutdown.is_leaving(),
        lagging: log.context.metadata.view(|state| log.catching_up.lagging_partitions(state, &log.replicas.me)),
        led: log.partitions.all().iter().filter(|partition| partition.is_led_here()).map(describe).collect(),
    }
}
