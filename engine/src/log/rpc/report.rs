//! Describes the local replicas for other nodes, which compute the ISR from these reports.

use std::sync::Arc;

use super::messages::{LedPartition, NodeReport};
use crate::log::Log;
use crate::log::partition::Partition;

/// Returns this node's report.
pub fn report(log: &Log) -> NodeReport {
    let describe = |partition: &Arc<Partition>| {
        let uid = partition.segment_uid();
        let lagging = log.led.get(uid).map(|(segment, leading)| leading.lagging(&segment)).unwrap_or_default();
        LedPartition { uid, high_watermark: partition.acknowledged_bounds().1, lagging }
    };
    NodeReport {
        incarnation_id: log.metadata.incarnation_id(),
        lagging: log.metadata.view(|state| log.backlog.lagging_partitions(state, &log.replicas.me)),
        led: log.partitions.all().iter().filter(|partition| partition.is_led_here()).map(describe).collect(),
    }
}
