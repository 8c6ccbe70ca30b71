//! Reports progress during a run: updates the page after each block, and prints its answers.

use std::path::Path;

use crate::plan::profile::RowName;
use crate::plan::{Block, Plan};
use crate::results::csv::SummaryRow;
use crate::results::{ReportError, RowKey, labels, survival};
use crate::run::estimate::Pace;
use crate::run::{Task, estimate, row};
use crate::{report, results};

/// Writes the page after the first round of the first block, and returns its chart.
pub(crate) fn first_chart(out: &Path) -> Result<String, ReportError> {
    report::write(out)?;
    results::point_latest_at(out);
    Ok(format!("\n{}\nafter one round: {}\n", report::first_chart(out)?, out.join(report::PAGE_FILE).display()))
}

/// Updates the page after the block at `index`, which has produced `row`. Returns its answers and the time that is left.
pub(crate) fn after_block(
    plan: &Plan,
    index: usize,
    out: &Path,
    row: &SummaryRow,
    pace: Pace,
) -> Result<String, ReportError> {
    report::write(out)?;
    results::point_latest_at(out);
    let (done, rest) = plan.blocks.split_at(index + 1);
    let mut text = if index == 0 { format!("\n{}\n", report::first_chart(out)?) } else { String::new() };
    text.push_str(&report::answers(out, &RowKey::of(row).case_key())?);
    let blocks_s = pace.likely_s(rest.iter().map(|block| estimate::of_block(plan, block).seconds).sum());
    let minutes = ((blocks_s + crate::plan::survival::seconds(&plan.survival)) / 60.0).ceil();
    if minutes > 0.0 {
        text.push_str(&format!("{} of {} blocks done, about {minutes:.0} min left\n", done.len(), plan.blocks.len()));
    }
    Ok(text)
}

/// Lists the blocks in execution order with their estimated minutes, one per line.
pub(crate) fn outline(plan: &Plan) -> String {
    let line = |seconds: f64, name: &str, rows: &str| format!("{:>6.1} min  {name:<56} {rows}\n", seconds / 60.0);
    let mut lines: Vec<String> = Vec::new();
    for block in &plan.blocks {
        let rows = format!("{} rows × {} rounds", block.rows.len(), block.rounds);
        lines.push(line(estimate::of_block(plan, block).seconds, &title(block), &rows));
    }
    if !plan.survival.is_empty() {
        let settings = format!("{} rounds", plan.survival.len());
        lines.push(line(crate::plan::survival::seconds(&plan.survival), survival::NAME, &settings));
    }
    lines.concat()
}

/// Returns the name that the report gives a block's case.
fn title(block: &Block) -> String {
    labels::case_name(&RowKey::of(&row::blank_row(&Task::new(block, &RowName::raw(), 1, ""))))
}

pub(crate) fn round_title(block: &Block, round: u32) -> String {
    format!("{}, round {round} of {}", title(block), block.rounds)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::host::Throttle;
    use crate::plan::RunOptions;

    #[test]
    fn the_outline_has_a_line_for_each_block_and_the_crashes_last() {
        let throttle = Throttle { background_bytes: 2 << 30, dirty_bytes: 4 << 30, point_bytes: 3 << 30 };
        let plan = Plan::make(&RunOptions { profile: "quick".into(), ..RunOptions::default() }, throttle).unwrap();
        let outline = outline(&plan);
        assert_eq!(outline.lines().count(), plan.blocks.len() + 1, "{outline}");
        assert!(outline.lines().last().unwrap().contains(survival::NAME), "{outline}");
    }
}
