//! Reports the node's state to systemd (`Type=notify`). Does nothing unless `NOTIFY_SOCKET` is set.
//!
//! "Ready" means that the node has done all that it can do alone: its ports are bound and its data is recovered. It
//! does not mean that the node has a majority. Otherwise `systemctl start` on the first node of a cluster would block
//! until the operator starts the others, and time out. The status text and `/readyz` tell whether the node serves.
//! Only a node that lacks one of its `--topic` topics waits for the others.

use std::time::Duration;

use sd_notify::NotifyState;
use walrus_broker::Broker;
use walrus_broker::status::node::not_ready;

/// Interval between checks of the status text.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// Reports that start-up is complete. A repeated call only changes the status text.
pub(super) fn ready(status: &str) {
    notify(&[NotifyState::Ready, NotifyState::Status(status)]);
}

/// Reports that the process is about to exit.
pub(super) fn stopping() {
    notify(&[NotifyState::Stopping, NotifyState::Status("stopping")]);
}

/// Reports a started node as ready, and keeps its status text current.
pub(super) async fn report(broker: &Broker) -> ! {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        std::future::pending::<!>().await;
    }
    let mut reported = String::new();
    loop {
        let status = not_ready(broker).map_or("serving".into(), |reason| format!("not serving: {reason}"));
        if status != reported {
            ready(&status);
            reported = status;
        }
        tokio::time::sleep(STATUS_INTERVAL).await;
    }
}

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "failed to notify systemd");
    }
}
