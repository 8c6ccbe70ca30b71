//! Runs blocking work: on a thread pool in production, and in ordinary tasks in the single-threaded simulation.

#[cfg(not(feature = "sim"))]
pub use tokio::task::spawn_blocking;

/// Simulates Tokio's `spawn_blocking` with a task. The work does not start while the simulated disk is stalled.
#[cfg(feature = "sim")]
pub fn spawn_blocking<R: Send + 'static>(work: impl FnOnce() -> R + Send + 'static) -> tokio::task::JoinHandle<R> {
    tokio::spawn(async move {
        crate::sim::disk_latency::answer().await;
        work()
    })
}

/// Runs CPU-heavy work that borrows from its task. The other tasks of the thread move to another thread meanwhile,
/// unless the runtime has only one, as in the simulation.
pub fn block_in_place<R>(work: impl FnOnce() -> R) -> R {
    match tokio::runtime::Handle::current().runtime_flavor() {
        tokio::runtime::RuntimeFlavor::MultiThread => tokio::task::block_in_place(work),
        _ => work(),
    }
}
