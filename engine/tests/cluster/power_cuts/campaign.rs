//! Seed after seed, until the power was cut often enough.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

use walrus_common::types::Durability;
use walrus_faults::long_runs::LongRun;

use super::plan::Plan;
use super::run::{self, Found};
use crate::support::long_run::{from_env, text_of};

/// Lines of each kind that are shown of a run.
const SHOWN: usize = 5;

/// What the command line asks for.
pub struct Options {
    cuts: u64,
    first_seed: u64,
    durability: Option<Durability>,
}

impl Options {
    pub fn from_env() -> Self {
        Options {
            cuts: from_env("CUTS").unwrap_or(20),
            first_seed: from_env("SEED").unwrap_or(1),
            durability: from_env("TIER"),
        }
    }
}

/// Runs, prints, records, and fails if a promise was broken.
pub fn run(options: &Options) {
    let started = Instant::now();
    let mut total = Found::default();
    let mut failed = Vec::new();
    let mut last_seed = options.first_seed;
    let fits = |plan: &Plan| options.durability.is_none_or(|durability| durability == plan.durability);
    for plan in (options.first_seed..).map(Plan::draw).filter(fits) {
        last_seed = plan.seed;
        println!("\n{plan}");
        // A node that never serves again, or an answer that no client can use, ends a run in a panic.
        let found = match catch_unwind(AssertUnwindSafe(|| run::run(&plan))) {
            Ok(Some(found)) => found,
            Ok(None) => return,
            Err(panic) => Found { cuts: plan.cuts.len() as u64, broken: vec![text_of(&*panic)], ..Found::default() },
        };
        let Found { cuts, acked, lost, false_reports, broken } = &found;
        println!("  => cuts {cuts}, acknowledged {acked}, lost {lost}, false reports {}", false_reports.len());
        show("BROKEN", broken);
        show("FALSE REPORT", false_reports);
        if !false_reports.is_empty() || !broken.is_empty() {
            failed.push(plan.seed);
        }
        total.add(found);
        if total.cuts >= options.cuts {
            break;
        }
    }
    let Found { cuts, acked, lost, false_reports, .. } = total;
    let false_reports = false_reports.len();
    let mut result = format!("cuts {cuts}, acknowledged records {acked}, lost {lost}, false reports {false_reports}");
    if !failed.is_empty() {
        result += &format!(", promises broken with seeds {failed:?}");
    }
    println!("\n{result}");
    let durability = options.durability.map_or(String::new(), |durability| format!(" TIER={durability}"));
    let run = LongRun {
        command: format!("make power-cuts{durability}"),
        seeds: format!("{}-{last_seed}", options.first_seed),
        duration: started.elapsed(),
        result,
    };
    println!("recorded in {}", run.record().expect("the record can be written").display());
    assert!(failed.is_empty(), "promises were broken with the seeds {failed:?}");
}

fn show(what: &str, lines: &[String]) {
    lines.iter().take(SHOWN).for_each(|line| println!("  {what} {line}"));
    if lines.len() > SHOWN {
        println!("  … and {} more", lines.len() - SHOWN);
    }
}
