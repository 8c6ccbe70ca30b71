//! The end of `harness run`: the page is drawn, the exit code says whether anything is missing.
//!
//! Whatever was measured is drawn, also after Ctrl-C and after an error: hours of work must not end
//! as a heap of CSV files.

use std::path::Path;

use crate::report::baseline;
use crate::report::baseline::{Change, Twins};
use crate::results::ReportError;
use crate::results::csv::SummaryRow;
use crate::run::provenance;
use crate::run::session::SessionError;
use crate::run::worker_process::RunError;
use crate::{report, results};

/// Something is missing in the results.
pub(crate) const EXIT_INCOMPLETE: i32 = 1;
/// This build of the broker is slower than the baseline.
const EXIT_REGRESSION: i32 = 3;
/// Interrupted, as shells count it.
pub(crate) const EXIT_INTERRUPTED: i32 = 130;

/// Draws, tells, and returns the exit code.
pub(crate) fn conclude(result: Result<Vec<SummaryRow>, SessionError>, out: &Path) -> Result<i32, String> {
    results::point_latest_at(out);
    // It is told on the page, and nothing depends on it.
    let _ = provenance::note_end(out);
    let twins = match draw(out) {
        Ok(twins) => Some(twins),
        Err(error) => {
            eprintln!("harness: the results are there, but not their page: {error}");
            None
        }
    };
    match result {
        Ok(rows) => {
            let failed: Vec<&SummaryRow> = rows.iter().filter(|row| !row.error.is_empty()).collect();
            for row in &failed {
                eprintln!("missing: {}: {}", row.run_id, row.error);
            }
            let page = out.join(report::PAGE_FILE);
            if !rows.is_empty() {
                println!("{} rows, {} of them failed", rows.len(), failed.len());
            }
            println!("open {}", page.display());
            let is_complete = failed.is_empty() && twins.is_some();
            Ok(exit_code(is_complete, &twins.unwrap_or_default()))
        }
        Err(SessionError::Run(RunError::Interrupted)) => {
            eprintln!(
                "interrupted; what was measured is in {0}; the same command with OUT={0} (harness: --out {0}) goes on",
                out.display()
            );
            Ok(EXIT_INTERRUPTED)
        }
        Err(error) => Err(error.to_string()),
    }
}

/// A regression is told even if rows are missing: it was found without them.
fn exit_code(is_complete: bool, twins: &[Twins]) -> i32 {
    let has = |change: Change| twins.iter().any(|twins| twins.change() == change);
    if has(Change::Regression) {
        EXIT_REGRESSION
    } else if is_complete && !has(Change::TooFewPairs) && !has(Change::Unclear) {
        0
    } else {
        EXIT_INCOMPLETE
    }
}

/// Charts and page of what the directory holds; prints the result in one sentence, and how this build stands
/// against the baseline, if there was one.
fn draw(out: &Path) -> Result<Vec<Twins>, ReportError> {
    if !results::has_rows(out) {
        return Ok(Vec::new());
    }
    report::write(out)?;
    println!("{}", report::sentence_of(out)?);
    let twins = report::twins_of(out)?;
    if !twins.is_empty() {
        print!("{}", baseline::text(&twins));
    }
    Ok(twins)
}
