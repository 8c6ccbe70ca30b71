//! Decides whether this build of the broker is slower than the baseline build that ran beside it.
//!
//! Only the lines about speed decide. Each line has a chance of up to 1 in 40 of being called worse in error, so
//! counting CPU time and memory too would fail many more runs of an unchanged broker.

use super::line::Line;
use super::scorecard::Scorecard;
use super::view::View;
use crate::results::csv::Twin;
use crate::results::verdict::Verdict;

/// Returns the verdict of each line about speed that ran on both builds. It is `None` for a line with a failed row or
/// too few rounds. A run without a baseline has no such lines.
pub fn verdicts(view: &View<'_>) -> Vec<Option<Verdict>> {
    if view.twin != Some(Twin::Baseline) {
        return Vec::new();
    }
    Scorecard::of(view).compared().filter(|line| !line.is_cost()).map(Line::verdict).collect()
}
