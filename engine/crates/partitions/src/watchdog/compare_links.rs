//! Finds out whether this node's links are much slower than those between other nodes (decision 058).
//!
//! A leader whose streams are full has not failed, and another one would do no better on links of the same speed. Idle
//! links show no speed, so the leader asks for a test: one of its followers must send another node [`FACTOR`] times as
//! much as the leader's streams have carried in the same time.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};
use walrus_common::types::NodeId;

use crate::Log;
use crate::replication::leader::LedSegment;
use crate::rpc::call;
use crate::rpc::link_test::{BYTES_MAX, TIME_MAX, send};
use crate::rpc::messages::{ReplicaRequest, ReplicaResponse};

/// How many times faster the other links must be.
const FACTOR: u64 = 3;
/// The time over which the streams' speed is measured.
const WINDOW: Duration = TIME_MAX;
/// A smaller test could pass within the burst that a traffic shaper allows.
const BYTES_MIN: u64 = 256 << 10;

/// Starts a test on behalf of a segment whose commits are slow, unless there has been one recently.
pub(super) fn start(log: &Arc<Log>, leading: &LedSegment) {
    if !log.link_test.begin() {
        return;
    }

    let mut passed_over = log.context.metadata.unreachable_nodes();
    passed_over.insert(log.context.config.node_id);
    let all: Vec<NodeId> = log.context.metadata.view(|state| state.nodes.keys().copied().collect());
    let followers = leading.replicas.iter().map(|replica| replica.node_id);
    let mut others = followers.chain(all).filter(|node_id| passed_over.insert(*node_id));
    let (Some(from), Some(to)) = (others.next(), others.next()) else { return };

    let is_spare = leading.replicas.iter().all(|replica| replica.node_id != to);

    let log = Arc::clone(log);
    tokio::spawn(async move {
        if let Some(bytes_per_second) = compare(&log, from, to, is_spare).await {
            tracing::warn!(
                bytes_per_second, %from, %to,
                "another link is much faster than that to a follower; giving up the partitions that wait"
            );
            log.link_test.record_outpaced();
        }
    });
}

/// Returns the speed of this node's streams, if the link from the follower `from` to the node `to` is much faster. If `to`
/// is a spare node, the quorum needs that follower, which may be the slow one, so this node's link to `to` counts too.
async fn compare(log: &Arc<Log>, from: NodeId, to: NodeId, is_spare: bool) -> Option<u64> {
    // Count all streams, because they may share the node's only link.
    let before = log.led.sent_bytes();
    sleep(WINDOW).await;
    let sent_bytes = log.led.sent_bytes() - before;

    let wanted_bytes = (FACTOR * sent_bytes).max(BYTES_MIN);
    let bytes = wanted_bytes.min(BYTES_MAX);
    let within_ms = WINDOW.as_millis() as u64 * bytes / wanted_bytes;
    let answer = call(log, from, ReplicaRequest::TestLink { to, bytes, within_ms }, &Bytes::new()).await;
    let is_faster =
        matches!(answer, Ok((ReplicaResponse::Pong, _))) || is_spare && send(log, to, bytes, within_ms).await.is_ok();
    if !is_faster {
        return None;
    }

    // If this node's link has room beside its streams, they wait for the followers' disks, and another leader's would
    // too. A short test is repeated, because one pause of a thread could fail it.
    let began = Instant::now();
    while began.elapsed() < WINDOW {
        if send(log, from, bytes, FACTOR * within_ms).await.is_ok() {
            return None;
        }
        sleep(super::INTERVAL).await;
    }
    Some(sent_bytes)
}
