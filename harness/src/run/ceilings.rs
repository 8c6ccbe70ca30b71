//! Relates the rows of a round to the ceilings that were measured in it.

use std::collections::HashSet;

use walrus_drivers::{Ceiling, Deployment};

use crate::results::csv::SummaryRow;
use crate::results::stats::Spread;

fn of_block<'r>(rows: &'r [SummaryRow], ids: &HashSet<String>) -> Vec<&'r SummaryRow> {
    rows.iter().filter(|row| ids.contains(&row.run_id)).collect()
}

/// Fills in `ceiling_pct` for the rows in `ids`.
pub(crate) fn fill_ceilings(rows: &mut [SummaryRow], ids: &HashSet<String>) {
    for deployment in [Deployment::Embedded, Deployment::Networked] {
        // In a sustained run the disk limits both deployments.
        let limits = |raw: &SummaryRow| raw.deployment == deployment || raw.ramp_s.is_some();
        let raw: Vec<f64> = of_block(rows, ids)
            .iter()
            .filter(|row| row.ceiling == Some(Ceiling::Hardware) && limits(row) && row.error.is_empty())
            .map(|row| row.records_per_s)
            .collect();
        let Some(ceiling) = Spread::of(&raw).map(|spread| spread.median) else { continue };
        for row in rows.iter_mut() {
            let counts = ids.contains(&row.run_id) && row.deployment == deployment;
            if counts && row.ceiling != Some(Ceiling::Generator) && row.error.is_empty() {
                row.ceiling_pct = Some(row.records_per_s * 100.0 / ceiling);
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::results::fixture::plain_row;

    fn block(raw: [f64; 2]) -> (Vec<SummaryRow>, HashSet<String>) {
        let mut rows = vec![
            plain_row("writes", "raw", "", raw[0]),
            plain_row("writes", "walrus", "put", 5e5),
            plain_row("writes", "raw", "", raw[1]),
            plain_row("writes", "rocksdb", "put", 1e5),
            plain_row("writes", "raw", "", 8e5),
        ];
        for (index, row) in rows.iter_mut().enumerate() {
            row.run_id = index.to_string();
            row.ceiling_pct = None;
        }
        rows[4].deployment = Deployment::Networked;
        let ids = rows.iter().map(|row| row.run_id.clone()).collect();
        (rows, ids)
    }

    #[test]
    fn ceilings_are_those_of_the_same_deployment() {
        let (mut rows, ids) = block([1e6, 1e6]);
        fill_ceilings(&mut rows, &ids);
        let percent: Vec<i64> = rows.iter().map(|row| row.ceiling_pct.unwrap().round() as i64).collect();
        assert_eq!(percent, [100, 63, 100, 10, 100]);
    }
}
