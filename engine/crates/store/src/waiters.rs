//! A condition variable that both async tasks and threads can wait on.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::Instant;

use parking_lot::Mutex;

/// A list of wakers, woken all at once.
#[derive(Debug, Default)]
pub struct Waiters {
    wakers: Mutex<Vec<Waker>>,
}

impl Waiters {
    /// Returns `Ready` once `check` returns a value. Checks again after registering the waker, so no wakeup is lost.
    pub fn poll_until<T>(&self, cx: &mut Context<'_>, check: impl Fn() -> Option<T>) -> Poll<T> {
        if let Some(value) = check() {
            return Poll::Ready(value);
        }
        {
            let mut wakers = self.wakers.lock();
            if !wakers.iter().any(|waker| waker.will_wake(cx.waker())) {
                wakers.push(cx.waker().clone());
            }
        }
        check().map_or(Poll::Pending, Poll::Ready)
    }

    /// Waits until `check` returns a value. Cancelling the future unregisters its waker, which would otherwise leak on
    /// a partition that stays idle for months.
    pub async fn until<T>(&self, check: impl Fn() -> Option<T>) -> T {
        let mut wait = Wait { waiters: self, waker: None };
        poll_fn(|cx| {
            let polled = self.poll_until(cx, &check);
            wait.waker = polled.is_pending().then(|| cx.waker().clone());
            polled
        })
        .await
    }

    /// Blocks the thread until `check` returns a value.
    pub fn until_blocking<T>(&self, check: impl Fn() -> Option<T>) -> T {
        block_on(|cx| self.poll_until(cx, &check))
    }

    /// Returns true if no task or thread is waiting.
    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn is_empty(&self) -> bool {
        self.wakers.lock().is_empty()
    }

    /// Wakes all waiters. Call this after changing the condition.
    pub fn wake_all(&self) {
        let wakers = std::mem::take(&mut *self.wakers.lock());
        for waker in wakers {
            waker.wake();
        }
    }
}

/// Unregisters a task's waker when the wait is cancelled.
struct Wait<'w> {
    waiters: &'w Waiters,
    waker: Option<Waker>,
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        let Some(waker) = self.waker.take() else { return };
        let mut wakers = self.waiters.wakers.lock();
        if let Some(at) = wakers.iter().position(|known| known.will_wake(&waker)) {
            wakers.swap_remove(at);
            drop(wakers);
            // Another future of the same task may share this waker, and must register it again.
            waker.wake();
        }
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

thread_local! {
    static THREAD_WAKER: Waker = Waker::from(Arc::new(Unpark(std::thread::current())));
}

/// Calls `poll` until it is ready, and parks the thread between calls.
pub fn block_on<T>(poll: impl FnMut(&mut Context<'_>) -> Poll<T>) -> T {
    block_on_until(None, poll).expect("a wait without a deadline does not time out")
}

/// Like [`block_on`], but returns `None` once `deadline` has passed.
pub fn block_on_until<T>(deadline: Option<Instant>, mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>) -> Option<T> {
    THREAD_WAKER.with(|waker| {
        let mut cx = Context::from_waker(waker);
        loop {
            if let Poll::Ready(value) = poll(&mut cx) {
                return Some(value);
            }
            match deadline {
                Some(deadline) => std::thread::park_timeout(deadline.checked_duration_since(Instant::now())?),
                None => std::thread::park(),
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::pin::pin;

    use super::*;

    #[test]
    fn a_cancelled_wait_releases_its_waker() {
        let (task, waiters) = (Arc::new(Unpark(std::thread::current())), Waiters::default());
        {
            let waker = Waker::from(Arc::clone(&task));
            let wait = pin!(waiters.until(|| None::<()>));
            assert!(wait.poll(&mut Context::from_waker(&waker)).is_pending());
        }
        assert_eq!(Arc::strong_count(&task), 1);
    }
}
