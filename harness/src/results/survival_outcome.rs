//! Groups the rows of `survival.csv` for tables and charts.

use super::survival::{Event, Setting, SurvivalRow};
use crate::results::stats::Spread;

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
