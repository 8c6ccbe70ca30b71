//! The threads that write the page-cache batches which no waiting thread writes itself.

use std::sync::Arc;
use std::thread::{self, JoinHandle};

use crate::Shared;
use crate::write::group_commit::{Caller, write_now};

/// With one thread, every partition would wait for each file that is created or extended.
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
        write_now(&segment, Caller::MayBlock);
    }
}
