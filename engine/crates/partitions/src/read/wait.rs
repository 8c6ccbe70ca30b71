//! Waits for the records that a read did not find.

use std::sync::Arc;
use std::time::Duration;

use walrus_common::types::Offset;

use super::Isolation;
use super::last_stable::last_stable_offset;
use crate::Log;
use crate::partition::{Chain, Partition, Route};

/// Pause after indexes have failed to load, before a waiting consumer tries again.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Waits until a read at `offset` may return a record, or the partition has changed. Call it after an empty read.
pub async fn wait_readable(log: &Arc<Log>, partition: &Arc<Partition>, offset: Offset, isolation: Isolation) {
    // If the partition becomes transactional during `wait_past`, that takes a rollover, which ends the wait. The
    // caller's next wait then takes the first branch.
    if isolation == Isolation::ReadCommitted && partition.is_transactional() {
        Box::pin(wait_stable_past(log, partition, offset)).await;
    } else {
        wait_past(partition, offset).await;
    }
}

/// Waits until the last stable offset is past `offset` and a record is readable there, or another node leads.
async fn wait_stable_past(log: &Arc<Log>, partition: &Arc<Partition>, offset: Offset) {
    loop {
        // Read these first, so that no later change is missed.
        let (end, id) = {
            let chain = partition.chain();
            (chain.last().end_offset(), chain.id())
        };
        let Ok(stable) = last_stable_offset(log, partition).await else {
            return tokio::time::sleep(RETRY_DELAY).await;
        };
        if stable.min(end) > offset || !matches!(partition.route(), Route::Here | Route::Wait) {
            return;
        }
        // A deletion or a loss can move the last stable offset without a new record.
        let has_changed = |chain: &Chain| (chain.id() != id).then_some(());
        tokio::select! {
            () = wait_past(partition, end) => {}
            () = partition.wait_for(has_changed) => {}
        }
    }
}

/// Waits until a record is readable at `offset`, the current high watermark, or the chain changes.
pub(super) async fn wait_past(partition: &Partition, offset: Offset) {
    let (segment, wanted, number) = {
        let chain = partition.chain();
        let last = chain.last();
        (last.segment.clone(), offset.since(last.base_offset), last.number)
    };
    let is_open = segment.is_some();
    let rolled = partition.wait_for(|chain| {
        let moved = chain.last().number != number
            || chain.last().segment.is_some() != is_open
            || chain.last().end_offset() > offset
            || !matches!(chain.route(), Route::Here | Route::Wait);
        moved.then_some(())
    });
    let stored = async {
        match segment {
            Some(segment) => {
                segment.readable(wanted).await;
                if segment.readable_end() <= wanted {
                    // The segment ended before this offset, so wait for the rollover.
                    std::future::pending::<()>().await;
                }
            }
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        () = rolled => {}
        () = stored => {}
    }
}
