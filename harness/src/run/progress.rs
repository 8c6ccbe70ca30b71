//! Reports progress during a run: updates the page after each block, and prints its answers.

use std::path::Path;

use crate::plan::profile::RowName;
use crate::plan::{Block, Plan};
use crate::results::csv::SummaryRow;
use crate::results::{ReportError, RowKey, labels};
use crate::run::estimate::{self, Estimate, Pace};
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

/// Lists the blocks in execution order with their estimated time and disk space, each followed by its rows.
pub(crate) fn outline(plan: &Plan) -> String {
    let mut text = format!("{:>10} {:>10} {:>10}\n", "time", "written", "on disk");
    for block in &plan.blocks {
        let Estimate { seconds, written_bytes, held_bytes } = estimate::of_block(plan, block);
        let costs = format!("{:>6.1} min {:>7.1} GB {:>7.1} GB", seconds / 60.0, written_bytes / 1e9, held_bytes / 1e9);
        let rows: Vec<String> = block.rows.iter().map(RowName::to_string).collect();
        text += &format!("{costs}  {}\n", title(block));
        text += &format!("{:36}{} of {}\n", "", labels::count(block.rounds, "round"), rows.join(", "));
    }
    if !plan.survival.is_empty() {
        let minutes = crate::plan::survival::seconds(&plan.survival) / 60.0;
        text += &format!("{minutes:>6.1} min {:22} {}\n", "", labels::count(plan.survival.len(), "crash test"));
    }
    text
}

/// Returns the name that the report gives a block's case.
fn title(block: &Block) -> String {
    labels::name_without(&block.case, "")
}

pub(crate) fn round_title(block: &Block, round: u32) -> String {
    format!("{}, round {round} of {}", title(block), block.rounds)
}
