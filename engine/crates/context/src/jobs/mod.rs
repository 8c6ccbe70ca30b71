//! Runs all background jobs, and owns their retries, their backoff, their log lines, their metric and their problems.
//!
//! A [`Job`] looks for work in *rounds*, and [submits](Jobs::submit) a *task* for each partition or segment that needs
//! some. Other code may submit tasks too. A round and a task each make one attempt, and return an [`Outcome`] or an
//! error.
//!
//! ```text
//! submit ──▶ queued ──▶ running ── Done, Progressed ──▶ forgotten, along with its failure
//!                        ▲   │ an error, or Postponed
//!                        │   ▼
//!                       waiting ── errors for 5 s ──▶ a warning, and a problem in `cluster status`
//! ```
//!
//! *Invariant:* a failure ends only when a later attempt at the same subject succeeds, or finds the work unnecessary.
//! The runner repeats a task whether or not the job submits it again. A job that overlooks a failed partition in its
//! next round, for example because the failed attempt still holds a claim, therefore cannot hide the failure.

mod failure;
mod queue;

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

pub use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};
use walrus_client::protocol::status::FailingRequest;
pub use walrus_client::protocol::status::JobKind;
use walrus_common::level::Level;
use walrus_common::types::{PartitionId, SegmentUid};
use walrus_metadata::state::PartitionInfo;
use walrus_raft::Metadata;

use self::failure::{Failure, Transition};
pub use self::failure::{LASTING, NAMED_MAX};
use self::queue::Queue;

/// How an attempt has ended, unless it has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The work is done, or no longer needed.
    Done,
    /// The work is done, and may have left more. The next round starts as soon as no task is running.
    Progressed,
    /// The work is still needed, but could not start. That neither begins nor ends a failure.
    Postponed,
}

/// Why an attempt has failed, as the operator will read it.
#[derive(Debug)]
pub struct JobError(String);

impl<E: Display> From<E> for JobError {
    fn from(error: E) -> Self {
        JobError(error.to_string())
    }
}

/// The result of one attempt.
pub type JobResult = Result<Outcome, JobError>;

/// What a task works on. A job has at most one task per subject, so two attempts at a subject never overlap.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    Node,
    Partition(PartitionId),
    Segment(SegmentUid),
    /// The damaged records of a segment.
    Damage(SegmentUid),
    /// A partition of a share group.
    Group(PartitionId, String),
    /// The position of an `--oauth-issuer` in the settings.
    Issuer(usize),
    /// The file with that issuer's keys.
    IssuerFile(usize),
}

impl Subject {
    fn partition_id(&self) -> Option<PartitionId> {
        match self {
            Subject::Partition(id) | Subject::Group(id, _) => Some(*id),
            Subject::Segment(uid) | Subject::Damage(uid) => Some(uid.partition_id),
            Subject::Node | Subject::Issuer(_) | Subject::IssuerFile(_) => None,
        }
    }

    fn group(&self) -> Option<&str> {
        if let Subject::Group(_, group) = self { Some(group) } else { None }
    }
}

/// When a job runs.
#[derive(Debug, Clone, Copy)]
pub struct Pace {
    /// The pause before the first round.
    pub delay: Duration,
    /// The pause between two rounds, and the shortest one between two attempts at a task.
    pub interval: Duration,
    /// Maximum number of tasks that run at once.
    pub tasks_max: usize,
}

impl Pace {
    /// Returns a pace that also pauses for `interval` before the first round.
    pub fn every(interval: Duration, tasks_max: usize) -> Self {
        Pace { delay: interval, interval, tasks_max }
    }

    /// Starts the first round at once.
    #[must_use]
    pub fn without_delay(self) -> Self {
        Pace { delay: Duration::ZERO, ..self }
    }
}

/// The part of a background job that finds its work. A shutdown cancels rounds and tasks at any `await`.
pub trait Job: Send {
    fn pace(&self) -> Pace;

    /// Submits a task for each subject that needs work. Work that cannot be divided may be done here instead.
    fn round(&mut self) -> BoxFuture<'_, JobResult>;

    /// Completes if the next round should start before its time.
    fn wanted(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }
}

/// A job without work of its own: other code submits all its tasks.
pub struct OnDemand(pub Pace);

impl Job for OnDemand {
    fn pace(&self) -> Pace {
        self.0
    }

    fn round(&mut self) -> BoxFuture<'_, JobResult> {
        Box::pin(async { Ok(Outcome::Done) })
    }
}

/// What the runner needs to know about the cluster.
pub(crate) trait Cluster: Send + Sync + 'static {
    fn partition_name(&self, id: PartitionId) -> Option<String>;
    fn has_lease(&self) -> bool;
    fn level(&self) -> Level;
}

impl Cluster for Metadata {
    fn partition_name(&self, id: PartitionId) -> Option<String> {
        self.view(|state| state.partition_by_id(id).map(PartitionInfo::name))
    }

    fn has_lease(&self) -> bool {
        self.lease().is_valid()
    }

    fn level(&self) -> Level {
        Metadata::level(self)
    }
}

/// Starts one attempt at a task.
type Work = Arc<dyn Fn() -> BoxFuture<'static, JobResult> + Send + Sync>;

/// The runner of a node's background jobs.
pub struct Jobs {
    cluster: Box<dyn Cluster>,
    /// In the order of [`JobKind::ALL`].
    slots: Vec<Slot>,
}

/// The state of one job. No other lock is taken while one of these is held.
#[derive(Default)]
struct Slot {
    queue: Mutex<Queue>,
    round_failure: Mutex<Failure>,
    submitted: Notify,
    /// Notified when the last running task ends, if one of them has returned [`Outcome::Progressed`].
    progressed: Notify,
    errors: AtomicU64,
    has_injected_fault: AtomicBool,
}

/// Drops a job's tasks when its runner ends. They refer to the node, which would otherwise never be freed.
struct CloseOnDrop<'a>(&'a Slot);

impl Drop for CloseOnDrop<'_> {
    fn drop(&mut self) {
        let _tasks = std::mem::replace(&mut *self.0.queue.lock(), Queue::closed());
    }
}

impl Jobs {
    pub(crate) fn new(cluster: impl Cluster) -> Self {
        Jobs { cluster: Box::new(cluster), slots: JobKind::ALL.iter().map(|_| Slot::default()).collect() }
    }

    fn slot(&self, kind: JobKind) -> &Slot {
        &self.slots[kind as usize]
    }

    /// Has `attempt` called with `input` until it returns [`Outcome::Done`] or [`Outcome::Progressed`]. That can be much
    /// later, so each attempt must check that its work is still needed.
    ///
    /// Replaces an earlier task for the subject, but keeps its failure and its backoff. If that task is running, this
    /// one follows it.
    pub fn submit<I, F>(&self, kind: JobKind, subject: Subject, input: I, attempt: fn(I) -> F)
    where
        I: Clone + Send + Sync + 'static,
        F: Future<Output = JobResult> + Send + 'static,
    {
        let slot = self.slot(kind);
        slot.queue.lock().submit(subject, Arc::new(move || Box::pin(attempt(input.clone()))));
        slot.submitted.notify_one();
    }

    /// Returns true if the subject has a task that has failed or was postponed, and has not ended since.
    pub fn is_retrying(&self, kind: JobKind, subject: &Subject) -> bool {
        self.slot(kind).queue.lock().is_retrying(subject)
    }

    /// Returns true if a task of this job is queued or running.
    pub fn is_busy(&self, kind: JobKind) -> bool {
        self.slot(kind).queue.lock().is_busy()
    }

    /// Returns the number of the job's attempts that have failed since the node started.
    pub fn errors(&self, kind: JobKind) -> u64 {
        self.slot(kind).errors.load(Ordering::Relaxed)
    }

    /// Returns the failures that have lasted for [`LASTING`]. Names at most [`NAMED_MAX`] per job.
    pub fn lasting(&self) -> Vec<FailingRequest> {
        let mut reported = Vec::new();
        for (kind, slot) in JobKind::ALL.iter().zip(&self.slots) {
            // A node of the previous release could not decode the report.
            let is_unknown = *kind == JobKind::Scrub && self.cluster.level() < Level::VERIFIED_COPIES;
            let kind = if is_unknown { &JobKind::Repair } else { kind };
            let (named, others) = slot.queue.lock().lasting(NAMED_MAX);
            let of_round = slot.round_failure.lock().lasting_error().map(|error| (Subject::Node, error.to_owned()));
            reported.extend(of_round.into_iter().chain(named).map(|(subject, error)| FailingRequest {
                partition: self.partition_name(&subject),
                group: subject.group().map(str::to_owned),
                error: Some(error),
                ..FailingRequest::unnamed((*kind).into(), 1)
            }));
            if others > 0 {
                reported.push(FailingRequest::unnamed((*kind).into(), others));
            }
        }
        reported
    }

    /// Makes all attempts of a job fail, or ends that. Only for tests.
    #[doc(hidden)]
    pub fn inject_fault(&self, kind: JobKind, is_on: bool) {
        self.slot(kind).has_injected_fault.store(is_on, Ordering::Relaxed);
    }

    /// Runs a job until the future is dropped.
    pub fn run(&self, kind: JobKind, job: Box<dyn Job>) -> BoxFuture<'_, ()> {
        let close = CloseOnDrop(self.slot(kind));
        let pace = job.pace();
        Box::pin(async move {
            let _close = close;
            tokio::join!(self.run_rounds(kind, job, pace), self.run_tasks(kind, pace));
        })
    }

    async fn run_rounds(&self, kind: JobKind, mut job: Box<dyn Job>, pace: Pace) {
        let slot = self.slot(kind);
        sleep(pace.delay).await;
        loop {
            let result = self.attempt(kind, job.round()).await;
            let transition = slot.round_failure.lock().record(&result);
            self.log(kind, &Subject::Node, transition);
            let backoff = slot.round_failure.lock().backoff(pace.interval);
            match result {
                Ok(Outcome::Progressed) => tokio::task::yield_now().await,
                Ok(Outcome::Done) => tokio::select! {
                    biased;
                    () = sleep(pace.interval) => {}
                    () = job.wanted() => {}
                    () = slot.progressed.notified() => {}
                },
                Ok(Outcome::Postponed) => sleep(pace.interval).await,
                Err(_) => sleep(backoff).await,
            }
        }
    }

    async fn run_tasks(&self, kind: JobKind, pace: Pace) {
        let slot = self.slot(kind);
        let mut running = FuturesUnordered::new();
        let mut has_progressed = false;
        loop {
            // Tasks that end without waiting must not keep this thread from its requests.
            tokio::task::consume_budget().await;
            while running.len() < pace.tasks_max {
                let Some((subject, work)) = slot.queue.lock().start_next() else { break };
                running.push(async move { (self.attempt(kind, work()).await, subject) });
            }
            if running.is_empty() && std::mem::take(&mut has_progressed) {
                slot.progressed.notify_one();
            }
            let retry_at = slot.queue.lock().next_retry().filter(|_| running.len() < pace.tasks_max);
            tokio::select! {
                biased;
                Some((result, subject)) = running.next() => {
                    has_progressed |= matches!(result, Ok(Outcome::Progressed));
                    let transition = slot.queue.lock().finish(&subject, &result, pace.interval);
                    self.log(kind, &subject, transition);
                }
                () = slot.submitted.notified() => {}
                () = sleep_until(retry_at.unwrap_or_else(Instant::now)), if retry_at.is_some() => {}
            }
        }
    }

    async fn attempt(&self, kind: JobKind, work: BoxFuture<'_, JobResult>) -> JobResult {
        let slot = self.slot(kind);
        let result =
            if slot.has_injected_fault.load(Ordering::Relaxed) { Err("injected fault".into()) } else { work.await };
        slot.errors.fetch_add(u64::from(result.is_err()), Ordering::Relaxed);
        // Nearly every job fails on a node without a lease, which is a problem of its own. Reporting each of them would
        // bury that cause, and their backoff would keep the cluster degraded after it has ended. A certificate that
        // cannot be loaded is the exception, because it may be the cause.
        let is_explained = result.is_err() && kind != JobKind::Certificates && !self.cluster.has_lease();
        if is_explained { Ok(Outcome::Postponed) } else { result }
    }

    fn log(&self, kind: JobKind, subject: &Subject, transition: Option<Transition<'_>>) {
        let Some(transition) = transition else { return };
        let job = kind.name();
        let partition = self.partition_name(subject).map(tracing::field::display);
        let group = subject.group();
        match transition {
            Transition::Began(error) => {
                tracing::info!(%job, partition, group, error, "failed to {}; will retry", kind.action());
            }
            Transition::Lasts(error) => tracing::warn!(%job, partition, group, error, "a background job keeps failing"),
            Transition::Ended => tracing::info!(%job, partition, group, "a lasting failure has ended"),
        }
    }

    fn partition_name(&self, subject: &Subject) -> Option<String> {
        self.cluster.partition_name(subject.partition_id()?)
    }
}

#[cfg(test)]
mod tests;
