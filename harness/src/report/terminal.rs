//! Draws the headline chart as text for a terminal.

use walrus_drivers::Durability;

use crate::results::{RowGroup, labels};

/// Width of the longest bar in columns.
const WIDTH: f64 = 40.0;
/// Block characters for the eighths of a column.
const PARTS: [&str; 8] = ["", "▏", "▎", "▍", "▌", "▋", "▊", "▉"];

/// Draws the median burst throughput of each system. Returns an empty string if there are no burst rows.
pub(crate) fn burst(groups: &[RowGroup<'_>]) -> String {
    let burst: Vec<&RowGroup<'_>> = groups.iter().filter(|group| group.key.workload == "writes-burst").collect();
    let panels = labels::DEPLOYMENTS.map(|deployment| {
        let chosen = labels::panel_groups(burst.iter().copied(), Durability::PageCache, deployment);
        (labels::deployment_title(deployment), chosen)
    });
    let all = || panels.iter().flat_map(|(_, chosen)| chosen);
    let most = all().map(|group| group.median_per_s()).fold(0.0, f64::max);
    if most <= 0.0 {
        return String::new();
    }
    let longest_name = all().map(|group| labels::full_name(&group.key).chars().count()).max().unwrap_or(0);
    let repeats = all().map(|group| group.rows.len()).max().unwrap_or(0);
    let mut text = format!("Acknowledged records per second in a burst, median of {repeats}, all verified\n");
    for (title, chosen) in panels.iter().filter(|(_, chosen)| !chosen.is_empty()) {
        text.push_str(&format!("  {title}\n"));
        for group in chosen {
            let (name, value) = (labels::full_name(&group.key), group.median_per_s());
            text.push_str(&format!("    {name:<longest_name$}  {} {}\n", bar(value / most), thousands(value)));
        }
    }
    text
}

fn bar(share: f64) -> String {
    let eighths = (share * WIDTH * 8.0).round().max(1.0) as usize;
    "█".repeat(eighths / 8) + PARTS[eighths % 8]
}

/// Formats a number with thousands separators: `1,234,567`.
fn thousands(value: f64) -> String {
    let digits = format!("{value:.0}");
    let mut text = String::new();
    for (place, digit) in digits.chars().enumerate() {
        if place > 0 && (digits.len() - place).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::results::RowKey;
    use crate::results::fixture::plain_row;

    #[test]
    fn bar_lengths_are_proportional_to_the_medians() {
        let ours = plain_row("writes-burst", "walrus", "put-tuned", 1_234_567.0);
        let theirs = plain_row("writes-burst", "kafka", "tuned", 308_642.0);
        let groups = [&ours, &theirs].map(|row| RowGroup { key: RowKey::of(row), rows: vec![row] });
        let text = burst(&groups);
        let line = |name: &str| text.lines().find(|line| line.contains(name)).unwrap().to_owned();
        assert!(line("Walrus").ends_with(" 1,234,567") && line("Kafka").ends_with(" 308,642"), "{text}");
        let length = |name: &str| line(name).chars().filter(|letter| *letter == '█').count();
        assert_eq!((length("Walrus"), length("Kafka")), (40, 10));
        assert_eq!(burst(&[]), "");
    }
}
