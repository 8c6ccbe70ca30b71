//! The rows of `survival.csv`, put together for table and chart.

use super::survival::{Event, Setting, SurvivalRow};
use crate::results::stats::Spread;

/// Crashes of one kind that the same system went through in the same setting, at nearly the same moment.
#[derive(Debug, Clone)]
pub struct Outcome<'a> {
    /// At least one.
    pub rows: Vec<&'a SurvivalRow>,
}

impl Outcome<'_> {
    /// What happened.
    pub fn event(&self) -> Event {
        self.rows[0].event
    }

    /// How the system was set up.
    pub fn setting(&self) -> Setting {
        self.rows[0].setting
    }

    /// When it was planned, in whole seconds after writing began.
    pub fn moment_s(&self) -> u64 {
        self.rows[0].planned_s.round() as u64
    }

    /// Spread over the rows that have this value.
    pub fn spread(&self, value: impl Fn(&SurvivalRow) -> Option<f64>) -> Option<Spread> {
        let values: Vec<f64> = self.rows.iter().filter_map(|row| value(row)).collect();
        Spread::of(&values)
    }

    fn takes(&self, row: &SurvivalRow) -> bool {
        let key = |row: &SurvivalRow| (row.setting, row.event, row.planned_s.round() as u64);
        self.rows[0].system == row.system && key(self.rows[0]) == key(row)
    }
}

/// In the order of their first rows.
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
