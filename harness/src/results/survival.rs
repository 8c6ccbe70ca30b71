//! The results of the `survival` workload, which counts the acknowledged records lost to a SIGKILL or a power cut.
//!
//! ```text
//!  plan/survival.rs        chooses the systems and the crashes
//!  run/survival.rs         sends Job::Crash to one worker per system of a round, and writes survival.csv
//!  run/crash_trial.rs      in a private mount namespace, with a simulated disk (walrus-faults) for each node:
//!                            1. a client writes at a fixed rate and logs its acks outside those disks
//!                            2. SIGKILL or power cut, then restart
//!                            3. a client writes one more record to each topic and reads everything back
//! ```
//!
//! Every system is offered the same records at the same rate, so a loss can also be expressed in seconds of writes.

pub use walrus_worker::survival::{Crash, Event, Setting, SurvivalRow, Trial};

use crate::results::stats::Spread;

/// Name of the workload.
pub const NAME: &str = "survival";
/// Name of the file with a row for each crash.
pub const FILE: &str = "survival.csv";

/// Crashes with the same system, setting, event, nodes and earliest time.
#[derive(Debug, Clone)]
pub struct Outcome<'a> {
    /// Never empty.
    pub rows: Vec<&'a SurvivalRow>,
}

impl Outcome<'_> {
    pub fn event(&self) -> Event {
        self.rows[0].event
    }

    pub fn setting(&self) -> Setting {
        self.rows[0].setting
    }

    /// Returns the spread over the rows that have the value.
    pub fn spread(&self, value: impl Fn(&SurvivalRow) -> Option<f64>) -> Option<Spread> {
        let values: Vec<f64> = self.rows.iter().filter_map(|row| value(row)).collect();
        Spread::of(&values)
    }

    fn takes(&self, row: &SurvivalRow) -> bool {
        let key = |row: &SurvivalRow| (row.setting, row.event, row.planned_s.round() as u64, row.nodes, row.nodes_cut);
        self.rows[0].system == row.system && key(self.rows[0]) == key(row)
    }
}

/// Groups `rows` into outcomes, in order of first appearance.
pub fn outcomes(rows: &[SurvivalRow]) -> Vec<Outcome<'_>> {
    let mut outcomes: Vec<Outcome<'_>> = Vec::new();
    for row in rows {
        match outcomes.iter_mut().find(|outcome| outcome.takes(row)) {
            Some(outcome) => outcome.rows.push(row),
            None => outcomes.push(Outcome { rows: vec![row] }),
        }
    }
    outcomes
}
