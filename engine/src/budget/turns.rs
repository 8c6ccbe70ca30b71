//! Keeps one user from filling the queues for reads, decoders and the console.
//!
//! Those are held briefly and granted in order, so the danger is a long queue: a user with 10,000 connections would put
//! 10,000 jobs ahead of everyone else's. A job therefore first waits for one of its user's turns.
//!
//! The turns belong to the connection's task, so that the read path does not have to know who is reading.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

tokio::task_local! {
    static CURRENT: Option<Arc<Turns>>;
}

/// A queue of the node.
#[derive(Debug, Clone, Copy)]
pub enum Queue {
    LocalReads,
    RemoteReads,
    Decoders,
    /// Pages of the console's message browser.
    Pages,
    /// Steps of the console's search.
    Searches,
    /// Pauses between attempts to reserve memory. Without turns, 10,000 waiting connections would make a million
    /// attempts per second.
    MemoryRetries,
    /// Requests that may wait while they hold a response of megabytes, whose size the request does not tell.
    Descriptions,
    /// The same for `CreateTopics`, which may also wait for a quota.
    Creations,
    /// See [`on_one_thread`].
    Threads,
}

/// The turns of one user, by [`Queue`].
pub struct Turns([Arc<Semaphore>; 9]);

impl Default for Turns {
    /// Allows half of the node's reads. It allows all small decoders, because fewer would leave cores idle.
    fn default() -> Self {
        Turns([32, 32, 8, 2, 1, 64, 4, 4, 1].map(|turns| Arc::new(Semaphore::new(turns))))
    }
}

/// Runs `work` on behalf of the user who has these turns.
pub fn scope<F: Future>(turns: Option<Arc<Turns>>, work: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(turns, work)
}

/// Waits until the current user may join `queue`. Hold the result until the job is done. Work without a user never
/// waits.
pub async fn take(queue: Queue) -> Option<OwnedSemaphorePermit> {
    let turns = CURRENT.try_with(|turns| turns.as_ref().map(|turns| Arc::clone(&turns.0[queue as usize]))).ok()??;
    // The semaphores are never closed.
    turns.acquire_owned().await.ok()
}

/// Runs `work`, whose polls may take long, such that all such work of the current user occupies one thread at most.
/// A few large requests could otherwise stop all of the runtime's threads. `work` holds no turn while it waits.
pub async fn on_one_thread<F: Future + Unpin>(mut work: F) -> F::Output {
    loop {
        let turn = take(Queue::Threads).await;
        if let Poll::Ready(output) = poll_fn(|cx| Poll::Ready(Pin::new(&mut work).poll(cx))).await {
            return output;
        }
        drop(turn);
        // `work` has registered the task's waker.
        let mut is_woken = false;
        poll_fn(|_| if std::mem::replace(&mut is_woken, true) { Poll::Ready(()) } else { Poll::Pending }).await;
    }
}
