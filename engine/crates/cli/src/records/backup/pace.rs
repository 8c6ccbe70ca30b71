//! Keeps a restore from writing faster than the cluster offloads, which would fill disks that are smaller than the topic.

use std::time::{Duration, Instant};

use serde::Deserialize;
use walrus_client::Client;
use walrus_common::types::partition_name;
use walrus_metadata::state::TopicConfig;

use super::Progress;
use crate::failure::Failure;

/// Number of bytes between two checks. An idle node looks for sealed segments only every ten seconds, so a shorter
/// distance would slow the restore down.
const CHECK_BYTES: usize = 1 << 30;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A shorter wait is not reported.
const QUIET_WAIT: Duration = Duration::from_secs(30);

/// The fields of `STATE` that show how far a partition is offloaded.
#[derive(Deserialize)]
struct State {
    first_offset: u64,
    last_sealed_entry_offset: u64,
    remote: Option<Remote>,
    settings: TopicConfig,
}

#[derive(Deserialize)]
struct Remote {
    next_offset: u64,
}

/// Waits at each check until the segments are offloaded that were sealed at the previous one.
pub(super) struct Pace<'a> {
    topic: &'a str,
    /// Number of bytes since the last check.
    bytes: usize,
    /// The partition that was being written at the last check, and the end of its sealed segments.
    sealed: Option<(i32, u64)>,
}

impl<'a> Pace<'a> {
    pub(super) fn new(topic: &'a str) -> Self {
        Pace { topic, bytes: 0, sealed: None }
    }

    /// Counts bytes that were written to `partition`. Fails only if the user interrupts the wait.
    pub(super) fn add(&mut self, partition: i32, bytes: usize, progress: &Progress<'_>) -> Result<(), Failure> {
        self.bytes += bytes;
        if self.bytes < CHECK_BYTES {
            return Ok(());
        }
        self.bytes = 0;
        let mut quiet_since = Some(Instant::now());
        while self.sealed.is_some_and(|(partition, end)| self.is_behind(partition, end, progress)) {
            if quiet_since.take_if(|since| since.elapsed() > QUIET_WAIT).is_some() {
                let note =
                    format!("waiting for the cluster to offload `{}`; `cluster status` shows problems", self.topic);
                progress.note(&note);
            }
            std::thread::sleep(POLL_INTERVAL);
            progress.advance(0)?;
        }
        self.sealed = self.state(partition, progress).map(|state| (partition, state.last_sealed_entry_offset));
        Ok(())
    }

    fn is_behind(&self, partition: i32, end: u64, progress: &Progress<'_>) -> bool {
        self.state(partition, progress).is_some_and(|State { first_offset, remote, settings, .. }| {
            let evicts = settings.tiering().is_some() && !settings.has_compact_policy();
            evicts && remote.map_or(0, |remote| remote.next_offset).max(first_offset) < end
        })
    }

    /// Returns `None` if the request fails. The next append reports an outage that lasts.
    fn state(&self, partition: i32, progress: &Progress<'_>) -> Option<State> {
        let mut client = Client::with_config(progress.config().clone()).ok()?;
        serde_json::from_str(client.state(&partition_name(self.topic, partition as u32)).ok()?).ok()
    }
}
