//! Records the space on this node's disk in the metadata, where [placement](walrus_metadata::placement) reads it.

use std::sync::Arc;
use std::time::Duration;

use walrus_common::disk_space::DiskSpace;
use walrus_common::platform::exec;
use walrus_context::jobs::{BoxFuture, Job, JobResult, Outcome, Pace};
use walrus_metadata::state::{Command, Incarnation, State};
use walrus_partitions::Log;

const INTERVAL: Duration = Duration::from_secs(1);

/// The job that reports the space whenever the last report is [outdated](DiskSpace::outdates).
pub struct SpaceReportJob {
    log: Arc<Log>,
}

impl SpaceReportJob {
    pub fn new(log: Arc<Log>) -> Self {
        SpaceReportJob { log }
    }
}

impl Job for SpaceReportJob {
    fn pace(&self) -> Pace {
        Pace::every(INTERVAL, 1)
    }

    fn round(&mut self) -> BoxFuture<'_, JobResult> {
        Box::pin(async move {
            let context = self.log.context();
            let node_id = context.config.node_id;
            if context.metadata.view(|state| state.nodes.len() <= 1) {
                return Ok(Outcome::Done);
            }
            // A proposal would wait for a majority that may not come.
            if !context.lease.is_valid() {
                return Ok(Outcome::Postponed);
            }

            let log = Arc::clone(&self.log);
            let Some(space) = exec::spawn_blocking(move || disk_space(&log)).await? else { return Ok(Outcome::Done) };
            let is_news = |state: &State| state.spaces.get(&node_id).is_none_or(|known| space.outdates(*known));
            if context.metadata.view(is_news) {
                let by = Incarnation { node_id, incarnation_id: context.metadata.incarnation_id() };
                context.metadata.propose(Command::ReportSpace { by, space }).await?;
            }
            Ok(Outcome::Done)
        })
    }
}

/// Measures this node's disk. Returns `None` if its file system reports no size.
#[cfg_attr(feature = "sim", expect(clippy::unnecessary_wraps))]
pub(crate) fn disk_space(log: &Log) -> Option<DiskSpace> {
    if log.context().config.claims_empty_disk {
        return Some(DiskSpace { total_bytes: 1 << 40, free_bytes: 1 << 40 });
    }

    // The simulation keeps its files on a real file system, whose free space would make no two runs alike.
    #[cfg(feature = "sim")]
    let space = walrus_common::sim::pressure::space(log.context().config.node_id);
    #[cfg(not(feature = "sim"))]
    let space = log.store().disk_space()?;

    // A disk can reject writes although it has space, as when it lacks inodes. No node must wait for it to take a copy.
    let is_blocked = log.store().health().write_error().is_some();
    Some(if is_blocked { DiskSpace { free_bytes: 0, ..space } } else { space })
}
