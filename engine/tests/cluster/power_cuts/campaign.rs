//! Runs consecutive seeds until the requested number of power cuts is reached.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

use walrus_common::types::Durability;

use super::plan::Plan;
use super::run::{self, Report};
use crate::support::long_run::{from_env, panic_message, print_summary};

/// Maximum number of lines of each kind that are printed per run.
const SHOWN: usize = 5;

/// Options from the environment variables `CUTS`, `SEED` and `DURABILITY`.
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
            durability: from_env("DURABILITY"),
        }
    }
}

/// Runs the campaign and prints its summary. Panics if a guarantee was violated.
pub fn run(options: &Options) {
    let started = Instant::now();
    let mut total = Report::default();
    let mut failed = Vec::new();
    let mut last_seed = options.first_seed;
    let fits = |plan: &Plan| options.durability.is_none_or(|durability| durability == plan.durability);
    for plan in (options.first_seed..).map(Plan::draw).filter(fits) {
        last_seed = plan.seed;
        println!("\n{plan}");
        // A run panics if a node never recovers or sends an invalid response. Count that as a violation.
        let report = match catch_unwind(AssertUnwindSafe(|| run::run(&plan))) {
            Ok(Some(report)) => report,
            Ok(None) => return,
            Err(panic) => {
                Report { cuts: plan.cuts.len() as u64, violations: vec![panic_message(&*panic)], ..Report::default() }
            }
        };
        let Report { cuts, acked, lost, false_reports, violations } = &report;
        println!("  => cuts {cuts}, acknowledged {acked}, lost {lost}, false reports {}", false_reports.len());
        show("VIOLATION", violations);
        show("FALSE REPORT", false_reports);
        if !false_reports.is_empty() || !violations.is_empty() {
            failed.push(plan.seed);
        }
        total.add(report);
        if total.cuts >= options.cuts {
            break;
        }
    }
    let Report { cuts, acked, lost, false_reports, .. } = total;
    let false_reports = false_reports.len();
    let mut result = format!("cuts {cuts}, acknowledged records {acked}, lost {lost}, false reports {false_reports}");
    if !failed.is_empty() {
        result += &format!(", violations with seeds {failed:?}");
    }
    let seeds = format!("{}-{last_seed}", options.first_seed);
    print_summary("power-cuts", options.durability, &seeds, started.elapsed(), &result);
    assert!(failed.is_empty(), "guarantees were violated with seeds {failed:?}");
}

fn show(what: &str, lines: &[String]) {
    lines.iter().take(SHOWN).for_each(|line| println!("  {what} {line}"));
    if lines.len() > SHOWN {
        println!("  … and {} more", lines.len() - SHOWN);
    }
}
