//! Reports tests that cannot run in this environment.

use std::io::Write;

/// Prints a line that begins with `SKIPPED`, even if the test's output is captured. CI fails when it finds one.
pub fn skipped(why: &str) {
    // The test harness would capture `eprintln!`.
    let _ = writeln!(std::io::stderr(), "SKIPPED: {why}");
}
