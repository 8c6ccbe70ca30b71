//! The threads that drive the [committer](crate::write::commit). Beside io_uring they get only the jobs that a ring
//! cannot do. They are started when none is free, so a node has as many as its disk keeps waiting.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock, Weak};
use std::thread::{self, JoinHandle};
use std::time::Instant;

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::eventfd::EventFd;
use crate::Shared;
use crate::write::commit::{Job, ROUNDS_MAX, WRITES_MAX};

/// Enough for all jobs that the committer has in flight, so that a round never waits for a thread.
const THREADS_MAX: usize = WRITES_MAX + ROUNDS_MAX + 8;

/// Wakes whichever thread polls the committer.
#[derive(Debug, Default)]
pub(crate) struct Driver {
    shared: OnceLock<Weak<Shared>>,
    /// Wakes the io_uring thread, which sleeps in the kernel.
    event_fd: OnceLock<EventFd>,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// The committer may have jobs.
    has_news: bool,
    /// When it will have one in any case.
    due: Option<Instant>,
    ring: Ring,
    /// Jobs that wait for a worker.
    jobs: VecDeque<Job>,
    /// Number of workers that will look at this state without being woken, and without waiting for the device.
    awake: usize,
    threads: Vec<JoinHandle<()>>,
    is_stopping: bool,
    has_stopped: bool,
}

/// The state of the io_uring thread. While there is one, only it polls.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "only io_uring needs it"))]
enum Ring {
    #[default]
    None,
    Awake,
    Asleep,
}

impl Driver {
    /// Starts the first worker, so that there is one even if no further thread can be started.
    pub(super) fn start(&self, shared: &Arc<Shared>) -> std::io::Result<()> {
        self.shared.get_or_init(|| Arc::downgrade(shared));
        spawn(Arc::clone(shared), &mut self.state.lock())
    }

    /// Has the committer polled.
    pub(crate) fn wake(&self) {
        let mut state = self.state.lock();
        if std::mem::replace(&mut state.has_news, true) {
            return;
        }
        match state.ring {
            Ring::None => self.keep_one_awake(&mut state),
            Ring::Awake => {}
            Ring::Asleep => {
                drop(state);
                self.event_fd.get().into_iter().for_each(EventFd::notify);
            }
        }
    }

    pub(crate) fn name(&self) -> &'static str {
        if self.state.lock().ring == Ring::None { "blocking" } else { "io_uring" }
    }

    /// Makes the threads exit once the committer is idle.
    pub(crate) fn stop(&self) {
        self.state.lock().is_stopping = true;
        self.wake();
    }

    /// Waits for the workers to exit. Returns false if one has panicked.
    pub(super) fn join(&self) -> bool {
        std::iter::from_fn(|| self.state.lock().threads.pop()).all(|thread| thread.join().is_ok())
    }

    fn keep_one_awake(&self, state: &mut State) {
        if state.awake > 0 || state.has_stopped {
            return;
        }
        if self.changed.notify_one() {
            state.awake += 1;
        } else if state.threads.len() < THREADS_MAX
            && let Some(shared) = self.shared.get().and_then(Weak::upgrade)
        {
            // The work then waits for one of the other threads.
            let _ = spawn(shared, state);
        }
    }

    fn work(&self, shared: &Shared) {
        let mut state = self.state.lock();
        while !state.has_stopped {
            let polls = state.ring == Ring::None;
            if let Some(job) = state.jobs.pop_front() {
                state.awake -= 1;
                if !state.jobs.is_empty() || polls && (state.has_news || state.due.is_some()) {
                    self.keep_one_awake(&mut state);
                }
                let result = MutexGuard::unlocked(&mut state, || job.run(shared));
                state.awake += 1;
                MutexGuard::unlocked(&mut state, || shared.committer.finish(shared, job, result));
            } else if polls && (state.has_news || state.due.is_some_and(|due| due <= Instant::now())) {
                state.has_news = false;
                let (jobs, due) = MutexGuard::unlocked(&mut state, || shared.committer.poll(shared));
                state.jobs.extend(jobs);
                state.due = due.map(tokio::time::Instant::into_std);
                if state.is_stopping && MutexGuard::unlocked(&mut state, || shared.committer.is_idle()) {
                    state.has_stopped = true;
                    self.changed.notify_all();
                }
            } else {
                self.sleep(&mut state);
            }
        }
    }

    fn sleep(&self, state: &mut MutexGuard<'_, State>) {
        state.awake -= 1;
        match state.due {
            // A thread that notifies this one counts it as awake.
            Some(due) => state.awake += usize::from(self.changed.wait_until(state, due).timed_out()),
            None => self.changed.wait(state),
        }
    }
}

#[cfg(target_os = "linux")]
impl Driver {
    /// Leaves the polling to an io_uring thread. Returns the descriptor that wakes it.
    pub(super) fn open_ring(&self, event_fd: EventFd) -> i32 {
        self.state.lock().ring = Ring::Awake;
        self.event_fd.get_or_init(|| event_fd).fd()
    }

    /// Gives the polling back to the workers.
    pub(super) fn close_ring(&self) {
        let mut state = self.state.lock();
        state.ring = Ring::None;
        state.has_news = true;
        self.keep_one_awake(&mut state);
    }

    /// Records that the io_uring thread is about to poll. Returns true if the store is stopping.
    pub(super) fn ring_polls(&self) -> bool {
        let mut state = self.state.lock();
        state.has_news = false;
        state.is_stopping
    }

    /// Records whether the io_uring thread wants to sleep. Returns true if it may.
    pub(super) fn ring_sleeps(&self, wants_to: bool) -> bool {
        let mut state = self.state.lock();
        let sleeps = wants_to && !state.has_news;
        state.ring = if sleeps { Ring::Asleep } else { Ring::Awake };
        sleeps
    }

    /// Has a worker do the job.
    pub(super) fn hand_over(&self, job: Job) {
        let mut state = self.state.lock();
        state.jobs.push_back(job);
        self.keep_one_awake(&mut state);
    }
}

fn spawn(shared: Arc<Shared>, state: &mut State) -> std::io::Result<()> {
    state.threads.push(thread::Builder::new().name("walrus-commit".into()).spawn(move || shared.driver.work(&shared))?);
    state.awake += 1;
    Ok(())
}
