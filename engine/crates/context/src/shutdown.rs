//! The shutdown signal. A node stops in stages, because the parts that stop first depend on those that stop later.

use std::future::Future;

use tokio::sync::watch;

/// The current shutdown stage, shared by all clones.
#[derive(Clone)]
pub struct Shutdown {
    stage: watch::Sender<Stage>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Running,
    /// The node hands over the partitions that it leads.
    Leading,
    /// The node accepts no new client requests.
    Clients,
    /// All remaining tasks stop.
    All,
}

impl Default for Shutdown {
    fn default() -> Self {
        Shutdown { stage: watch::Sender::new(Stage::Running) }
    }
}

impl Shutdown {
    /// Makes this node hand over every partition that it leads, including any that it is assigned later.
    pub fn stop_leading(&self) {
        self.stage.send_replace(Stage::Leading);
    }

    /// Signals the tasks that serve clients to finish.
    pub fn stop(&self) {
        self.stage.send_replace(Stage::Clients);
    }

    /// Signals all remaining tasks to finish.
    pub fn stop_all(&self) {
        self.stage.send_replace(Stage::All);
    }

    /// Returns true once the node has started to hand over leadership.
    pub fn is_leaving(&self) -> bool {
        *self.stage.borrow() >= Stage::Leading
    }

    /// Returns true once the node no longer accepts client requests.
    pub fn is_stopping(&self) -> bool {
        *self.stage.borrow() >= Stage::Clients
    }

    /// Completes when the node no longer accepts client requests.
    pub fn stopping(&self) -> impl Future<Output = ()> + Send + use<> {
        self.reached(Stage::Clients)
    }

    /// Completes when the last stage begins.
    pub fn stopped(&self) -> impl Future<Output = ()> + Send + use<> {
        self.reached(Stage::All)
    }

    fn reached(&self, stage: Stage) -> impl Future<Output = ()> + Send + use<> {
        let mut now = self.stage.subscribe();
        async move {
            // An error means that the node was dropped, which also counts as stopped.
            let _ = now.wait_for(|now| *now >= stage).await;
        }
    }
}
