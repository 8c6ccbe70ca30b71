//! Slowly [verifies](crate::verification) all of this node's sealed replicas, so that damage is repaired while another
//! copy is still intact.
//!
//! ```text
//! start ── PAUSE_MIN ──▶ a pass, at the rate of the flag ── nine times as long ──▶ the next pass
//! ```
//! **Invariant:** a pass ends, and visits every segment that was here from its start to its end. It goes from the newest
//! partition to the oldest and from the newest segment to the oldest, so nothing that is written gets ahead of it. Its
//! position outlasts a restart. No time is stored, so a clock that was wrong cannot postpone a pass.
//!
//! The scrubber takes no lock, and writes only a damaged batch that the page cache still has intact. A file that is
//! deleted, replaced or reused while it reads can only cause a report to the repair job, which examines the file again
//! under its lock.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;
use walrus_common::platform::exec;
use walrus_common::token_bucket::TokenBucket;
use walrus_common::types::{PartitionId, SegmentUid};
use walrus_context::jobs::{BoxFuture, Job, JobKind, JobResult, Outcome, Pace, Subject};
use walrus_metadata::state::{Phase, Replica, State};
use walrus_partitions::Log;

use crate::verification::Verification;

/// Interval between the checks of whether a pause has ended.
const INTERVAL: Duration = Duration::from_millis(if cfg!(feature = "sim") { 200 } else { 1_000 });
/// The pause after a pass is this many times as long as the pass, so a small node is checked often and is still idle.
const PAUSE_FACTOR: u32 = 9;
/// The shortest pause, and the one after a start.
const PAUSE_MIN: Duration = Duration::from_secs(if cfg!(feature = "sim") { 1 } else { 60 });
const PAUSE_MAX: Duration = Duration::from_hours(7 * 24);
/// Size of one step, after which the scrubber waits for its rate.
const STEP_BYTES: usize = if cfg!(feature = "sim") { 2 << 10 } else { 1 << 20 };
/// What a step counts as at least. Opening a small file costs more than reading it.
const STEP_BYTES_MIN: usize = 64 << 10;
/// Maximum number of segments that one round looks at in the metadata. If none is here, that counts as a step.
const VISITS_MAX: usize = if cfg!(feature = "sim") { 4 } else { 1024 };
/// The file in the data directory that holds the position. Losing it only restarts the pass, so it needs no fsync.
const POSITION_FILE: &str = "scrub-position";
/// Minimum time between two writes of that file.
const SAVE_INTERVAL: Duration = Duration::from_secs(if cfg!(feature = "sim") { 1 } else { 5 });

/// A pass has visited the segments at and above this partition id and segment number.
type Position = (PartitionId, u64);
const START: Position = (PartitionId(u64::MAX), u64::MAX);

/// The job that scrubs this node's replicas.
pub struct ScrubJob {
    log: Arc<Log>,
    /// `None` if scrubbing is turned off.
    throttle: Option<Arc<TokenBucket>>,
    /// When the current or the next pass starts.
    starts_at: Instant,
    /// `None` during a pause.
    pass: Option<Pass>,
}

struct Pass {
    position: Position,
    saved_at: Instant,
}

/// What a round has found in the metadata.
#[derive(Debug, PartialEq, Eq)]
enum Next {
    Segment(SegmentUid),
    /// No segment down to this position is here.
    Nothing(Position),
    End,
}

impl ScrubJob {
    pub fn new(log: Arc<Log>) -> Self {
        let bytes_per_second = log.context().config.scrub_bytes_per_second;
        let throttle = (bytes_per_second > 0).then(|| Arc::new(TokenBucket::background(bytes_per_second)));
        ScrubJob { log, throttle, starts_at: Instant::now() + PAUSE_MIN, pass: None }
    }

    /// Ends the pause, and makes the next round save its position.
    #[cfg(feature = "testing")]
    pub fn hurry(&mut self) {
        self.starts_at = Instant::now();
        if let Some(pass) = &mut self.pass {
            pass.saved_at -= SAVE_INTERVAL;
        }
    }

    /// Scrubs the next segment of the pass. Returns false if there is none.
    async fn advance(log: &Arc<Log>, throttle: &Arc<TokenBucket>, pass: &mut Pass) -> bool {
        match log.context().metadata.view(|state| next(state, log.local_replica(), pass.position)) {
            Next::End => return false,
            Next::Nothing(position) => {
                throttle.pace(STEP_BYTES).await;
                pass.position = position;
            }
            Next::Segment(uid) => {
                let jobs = &log.context().jobs;
                let subject = Subject::Segment(uid);
                let input = (Arc::clone(log), Arc::clone(throttle), uid);
                // A task repeats a failure until it ends, and makes it a problem. The pass does not wait for that.
                if !jobs.is_retrying(JobKind::Scrub, &subject) && scrub(input.clone()).await.is_err() {
                    jobs.submit(JobKind::Scrub, subject, input, scrub);
                }
                pass.position = (uid.partition_id, uid.position());
            }
        }

        if pass.saved_at.elapsed() >= SAVE_INTERVAL {
            save(log, Some(pass.position)).await;
            pass.saved_at = Instant::now();
        }
        true
    }
}

impl Job for ScrubJob {
    fn pace(&self) -> Pace {
        Pace::every(INTERVAL, 1)
    }

    fn round(&mut self) -> BoxFuture<'_, JobResult> {
        let ScrubJob { log, throttle, starts_at, pass } = self;
        Box::pin(async move {
            let Some(throttle) = throttle else { return Ok(Outcome::Done) };
            // Before the startup cleanup, the metadata may be too old to list this node's segments.
            if Instant::now() < *starts_at || !log.is_cleaned() {
                return Ok(Outcome::Done);
            }
            let current = match pass {
                Some(current) => current,
                None => pass.insert(Pass { position: load(log).await.unwrap_or(START), saved_at: Instant::now() }),
            };
            if ScrubJob::advance(log, throttle, current).await {
                return Ok(Outcome::Progressed);
            }

            save(log, None).await;
            *pass = None;
            *starts_at = Instant::now() + pause_after(starts_at.elapsed());
            log.scrub_counts().passes.fetch_add(1, Ordering::Relaxed);
            Ok(Outcome::Done)
        })
    }
}

fn pause_after(pass: Duration) -> Duration {
    pass.saturating_mul(PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX)
}

/// Looks for the first sealed segment below `position` that lists the replica `me`.
fn next(state: &State, me: &Replica, (partition_id, number): Position) -> Next {
    let below = state.partitions.down_from(partition_id).flat_map(|partition| {
        let segments = &partition.segments;
        let end = segments.partition_point(|info| (partition.id, info.number) < (partition_id, number));
        (0..end).rev().map(move |index| (partition.id, &segments[index]))
    });
    for (visits, (id, info)) in (1..).zip(below) {
        if info.is_sealed() && info.replicas.contains(me) {
            return Next::Segment(info.uid(id));
        }
        if visits == VISITS_MAX {
            return Next::Nothing((id, info.number));
        }
    }
    Next::End
}

/// Verifies the local replica of a segment, unless it is gone, or the repair job has yet to complete it.
async fn scrub((log, throttle, uid): (Arc<Log>, Arc<TokenBucket>, SegmentUid)) -> JobResult {
    let me = log.context().config.node_id;
    let current = || {
        let info = log.context().metadata.view(|state| state.segment(uid).cloned())?;
        let Phase::Sealed { count, .. } = info.phase else { return None };
        let partition = log.partitions().by_id(uid.partition_id)?;
        let has_all = partition.segment(uid)?.local_end() >= count;
        let is_lagging = info.incomplete.contains(&me) || log.incomplete_segments().contains(uid);
        (has_all && !is_lagging && log.replicas().is_named(&info.replicas)).then_some((partition, info))
    };
    let Some((partition, info)) = current() else {
        throttle.pace(STEP_BYTES_MIN).await;
        return Ok(Outcome::Done);
    };

    let counts = log.scrub_counts();
    let mut verification = Verification::new(&log, &partition, &info, me);
    while !verification.is_done() {
        let verified = verification.step(STEP_BYTES).await;
        let bytes = verified.as_ref().map_or(0, |bytes| *bytes);
        counts.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        counts.damaged.fetch_add(std::mem::take(&mut verification.damaged), Ordering::Relaxed);
        throttle.pace(bytes.max(STEP_BYTES_MIN)).await;
        match verified {
            Ok(_) => {}
            Err(_) if current().is_none() => break,
            Err(error) => return Err(format!("segment {uid}: {error}").into()),
        }
    }
    Ok(Outcome::Done)
}

fn position_path(log: &Log) -> PathBuf {
    log.context().config.data_dir.join(POSITION_FILE)
}

/// Returns the position of the pass that an earlier process has not finished.
async fn load(log: &Log) -> Option<Position> {
    let path = position_path(log);
    let text = exec::spawn_blocking(move || fs::read_to_string(path)).await.ok()?.ok()?;
    let (partition_id, number) = text.strip_suffix('\n')?.split_once(' ')?;
    Some((PartitionId(partition_id.parse().ok()?), number.parse().ok()?))
}

/// Stores the position, or that no pass is in progress. A failure only repeats work, and must not stop the pass.
async fn save(log: &Log, position: Option<Position>) {
    let path = position_path(log);
    let store = move || match position {
        Some((PartitionId(id), number)) => {
            let next = path.with_extension("next");
            fs::write(&next, format!("{id} {number}\n")).and_then(|()| fs::rename(next, path))
        }
        None if path.exists() => fs::remove_file(path),
        None => Ok(()),
    };
    if let Ok(Err(error)) = exec::spawn_blocking(store).await {
        tracing::debug!(%error, "failed to store the scrubber's position");
    }
}

#[cfg(test)]
mod tests {
    use walrus_metadata::state::fixtures::{cluster_in_racks, create_topic, replica, seal_on};

    use super::*;

    #[test]
    fn the_pause_grows_with_the_pass_within_limits() {
        let pauses = [0, 100, 1_000_000].map(|seconds| pause_after(Duration::from_secs(seconds)));
        assert_eq!(pauses, [PAUSE_MIN, Duration::from_mins(15), PAUSE_MAX]);
    }

    #[test]
    fn a_round_looks_at_few_segments_and_a_pass_ends_although_the_log_grows() {
        let mut state = cluster_in_racks(&[""; 2]);
        state.apply(&create_topic("t", 1));
        let id = state.named("t").id;
        let mut holders: Vec<&[u64]> = vec![&[2][..]; VISITS_MAX + 1];
        holders[0] = &[1];
        seal_on(&mut state, "t", &holders, 10);
        let me = replica(1);
        let Next::Nothing(position) = next(&state, &me, START) else { panic!("the round has gone too far") };

        holders.push(&[1]);
        seal_on(&mut state, "t", &holders, 10);
        assert_eq!(next(&state, &me, position), Next::Segment(SegmentUid { partition_id: id, number: 1 }));
        assert_eq!(next(&state, &me, (id, 1)), Next::End);
    }
}
