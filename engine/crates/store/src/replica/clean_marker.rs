//! What this node can still swear to after a crash of the machine: that a copy in the page-cache tier
//! has lost nothing, because all of it was on the device and nothing had been appended since.
//!
//! ```text
//!   written ─▶ flushed ─▶ nothing written until the next flush ─▶ settled: on record in `fences`
//!      ▲                                                              │ first append
//!      └───────── taken off the record, with one flush for all ◀──────┘ that wake together
//! ```
//! So an idle topic costs one small write when it comes to rest and one when it wakes up; a busy one none.
//! A copy that never had a record settles too, at 0: nobody may take it for one that has lost some.
//! A lock is held from the look at a segment until it is on record, so that the two never overtake each other.

use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
#[cfg(not(feature = "sim"))]
use std::thread::{self, JoinHandle};

use walrus_common::platform::lock::lock;
use walrus_common::types::{Durability, SegmentUid};

use super::fences::Known;
use crate::segment::Inner;
use crate::write::group_commit::{Write, prepare};
use crate::{Shared, StoreError};

/// Segments that come to rest or wake up.
#[derive(Debug, Default)]
pub(crate) struct Settling {
    /// Flushed by the last regular flush, or opened since: idle if nothing was written by the next one.
    resting: Mutex<Vec<Arc<Inner>>>,
    /// Held by whoever puts segments on record as settled, or takes them off it.
    order: Mutex<()>,
    queue: Mutex<Queue>,
    arrived: Condvar,
}

#[derive(Debug, Default)]
struct Queue {
    idle: Vec<Arc<Inner>>,
    /// In doubt for no reason: their leader opened them just now.
    fresh: Vec<Arc<Inner>>,
    waking: Vec<Arc<Inner>>,
    stopping: bool,
}

impl Queue {
    #[cfg(not(feature = "sim"))]
    fn is_empty(&self) -> bool {
        self.idle.is_empty() && self.fresh.is_empty() && self.waking.is_empty()
    }
}

impl Settling {
    /// Until this is dropped, nothing that is marked as settled begins to be written.
    pub(crate) fn in_order(&self) -> MutexGuard<'_, ()> {
        lock(&self.order)
    }

    /// A segment was opened, and nobody may ever write to it.
    pub(crate) fn watch(&self, segment: &Arc<Inner>) {
        lock(&self.resting).push(Arc::clone(segment));
    }

    /// These were flushed just now. Those of the last time that were not written to since are idle.
    pub(crate) fn flushed(&self, shared: &Shared, segments: Vec<Arc<Inner>>) {
        let mut idle = std::mem::replace(&mut *lock(&self.resting), segments);
        idle.retain(|segment| !lock(&segment.state).dirty);
        self.rest(shared, idle);
    }

    /// These are idle, as far as anybody can tell.
    pub(crate) fn rest(&self, shared: &Shared, mut idle: Vec<Arc<Inner>>) {
        idle.retain(|segment| segment.spec.durability == Durability::PageCache);
        if idle.is_empty() {
            return;
        }
        if cfg!(feature = "sim") {
            return settle(shared, &idle);
        }
        lock(&self.queue).idle.append(&mut idle);
        self.arrived.notify_one();
    }

    /// What is on record of this copy is older than the segment, which was opened just now.
    pub(crate) fn renew(&self, shared: &Shared, fresh: &Arc<Inner>) {
        if cfg!(feature = "sim") {
            return settle_fresh(shared, std::slice::from_ref(fresh));
        }
        lock(&self.queue).fresh.push(Arc::clone(fresh));
        self.arrived.notify_one();
    }

    /// Ends the thread once everything that came before is done.
    #[cfg(not(feature = "sim"))]
    pub(crate) fn stop(&self) {
        lock(&self.queue).stopping = true;
        self.arrived.notify_one();
    }
}

/// A settled segment, marked as being written, has something to write. It comes back through the queue of
/// the writers; in the simulation, and while the store stops, nobody else could do it, so it is done here.
pub(crate) fn wake(segment: Arc<Inner>) -> Option<Write> {
    let settling = &segment.shared.settling;
    let mut queue = lock(&settling.queue);
    if !cfg!(feature = "sim") && !queue.stopping {
        queue.waking.push(Arc::clone(&segment));
        settling.arrived.notify_one();
        return None;
    }
    drop(queue);
    unsettle(&segment.shared, std::slice::from_ref(&segment)).then(|| prepare(segment)).flatten()
}

/// Starts the thread.
#[cfg(not(feature = "sim"))]
pub(crate) fn start(shared: &Arc<Shared>) -> io::Result<JoinHandle<()>> {
    let shared = Arc::clone(shared);
    thread::Builder::new().name("walrus-settling".into()).spawn(move || run(&shared))
}

#[cfg(not(feature = "sim"))]
fn run(shared: &Shared) {
    loop {
        let mut queue = lock(&shared.settling.queue);
        while queue.is_empty() && !queue.stopping {
            queue = shared.settling.arrived.wait(queue).unwrap_or_else(std::sync::PoisonError::into_inner);
        }
        if queue.is_empty() {
            return;
        }
        let Queue { idle, fresh, waking, .. } = &mut *queue;
        let [idle, fresh, waking] = [idle, fresh, waking].map(std::mem::take);
        drop(queue);
        // Somebody waits for these.
        if unsettle(shared, &waking) {
            for segment in waking {
                lock(&segment.state).queued = true;
                shared.queue.push(segment);
            }
        }
        settle_fresh(shared, &fresh);
        settle(shared, &idle);
    }
}

/// Puts on record what is at rest, unless it is in doubt.
fn settle(shared: &Shared, idle: &[Arc<Inner>]) {
    let _in_order = shared.settling.in_order();
    let whole = idle.iter().filter(|segment| shared.fences.is_known(segment.spec.uid, true));
    let at_rest: Vec<(SegmentUid, u64)> =
        whole.filter_map(|segment| Some((segment.spec.uid, mark_at_rest(segment)?))).collect();
    warn_of(shared.fences.settle(&at_rest));
}

/// Puts on record that these are empty and always were, unless somebody writes to them already.
fn settle_fresh(shared: &Shared, fresh: &[Arc<Inner>]) {
    let _in_order = shared.settling.in_order();
    let empty = fresh.iter().filter(|segment| lock(&segment.state).next_index == 0);
    let at_rest: Vec<(SegmentUid, Known)> = empty
        .filter(|segment| mark_at_rest(segment) == Some(0))
        .map(|segment| (segment.spec.uid, Known::Settled))
        .collect();
    warn_of(shared.fences.know(&at_rest));
}

/// Is the copy marked as settled without a record, now or before? That is to be put on record in the same
/// [`Settling::in_order`].
pub(crate) fn rests_empty(segment: &Inner) -> bool {
    if segment.spec.durability != Durability::PageCache || lock(&segment.state).next_index > 0 {
        return false;
    }
    mark_at_rest(segment);
    let state = lock(&segment.state);
    state.settled && state.next_index == 0
}

/// Marks a segment as settled if it is at rest, and tells its length. From then on the next append has it taken
/// off the record first.
fn mark_at_rest(segment: &Inner) -> Option<u64> {
    let mut state = lock(&segment.state);
    let length = segment.local_end();
    let flushed = length == 0 || state.flushed_position == state.durable_position;
    let busy = state.in_flight || state.dirty || !flushed || !state.pending.is_empty();
    let over = state.failure.is_some() || state.flush_failed || state.sealed_count.is_some();
    if busy || over || state.settled {
        return None;
    }
    state.settled = true;
    Some(length)
}

/// The segments stay marked: whether it has reached the device is not known.
fn warn_of(noted: Result<(), StoreError>) {
    if let Err(error) = noted {
        tracing::warn!(%error, "it could not be noted that idle segments are flushed");
    }
}

/// Takes segments off the record that are marked as being written, so that somebody may write them. False:
/// they have failed.
fn unsettle(shared: &Shared, waking: &[Arc<Inner>]) -> bool {
    let _in_order = shared.settling.in_order();
    let segments: Vec<SegmentUid> = waking.iter().map(|segment| segment.spec.uid).collect();
    let result = shared.fences.unsettle(&segments);
    for segment in waking {
        match &result {
            Ok(()) => {
                let mut state = lock(&segment.state);
                (state.settled, state.in_flight) = (false, false);
            }
            Err(StoreError::DiskFull) => segment.fail_unwritten(&io::Error::from_raw_os_error(libc::ENOSPC), "waking"),
            Err(error) => segment.fail_unwritten(&io::Error::other(error.to_string()), "waking"),
        }
    }
    result.is_ok()
}
