//! The tasks of one job, and the order in which they run.
//!
//! *Invariant:* a task is in `queued` exactly if its state is `Queued`, and in `waiting` exactly if it is `Waiting`.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::failure::{Failure, Transition};
use super::{JobResult, Outcome, Subject, Work};

#[derive(Default)]
pub(super) struct Queue {
    tasks: BTreeMap<Subject, Task>,
    queued: VecDeque<Subject>,
    waiting: BTreeSet<(Instant, Subject)>,
    running_retries: usize,
    /// The task that started last came from `queued`.
    is_turn_of_retry: bool,
    is_closed: bool,
}

struct Task {
    work: Work,
    state: State,
    failure: Failure,
    /// The last attempt has failed or was postponed.
    is_retrying: bool,
}

#[derive(Clone, Copy)]
enum State {
    Queued,
    Running { is_resubmitted: bool },
    Waiting { until: Instant, has_failed: bool },
}

impl Queue {
    /// Returns a queue that ignores all tasks.
    pub(super) fn closed() -> Self {
        Queue { is_closed: true, ..Queue::default() }
    }

    pub(super) fn submit(&mut self, subject: Subject, work: Work) {
        let task = match self.tasks.entry(subject.clone()) {
            Entry::Vacant(_) if self.is_closed => return,
            Entry::Vacant(entry) => {
                entry.insert(Task { work, state: State::Queued, failure: Failure::default(), is_retrying: false });
                return self.queued.push_back(subject);
            }
            Entry::Occupied(entry) => entry.into_mut(),
        };
        task.work = work;
        match task.state {
            State::Running { .. } => task.state = State::Running { is_resubmitted: true },
            // The job has seen that the postponed work can start now.
            State::Waiting { until, has_failed: false } => {
                self.waiting.remove(&(until, subject.clone()));
                task.state = State::Queued;
                self.queued.push_back(subject);
            }
            State::Queued | State::Waiting { .. } => {}
        }
    }

    /// Returns the next task to run, if one is due.
    ///
    /// While new tasks are queued, retries get every second turn, and only one of them runs at a time. Hundreds may keep
    /// failing after a timeout, and would otherwise hold up the rest. With no turn at all, a busy job would never learn
    /// that a failure has ended.
    pub(super) fn start_next(&mut self) -> Option<(Subject, Work)> {
        let may_retry = self.queued.is_empty() || self.is_turn_of_retry && self.running_retries == 0;
        let retries = may_retry && self.next_retry().is_some_and(|at| at <= Instant::now());
        let subject = if retries { self.waiting.pop_first()?.1 } else { self.queued.pop_front()? };
        self.is_turn_of_retry = !retries;
        let task = self.tasks.get_mut(&subject).expect("a listed task exists");
        task.state = State::Running { is_resubmitted: false };
        self.running_retries += usize::from(task.is_retrying);
        Some((subject, Arc::clone(&task.work)))
    }

    pub(super) fn finish<'a>(
        &mut self,
        subject: &Subject,
        result: &'a JobResult,
        interval: Duration,
    ) -> Option<Transition<'a>> {
        let task = self.tasks.get_mut(subject).expect("a running task exists");
        let State::Running { is_resubmitted } = task.state else { unreachable!("only a running task finishes") };
        self.running_retries -= usize::from(task.is_retrying);
        task.is_retrying = matches!(result, Err(_) | Ok(Outcome::Postponed));
        let transition = task.failure.record(result);
        if task.is_retrying {
            let has_failed = result.is_err();
            let until = Instant::now() + if has_failed { task.failure.backoff(interval) } else { interval };
            task.state = State::Waiting { until, has_failed };
            self.waiting.insert((until, subject.clone()));
        } else if is_resubmitted {
            task.state = State::Queued;
            self.queued.push_back(subject.clone());
        } else {
            self.tasks.remove(subject);
        }
        transition
    }

    pub(super) fn next_retry(&self) -> Option<Instant> {
        self.waiting.first().map(|(at, _)| *at)
    }

    pub(super) fn is_retrying(&self, subject: &Subject) -> bool {
        self.tasks.get(subject).is_some_and(|task| task.is_retrying)
    }

    pub(super) fn is_busy(&self) -> bool {
        self.tasks.len() > self.waiting.len()
    }

    /// Returns the first `named_max` lasting failures with their errors, and the number of the others.
    pub(super) fn lasting(&self, named_max: usize) -> (Vec<(Subject, String)>, u64) {
        let mut lasting =
            self.tasks.iter().filter_map(|(subject, task)| Some((subject, task.failure.lasting_error()?)));
        let named = lasting.by_ref().take(named_max).map(|(subject, error)| (subject.clone(), error.to_owned()));
        (named.collect(), lasting.count() as u64)
    }
}
