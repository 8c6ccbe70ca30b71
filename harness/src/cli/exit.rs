//! Finishes `harness run`: writes the report and chooses the exit code.
//!
//! The report is also written after Ctrl-C or an error, so that hours of measurements do not end as bare CSV files.

use std::path::Path;

use crate::error::RunError;
use crate::results::ReportError;
use crate::results::csv::{self, SummaryRow};
use crate::results::survival::{self, SurvivalRow};
use crate::results::verdict::Verdict;
use crate::run::provenance;
use crate::run::session::SessionError;
use crate::{report, results};

/// Some results are missing, or a comparison with the baseline has too few rounds for a verdict.
pub(crate) const EXIT_INCOMPLETE: i32 = 1;
/// This build of the broker is slower than the baseline.
const EXIT_REGRESSION: i32 = 3;
/// Interrupted by a signal (128 + SIGINT, as in shells).
pub(crate) const EXIT_INTERRUPTED: i32 = 130;

/// Writes the report, prints a summary and returns the exit code.
pub(crate) fn conclude(result: Result<Vec<SummaryRow>, SessionError>, out: &Path) -> Result<i32, String> {
    results::point_latest_at(out);
    // The end time is only displayed on the page, so a failure to record it is ignored.
    let _ = provenance::record_end_time(out);
    let verdicts = match draw(out) {
        Ok(verdicts) => Some(verdicts),
        Err(error) => {
            eprintln!("harness: the results were saved, but writing the report failed: {error}");
            None
        }
    };

    match result {
        Ok(rows) => {
            let is_complete = report_failures(&rows, out)? && verdicts.is_some();
            Ok(exit_code(is_complete, &verdicts.unwrap_or_default()))
        }
        Err(SessionError::Run(RunError::Interrupted)) => {
            eprintln!(
                "interrupted; partial results are in {0}; to resume, repeat the command with OUT={0} \
                 (harness: --out {0})",
                out.display()
            );
            Ok(EXIT_INTERRUPTED)
        }
        Err(SessionError::Run(RunError::HostLost(loss))) => {
            eprintln!("{loss}\nto resume, repeat the command with OUT={0} (harness: --out {0})", out.display());
            Ok(EXIT_INCOMPLETE)
        }
        Err(error) => Err(error.to_string()),
    }
}

/// Prints the runs and crash tests that failed, and the path of the page. Returns true if none did.
fn report_failures(rows: &[SummaryRow], out: &Path) -> Result<bool, String> {
    let failed: Vec<&SummaryRow> = rows.iter().filter(|row| !row.error.is_empty() && !row.is_out_of_memory()).collect();
    for row in &failed {
        eprintln!("missing: {}: {}", row.run_id, row.error);
    }
    if !rows.is_empty() {
        println!("{} rows, {} of them failed", rows.len(), failed.len());
    }
    println!("open {}", out.join(report::PAGE_FILE).display());

    let crashes: Vec<SurvivalRow> = csv::read(&out.join(survival::FILE)).map_err(|error| error.to_string())?;
    let failed_crashes: Vec<&SurvivalRow> = crashes.iter().filter(|row| !row.error.is_empty()).collect();
    for row in &failed_crashes {
        eprintln!("missing: {} of {}: {}", row.event.label(), row.system, row.error);
    }
    Ok(failed.is_empty() && failed_crashes.is_empty())
}

/// Chooses the exit code. A regression takes precedence over missing rows, because it was found without them.
fn exit_code(is_complete: bool, against_baseline: &[Option<Verdict>]) -> i32 {
    if against_baseline.contains(&Some(Verdict::Worse)) {
        eprintln!("regression: this build is slower than the baseline");
        EXIT_REGRESSION
    } else if against_baseline.contains(&None) {
        eprintln!("inconclusive: a comparison with the baseline needs six rounds of both builds");
        EXIT_INCOMPLETE
    } else if is_complete {
        0
    } else {
        EXIT_INCOMPLETE
    }
}

/// Writes the charts and the page, and prints the result. Returns the verdicts against the baseline, if there is one.
fn draw(out: &Path) -> Result<Vec<Option<Verdict>>, ReportError> {
    if !results::has_rows(out) {
        return Ok(Vec::new());
    }
    report::write(out)?;
    println!("{}", report::terminal(out)?);
    report::baseline_verdicts(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn success_needs_every_row_and_a_verdict_other_than_worse_on_every_line() {
        let good = [Some(Verdict::Better), Some(Verdict::NoDifferenceFound)];
        assert_eq!(exit_code(true, &[]), 0);
        assert_eq!(exit_code(true, &good), 0);
        assert_eq!(exit_code(false, &good), EXIT_INCOMPLETE);
        assert_eq!(exit_code(true, &[Some(Verdict::Better), None]), EXIT_INCOMPLETE);
        assert_eq!(exit_code(false, &[None, Some(Verdict::Worse)]), EXIT_REGRESSION);
    }
}
