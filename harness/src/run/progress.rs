//! Reports progress during a run: updates the page after each block and prints what runs next.

use std::path::Path;

use crate::plan::{Block, Plan};
use crate::results::{ReportError, survival};
use crate::run::estimate;
use crate::run::estimate::Pace;
use crate::{report, results};

/// Writes the page after the first repeat of the first block, and returns its chart.
pub(crate) fn first_chart(out: &Path) -> Result<String, ReportError> {
    report::write(out)?;
    results::point_latest_at(out);
    Ok(format!("\n{}\nafter one repeat: {}\n", report::first_chart(out)?, out.join(report::PAGE_FILE).display()))
}

/// Updates the page after the block at `index`, and returns the progress message.
pub(crate) fn after_block(plan: &Plan, index: usize, out: &Path, pace: Pace) -> Result<String, ReportError> {
    report::write(out)?;
    results::point_latest_at(out);
    let (done, rest) = plan.blocks.split_at(index + 1);
    let mut text = String::new();
    if index == 0 {
        text = format!("\n{}\n", report::first_chart(out)?);
    }
    let page = out.join(report::PAGE_FILE);
    text.push_str(&format!("{} of {} blocks: {}", done.len(), plan.blocks.len(), page.display()));
    let crashes = (!plan.survival.is_empty()).then(|| survival::NAME.to_owned());
    if let Some(next) = rest.first().map(title).or(crashes) {
        let blocks_s = pace.likely_s(rest.iter().map(|block| estimate::of_block(plan, block).seconds).sum());
        let seconds = blocks_s + crate::plan::survival::seconds(&plan.survival);
        text.push_str(&format!("; next: {next}; about {:.0} min left", (seconds / 60.0).ceil()));
    }
    Ok(text + "\n")
}

/// Lists the blocks in execution order with their estimated minutes, one per line.
pub(crate) fn outline(plan: &Plan) -> String {
    let line = |seconds: f64, name: &str, rows: &str| format!("{:>6.1} min  {name:<28} {rows}\n", seconds / 60.0);
    let mut lines: Vec<String> = Vec::new();
    for block in &plan.blocks {
        let rows = format!("{} rows × {}", block.rows.len(), block.repeats);
        lines.push(line(estimate::of_block(plan, block).seconds, &title(block), &rows));
    }
    if !plan.survival.is_empty() {
        let settings = format!("{} rounds", plan.survival.len());
        lines.push(line(crate::plan::survival::seconds(&plan.survival), survival::NAME, &settings));
    }
    lines.concat()
}

/// Returns a block's label.
pub(crate) fn title(block: &Block) -> String {
    let rate = block.case.rate_per_s.map_or(String::new(), |rate| format!(" at {rate:.0}/s"));
    format!("{}{rate}", block.workload)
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
