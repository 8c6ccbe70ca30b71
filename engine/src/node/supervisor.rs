//! Notices when one of a node's long-running tasks panics.
//!
//! Tokio confines a panic to its task. A node without its reconciler or its listener would keep its lease, and with it
//! partitions that it can no longer serve.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::sync::SetOnce;
use tokio::task::JoinHandle;

/// Spawns the tasks that a node cannot do without.
#[derive(Default)]
pub(super) struct Supervisor {
    panicked: Arc<SetOnce<()>>,
}

/// Records a panic if it is dropped while its task unwinds.
struct Guard(Arc<SetOnce<()>>);

impl Supervisor {
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
        self.spawn_boxed(Box::pin(task))
    }

    /// Takes a boxed future, because the `async` block below would otherwise need space for a large future twice. It is
    /// not generic, so that Tokio's code for a task is compiled only once.
    fn spawn_boxed(&self, task: BoxFuture<'static, ()>) -> JoinHandle<()> {
        let panicked = Arc::clone(&self.panicked);
        tokio::spawn(async move {
            let _guard = Guard(panicked);
            task.await;
        })
    }

    /// Completes once a task has panicked.
    pub(super) async fn panicked(&self) {
        self.panicked.wait().await;
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // An error means that another task has panicked before.
            let _ = self.0.set(());
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn only_a_panic_is_reported() {
        let supervisor = Supervisor::default();
        supervisor.spawn(async {}).await.expect("ends normally");
        assert!(supervisor.panicked().now_or_never().is_none());
        supervisor.spawn(async { panic!("on purpose") }).await.expect_err("panics");
        assert!(supervisor.panicked().now_or_never().is_some());
    }
}
