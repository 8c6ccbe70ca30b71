//! The portable backend: a few threads, each writing one batch at a time. They also run beside io_uring, for the
//! writes that [the queue](crate::write::queue) keeps out of the ring.

use std::sync::Arc;
use std::thread::{self, JoinHandle};

use crate::Shared;
use crate::write::group_commit::write_next;

/// Enough to keep a device busy. With one thread, every partition would wait for every fsync.
const THREADS: usize = 4;

/// Starts the writer threads. They exit when the queue is stopped and empty.
pub(crate) fn start(shared: &Arc<Shared>) -> std::io::Result<Vec<JoinHandle<()>>> {
    (0..THREADS)
        .map(|number| {
            let shared = Arc::clone(shared);
            thread::Builder::new().name(format!("walrus-write-{number}")).spawn(move || run(&shared))
        })
        .collect()
}

fn run(shared: &Arc<Shared>) {
    while let Some(segment) = shared.queue.pop_blocking() {
        write_next(segment);
    }
}
