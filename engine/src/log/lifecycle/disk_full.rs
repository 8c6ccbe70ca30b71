//! A disk that takes no records: topics that this node leads refuse them, with the reason, until it does.
//!
//! The segment whose write has failed is sealed, and the next one opened, once; nothing is written to that
//! before a trial has shown that it can be. So writes that are refused change no metadata, however
//! many there are. Where other nodes can store, the Raft leader gives them the topics meanwhile
//! (`metadata/leader.rs`).

use std::sync::Arc;
use std::time::Duration;

use walrus_common::platform::exec;
use walrus_store::Segment;

use crate::log::Log;
use crate::log::partition::{AppendState, Chain};

/// How often it is looked whether a disk that takes nothing is to be tried again.
const LOOK: Duration = Duration::from_millis(200);

/// Runs until the broker stops.
pub async fn run(log: Arc<Log>) {
    let stopping = log.shutdown.stopping();
    tokio::pin!(stopping);
    loop {
        tokio::select! {
            () = tokio::time::sleep(LOOK) => {}
            () = &mut stopping => return,
        }
        try_again(&log).await;
    }
}

/// If the disk takes no records, and it is time for it, tries whether it does by now.
pub async fn try_again(log: &Arc<Log>) {
    if log.store.health().refusal().is_none() {
        return;
    }
    let store = log.store.clone();
    // A panic was printed; the next look tries again.
    if exec::spawn_blocking(move || store.try_again()).await.unwrap_or(false) {
        tracing::info!("the disk takes records again");
        resume(log);
    }
}

/// In the change that lets a topic's records in, or stops them: if the disk takes none, nor does the topic.
pub fn refuse_if_the_disk_does(log: &Log, chain: &mut Chain) {
    let rejection = log.store.health().refusal();
    chain.waits_for_disk = rejection.is_some();
    if let Some(error) = rejection {
        chain.writing = AppendState::Refusing(error.into());
    }
}

fn resume(log: &Log) {
    for topic in log.partitions.all() {
        if !topic.chain().waits_for_disk {
            continue;
        }
        topic.change(|chain| {
            if std::mem::take(&mut chain.waits_for_disk) && matches!(chain.writing, AppendState::Refusing(_)) {
                // The segment that has failed takes nothing more; the next one is on its way.
                let is_open = chain.last().segment.as_ref().is_some_and(Segment::is_open);
                chain.writing = if is_open { AppendState::Open } else { AppendState::RollingOver };
            }
        });
    }
}
