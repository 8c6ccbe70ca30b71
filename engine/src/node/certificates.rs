//! Reloads the node's certificates when their files change, and warns before they expire.

use std::time::{Duration, SystemTime};

use tokio::time::Instant;
use walrus_broker::Broker;
use walrus_common::platform::exec;
use walrus_context::jobs::{BoxFuture, Job, JobResult, Outcome, Pace};
use walrus_security::tls::{Expiry, Tls};

/// Interval at which the files are checked for changes. Polling also notices when Kubernetes updates them by swapping a
/// symbolic link.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// How long before a certificate expires the warnings begin.
const WARNING_PERIOD: Duration = Duration::from_hours(14 * 24);
const WARNING_INTERVAL: Duration = Duration::from_hours(1);

pub(super) struct CertificatesJob {
    /// `None` in open mode.
    tls: Option<Tls>,
    next_warning: Instant,
}

impl CertificatesJob {
    pub(super) fn new(broker: &Broker) -> Self {
        let tls = broker.security.as_ref().map(|security| security.tls.clone());
        CertificatesJob { tls, next_warning: Instant::now() }
    }
}

impl Job for CertificatesJob {
    fn pace(&self) -> Pace {
        Pace::every(RELOAD_INTERVAL, 1).without_delay()
    }

    fn round(&mut self) -> BoxFuture<'_, JobResult> {
        Box::pin(async move {
            let Some(tls) = self.tls.clone() else { return Ok(Outcome::Done) };
            if Instant::now() >= self.next_warning {
                tls.expiries().into_iter().for_each(warn_of_expiry);
                self.next_warning = Instant::now() + WARNING_INTERVAL;
            }
            let reloaded = exec::spawn_blocking(move || tls.reload()).await?;
            if !reloaded.map_err(|error| format!("{error}; the old ones of these files stay in use"))? {
                return Ok(Outcome::Done);
            }
            tracing::info!("reloaded the certificates");
            self.next_warning = Instant::now();
            Ok(Outcome::Progressed)
        })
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
