//! Measures what a cluster uses once all its clients have left.

use std::time::{Duration, Instant};

use walrus_drivers::Server;

use super::Run;
use super::zones::CaseZones;
use crate::error::{RunError, check_stop};
use crate::host::proc::ProcessUse;
use crate::host::query::Counters;
use crate::results::csv::SummaryRow;

/// How often a wait checks for an interrupt.
const STOP_POLL: Duration = Duration::from_millis(100);

impl Run<'_> {
    /// Lets the cluster settle for the case's `extra_warmup_s`, and records its costs over `round_s`.
    pub(super) fn measure_idle(&self, server: &mut dyn Server, row: &mut SummaryRow) -> Result<(), RunError> {
        let case = &self.task.case;
        let processes = server.processes();
        let total = |all: Vec<Counters>| all.iter().map(|counters| counters.usage).sum::<ProcessUse>();
        let zone_bytes = || self.hosts.zones().map(CaseZones::node_bytes);
        wait(case.extra_warmup_s.into())?;

        let before = total(Counters::reset(&processes)?);
        let started = Instant::now();
        let bytes_before = zone_bytes();
        wait(case.round_s.expect("the plan has checked the case").0)?;

        let after = total(Counters::read(&processes)?);
        let seconds = started.elapsed().as_secs_f64();
        row.idle_cores = Some(after.cpu.saturating_sub(before.cpu).as_secs_f64() / seconds);
        row.peak_rss_mb = Some(after.rss_peak_bytes as f64 / 1e6);
        row.zone_idle_bytes_per_s = zone_bytes().zip(bytes_before).map(|(now, then)| (now - then) as f64 / seconds);

        // A node that has exited would look cheap.
        Ok(server.as_cluster()?.nodes().check_running()?)
    }
}

fn wait(seconds: f64) -> Result<(), RunError> {
    let deadline = Instant::now() + Duration::from_secs_f64(seconds);
    while let Some(left) = deadline.checked_duration_since(Instant::now()) {
        check_stop()?;
        std::thread::sleep(left.min(STOP_POLL));
    }
    Ok(())
}
