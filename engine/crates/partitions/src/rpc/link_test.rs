//! Tests whether the link to another node has a given speed.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;
use walrus_common::types::NodeId;

use super::call;
use super::messages::ReplicaRequest;
use crate::Log;

/// The size and the duration of the largest test.
pub(crate) const BYTES_MAX: u64 = 4 << 20;
pub(crate) const TIME_MAX: Duration = Duration::from_secs(1);

/// Sends `bytes` to a node. Fails unless it has received them within the time.
pub(crate) async fn send(log: &Arc<Log>, to: NodeId, bytes: u64, within_ms: u64) -> io::Result<()> {
    // Any request will do that takes no work, because its receiver ignores an attachment.
    let filler = Bytes::from(vec![0; bytes.min(BYTES_MAX) as usize]);
    let limit = Duration::from_millis(within_ms).min(TIME_MAX);
    timeout(limit, call(log, to, ReplicaRequest::Quorum, &filler)).await?.map(drop)
}
