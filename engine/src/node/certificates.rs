//! Reloads the node's certificates when their files change, and warns before they expire.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::time::Instant;
use walrus_broker::Broker;
use walrus_common::platform::exec;
use walrus_security::tls::{Expiry, Tls};

/// Interval at which the files are checked for changes. Polling also notices when Kubernetes updates them by swapping a
/// symbolic link.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// How long before a certificate expires the warnings begin.
const WARNING_PERIOD: Duration = Duration::from_hours(14 * 24);
const WARNING_INTERVAL: Duration = Duration::from_hours(1);

/// Runs until the node stops. Returns at once in open mode.
pub(super) async fn run(broker: Arc<Broker>) {
    let Some(security) = &broker.security else { return };
    tokio::select! {
        () = broker.context.shutdown.stopped() => {}
        () = watch(&security.tls) => {}
    }
}

async fn watch(tls: &Tls) {
    let mut next_warning = Instant::now();
    loop {
        if Instant::now() >= next_warning {
            tls.expiries().into_iter().for_each(warn_of_expiry);
            next_warning = Instant::now() + WARNING_INTERVAL;
        }
        tokio::time::sleep(RELOAD_INTERVAL).await;
        let tls = tls.clone();
        match exec::spawn_blocking(move || tls.reload()).await {
            Ok(Ok(true)) => {
                tracing::info!("reloaded the certificates");
                next_warning = Instant::now();
            }
            Ok(Ok(false)) => {}
            Ok(Err(error)) => {
                tracing::error!(%error, "failed to reload the certificates; the old ones of these files stay in use");
            }
            Err(_) => return,
        }
    }
}

fn warn_of_expiry(Expiry { name: certificate, not_after }: Expiry) {
    let expiry = humantime::format_rfc3339_seconds(not_after);
    match not_after.duration_since(SystemTime::now()) {
        Ok(left) if left > WARNING_PERIOD => {}
        Ok(_) => {
            tracing::warn!(
                certificate, %expiry,
                "a certificate or its issuer expires soon; replace the file, without a restart"
            );
        }
        Err(_) => tracing::error!(certificate, %expiry, "a certificate or its issuer has expired; replace the file"),
    }
}
