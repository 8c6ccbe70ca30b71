//! Measures compaction: writes a topic, turns compaction on, and watches the broker's data directory shrink.
//!
//! The size of the directory shows the progress of any broker, and asks nothing of it. Compaction has ended with the
//! last change of that size. Verification then confirms that no overwritten record is left.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use walrus_drivers::{Server, Setup, System};

use super::watch::{WORKER_TIMEOUT, wait_ready};
use super::{MaybeServer, Outcome, Run, row};
use crate::error::{RunError, check_stop};
use crate::host::meter::{Meter, Reading};
use crate::host::proc::Device;
use crate::host::query;
use crate::results::flags::Flag;
use crate::run::worker::Worker;
use walrus_worker::keys::WRITES_PER_KEY;
use walrus_worker::protocol::{Drained, Job, Spec};

/// Interval at which the directory is measured, and so the resolution of the result.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Compaction has ended if the overwritten bytes are gone and the directory has not changed for this long.
const QUIET: Duration = Duration::from_secs(2);
/// Without any change for this long, the broker is not compacting.
const STALLED: Duration = Duration::from_mins(1);
/// The extensions that Kafka and Walrus give to a file that is no longer part of the log.
const DISCARDED: [&str; 2] = ["deleted", "removed"];

impl Run<'_> {
    pub(super) fn measure_compaction(&self, server: &mut MaybeServer, outcome: &mut Outcome) -> Result<(), RunError> {
        let records = self.task.case.backlog_records.expect("the case compacts");
        let bytes = records * self.task.case.keyed_record_bytes();
        let stored_bytes = self.task.case.compacted_stored_bytes().expect("the case compacts");
        // The directory also holds the broker's own files, which are not part of the topic's size.
        let other_bytes = used_bytes(&self.setup.data_dir);
        let topic_mb = || used_bytes(&self.setup.data_dir).saturating_sub(other_bytes) as f64 / 1e6;

        // The kill follows the compaction instead of the writes.
        let written = Run { setup: self.setup.clone(), kill: false, ..*self }.load(server, outcome, true)?;
        let server = server.as_deref_mut().ok_or_else(|| RunError::System("the system has no server".into()))?;
        if written.rejected > 0 || Some(written.bytes) < self.task.load.payload_bytes {
            return Err(RunError::System(format!("only {} records were written before compaction", written.records)));
        }

        let before_mb = topic_mb();
        let (duration, reading) = compact(self.system, &self.setup, server, stored_bytes, self.env.device.as_ref())?;
        let drained = Drained { duration_s: duration.as_secs_f64(), records, bytes, ..Drained::default() };
        self.account(&drained, 0.0, &reading, outcome);
        outcome.summary.size_before_mb = Some(before_mb);
        outcome.summary.size_after_mb = Some(topic_mb());

        if self.kill {
            outcome.summary.flags.add(Flag::Killed);
            server.kill()?;
            server.restart()?;
        }
        let (verification, settled) = self.verify(&written)?;
        row::record_verification(&mut outcome.summary, self.guarantees, &verification, &written.followed);
        settled.map(drop)
    }
}

/// Turns compaction on for a topic that stores at least `bytes` to compact. Returns how long it took, and its cost.
pub(super) fn compact(
    system: &dyn System,
    setup: &Setup,
    server: &dyn Server,
    bytes: u64,
    device: Option<&Device>,
) -> Result<(Duration, Reading), RunError> {
    let spec = Spec {
        system: system.name().to_owned(),
        deployment: system.deployment(),
        setup: setup.clone(),
        job: Job::Compact,
    };
    let mut worker = Worker::spawn(&spec, None)?;
    wait_ready(&worker)?;

    // Every broker starts with its input on the disk and in the page cache.
    query::quiesce(setup)?;
    let mut directory = Shrinking::new(used_bytes(&setup.data_dir), bytes, setup.segment_bytes.unwrap_or(0));
    let meter = Meter::start(vec![worker.process()], Some(server.processes()), device.cloned(), None)?;
    let started = Instant::now();
    worker.send("go")?;
    worker.receive(WORKER_TIMEOUT, "turning compaction on")?;

    let mut last_change = (started.elapsed(), meter.read()?);
    loop {
        check_stop()?;
        if directory.observe(used_bytes(&setup.data_dir)) {
            last_change = (started.elapsed(), meter.read()?);
        }
        let unchanged = started.elapsed().saturating_sub(last_change.0);
        if directory.has_shrunk() && unchanged > QUIET {
            return worker.quit().map(|()| last_change);
        }
        if unchanged > STALLED {
            return Err(RunError::System(format!("compaction made no progress for {STALLED:?}")));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the bytes of data in a directory, without holes and discarded files.
///
/// Kafka gives the indexes of its open segment their full length in advance, which would count against it. Walrus keeps
/// two discarded files for a minute in order to reuse them, and that wait would count as compaction.
fn used_bytes(dir: &Path) -> u64 {
    let used = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(meta) if meta.is_dir() => used_bytes(&entry.path()),
        Ok(_) if entry.path().extension().is_some_and(|extension| DISCARDED.iter().any(|it| extension == *it)) => 0,
        Ok(meta) => meta.len().min(meta.blocks() * 512),
        // The broker has deleted it.
        Err(_) => 0,
    };
    std::fs::read_dir(dir).into_iter().flatten().flatten().map(used).sum()
}

/// Follows the size of a data directory during compaction. All sizes are in bytes.
#[derive(Debug)]
struct Shrinking {
    /// The size at the last change.
    size: u64,
    /// The size below which most of the overwritten records are gone.
    goal: u64,
    /// A smaller change is not compaction: Kafka's metadata log grows all the time.
    step: u64,
}

impl Shrinking {
    fn new(size: u64, compacted: u64, segment: u64) -> Shrinking {
        let overwritten = compacted - compacted / WRITES_PER_KEY;
        Shrinking { size, goal: size.saturating_sub(overwritten - segment), step: segment / 16 }
    }

    /// Returns true if the size has changed.
    fn observe(&mut self, size: u64) -> bool {
        let has_changed = size.abs_diff(self.size) > self.step;
        if has_changed {
            self.size = size;
        }
        has_changed
    }

    fn has_shrunk(&self) -> bool {
        self.size <= self.goal
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holes_and_discarded_files_are_not_part_of_the_size() {
        let dir = tempfile::tempdir().expect("a directory");
        let topic = dir.path().join("topic");
        std::fs::create_dir(&topic).expect("a directory");
        for name in ["1.log", "0.log.deleted", "0.expired.removed"] {
            std::fs::write(topic.join(name), [1; 300]).expect("a file");
        }
        std::fs::File::create(topic.join("index")).and_then(|file| file.set_len(1 << 20)).expect("a sparse file");
        assert_eq!(used_bytes(dir.path()), 300);
    }

    #[test]
    fn only_large_changes_count_and_compaction_is_not_over_while_the_overwritten_bytes_remain() {
        let mut directory = Shrinking::new(20_000, 16_000, 1000);
        let mut observe = |size| (directory.observe(size), directory.has_shrunk());
        assert_eq!(observe(20_010), (false, false));
        assert_eq!(observe(20_500), (true, false), "an output is being written");
        assert_eq!(observe(10_000), (true, false));
        assert_eq!(observe(5600), (true, true));
        assert_eq!(observe(5610), (false, true));
    }
}
