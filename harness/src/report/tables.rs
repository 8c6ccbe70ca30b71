//! Renders the tables of the report.

use maud::Markup;
use walrus_drivers::Deployment;

use super::html::{Cell, FilterTags, table, table_of};
use crate::results::comparisons::{Comparison, Measure, TopicScaling};
use crate::results::csv::SummaryRow;
use crate::results::stats::{REPEATS_MIN, Spread, Verdict};
use crate::results::units::{human, human_us, three_digits};
use crate::results::{Results, RowGroup, RowKey, comparisons, labels};

/// Describes the case of a comparison: `writes-burst, networked, page-cache`.
pub fn work(c: &Comparison) -> String {
    let mut words = vec![c.workload.clone()];
    if !c.phase.is_empty() && !c.workload.contains(&c.phase) {
        words.push(c.phase.clone());
    }
    words.push(labels::deployment_name(c.deployment).to_owned());
    words.push(labels::durability_name(c.durability).to_owned());
    words.join(", ")
}

/// Formats a measured value with its unit.
pub fn value(measure: Measure, value: f64) -> String {
    match measure {
        Measure::RecordsPerS => format!("{}/s", human(value)),
        Measure::P99Us => format!("p99 {}", human_us(value)),
        Measure::ServerCores => format!("{} cores", three_digits(value)),
        Measure::GapMs => format!("{} s pause", three_digits(value / 1e3)),
    }
}

/// Formats a ratio with its range: `3.4 (3.1–3.9)`.
pub fn ratio(ratio: &Spread) -> String {
    format!("{} ({}–{})", three_digits(ratio.median), three_digits(ratio.min), three_digits(ratio.max))
}

/// Formats the verdict and its caveats.
fn verdict(c: &Comparison) -> String {
    let found = match c.ratio.count {
        count if count < REPEATS_MIN => format!("too few repeats to tell ({count} of {REPEATS_MIN})"),
        _ => c.verdict.to_string(),
    };
    let words = std::iter::once(found).chain(c.caveats.iter().cloned());
    words.collect::<Vec<_>>().join("; ")
}

/// Renders the table of Walrus against each competitor.
pub fn ratios(comparisons: &[Comparison]) -> Markup {
    let rows: Vec<Vec<Cell>> = comparisons
        .iter()
        .map(|c| {
            let class = match c.verdict {
                Verdict::Faster => "faster",
                Verdict::Slower => "slower",
                Verdict::NoDifferenceShown => "none",
            };
            vec![
                Cell::text(work(c)),
                Cell::text(&c.ours),
                Cell::text(&c.theirs),
                Cell::number(ratio(&c.ratio)),
                Cell::classed(verdict(c), class),
                Cell::number(value(c.measure, c.ours_median)),
                Cell::number(value(c.measure, c.theirs_median)),
                Cell::number(c.ratio.count.to_string()),
            ]
        })
        .collect();
    let tags = comparisons.iter().map(|c| FilterTags {
        system: labels::slug(labels::system_name(&c.competitor)),
        durability: labels::durability_name(c.durability),
        workload: c.workload.clone(),
        ..FilterTags::default()
    });
    table_of(
        "",
        "Walrus ÷ competitor, computed per repeat: median (minimum–maximum). For latency, cores and pauses, a ratio \
         below 1 is better.",
        &["Case", "Ours", "Theirs", "#Ratio", "Verdict", "#Ours", "#Theirs", "#Repeats"],
        tags.zip(rows.iter().map(Vec::as_slice)),
    )
}

/// The original project's published results: label, systems, and the average and maximum writes per second.
const PUBLISHED: [(&str, &[&str], [&str; 2]); 3] = [
    ("Original Walrus, embedded", &["upstream"], ["1,205,762", "1,593,984"]),
    ("Kafka, over TCP", &["kafka", "kafka-java"], ["1,112,120", "1,424,073"]),
    ("RocksDB, embedded", &["rocksdb"], ["432,821", "1,000,000"]),
];
/// The rows for this project, which have no published counterpart.
const OURS: [(&str, &[&str], [&str; 2]); 2] = [
    ("Walrus (this project), over TCP", &["walrus"], ["–", "–"]),
    ("Walrus (this project), embedded", &["walrus-embedded"], ["–", "–"]),
];

/// Renders the original project's published results next to those measured here.
pub fn published(groups: &[RowGroup<'_>]) -> Option<Markup> {
    let cells = |systems: &[&str], workload: &str| -> [Cell; 2] {
        let best = groups
            .iter()
            .filter(|g| g.key.workload == workload && systems.contains(&g.key.system.as_str()))
            .max_by(|a, b| a.median_per_s().total_cmp(&b.median_per_s()));
        let Some(group) = best else { return ["–", "–"].map(Cell::number) };
        let peak = group.spread(|row| row.peak_records_per_s).map_or("–".to_owned(), |s| human(s.median));
        [Cell::number(human(group.median_per_s())), Cell::number(peak)]
    };
    let mut has_any = false;
    let mut rows = Vec::new();
    for (name, systems, published) in PUBLISHED.into_iter().chain(OURS) {
        has_any |=
            groups.iter().any(|g| systems.contains(&g.key.system.as_str()) && g.key.workload.starts_with("writes"));
        let mut row = vec![Cell::text(name)];
        row.extend(published.map(Cell::number));
        row.extend(cells(systems, "writes-burst"));
        row.extend(cells(systems, "writes"));
        rows.push(row);
    }
    has_any.then(|| {
        table(
            "",
            "Writes per second, without an fsync before the acknowledgement. Measured values are medians over the \
             repeats of each system's best row. Compare only embedded with embedded and TCP with TCP. –: not \
             published or not run.",
            &[
                "System",
                "#Published: average",
                "#Published: best",
                "#Here, burst: average",
                "#Burst: best 500 ms",
                "#Here, sustained: average",
                "#Sustained: best 500 ms",
            ],
            &rows,
        )
    })
}

/// Renders the table of sustained writes, for the whole run and for its second half.
pub fn steady(results: &Results, groups: &[RowGroup<'_>]) -> Option<Markup> {
    let rows: Vec<Vec<Cell>> = groups
        .iter()
        .filter(|g| g.key.workload == "writes" && g.key.system != "null")
        .map(|g| {
            let half = g.spread(|row| results.second_half_per_s(row));
            let range = |s: Spread| format!("{} ({}–{})", human(s.median), human(s.min), human(s.max));
            let seconds = g.spread(|row| Some(row.duration_s));
            vec![
                Cell::text(labels::full_name(&g.key)),
                Cell::text(labels::deployment_name(g.key.deployment)),
                Cell::number(seconds.map_or(String::new(), |s| three_digits(s.median))),
                Cell::number(human(g.median_per_s())),
                Cell::number(half.map_or(String::new(), range)),
            ]
        })
        .collect();
    (!rows.is_empty()).then(|| {
        table(
            "",
            "Sustained writes in records per second, as medians over the repeats. The second half (steady state) also \
             shows the minimum and maximum.",
            &["System", "Deployment", "#Seconds", "#Whole run", "#Second half"],
            &rows,
        )
    })
}

/// Renders the table of throughput retained with more topics.
pub fn topics(scaling: &[TopicScaling]) -> Option<Markup> {
    let rows: Vec<Vec<Cell>> = scaling
        .iter()
        .map(|scaling| {
            vec![
                Cell::text(&scaling.row),
                Cell::text(labels::deployment_name(scaling.deployment)),
                Cell::number(scaling.few.to_string()),
                Cell::number(human(scaling.few_median)),
                Cell::number(scaling.many.to_string()),
                Cell::number(human(scaling.many_median)),
                Cell::number(ratio(&scaling.ratio)),
                Cell::number(scaling.ratio.count.to_string()),
            ]
        })
        .collect();
    (!rows.is_empty()).then(|| {
        table(
            "",
            "The same records spread over more topics: median records per second, and the ratio computed per repeat \
             as median (minimum–maximum).",
            &["System", "Deployment", "#Topics", "#Records/s", "#More topics", "#Records/s", "#Ratio", "#Repeats"],
            &rows,
        )
    })
}

/// Renders the table of all verified measurements.
pub fn all_rows(groups: &[RowGroup<'_>]) -> Markup {
    let rows: Vec<Vec<Cell>> = groups.iter().map(group_row).collect();
    let tags = groups.iter().map(|group| FilterTags {
        system: labels::slug(labels::system_name(&group.key.system)),
        durability: labels::durability_name(group.key.durability),
        workload: group.key.workload.clone(),
        ..FilterTags::default()
    });
    table_of(
        "all",
        "All verified measurements, as medians over the repeats.",
        &[
            "Workload",
            "System",
            "Deployment",
            "Durability",
            "#Producers",
            "#Topics",
            "#Nodes",
            "#Bytes",
            "In flight",
            "#Offered/s",
            "#Repeats",
            "#Records/s",
            "#min",
            "#max",
            "#MB/s",
            "#% of ceiling",
            "#p50",
            "#p99",
            "#p99.9",
            "#CPU s/M client",
            "#CPU s/M server",
            "#Written/payload",
            "#Peak MB",
            "#Flushes",
            "#Duplicates",
            "Flags",
        ],
        tags.zip(rows.iter().map(Vec::as_slice)),
    )
}

fn group_row(group: &RowGroup<'_>) -> Vec<Cell> {
    let key: &RowKey = &group.key;
    let median = |f: fn(&SummaryRow) -> Option<f64>| group.spread(f).map(|s| s.median);
    let number = |v: Option<f64>, f: fn(f64) -> String| Cell::number(v.map_or(String::new(), f));
    let rate = group.spread(|row| Some(row.records_per_s));
    let offered = (key.offered_per_s > 0).then_some(key.offered_per_s as f64);
    let duplicates: u64 = group.rows.iter().map(|row| row.duplicates).sum();
    vec![
        Cell::text(&key.workload),
        Cell::text(labels::full_name(key)),
        Cell::text(labels::deployment_name(key.deployment)),
        Cell::text(labels::durability_name(key.durability)),
        Cell::number(key.producers.to_string()),
        Cell::number(key.topics.to_string()),
        Cell::number(key.nodes.to_string()),
        Cell::number(key.record_bytes.to_string()),
        Cell::text(&key.in_flight),
        number(offered, human),
        Cell::number(group.rows.len().to_string()),
        number(rate.map(|s| s.median), human),
        number(rate.map(|s| s.min), human),
        number(rate.map(|s| s.max), human),
        number(median(|row| Some(row.payload_mb_per_s)), three_digits),
        number(median(|row| row.ceiling_pct), three_digits),
        number(median(|row| row.p50_us), human_us),
        number(median(|row| row.p99_us), human_us),
        number(median(|row| row.p999_us), human_us),
        number(median(|row| row.cpu_s_per_million_client), three_digits),
        number(median(|row| row.cpu_s_per_million_server), three_digits),
        number(median(|row| row.disk_bytes_per_payload_byte), three_digits),
        number(median(|row| row.peak_rss_mb), three_digits),
        number(median(|row| row.device_flushes.map(|n| n as f64)), human),
        Cell::number(duplicates.to_string()),
        Cell::text(flags(group)),
    ]
}

/// Returns the flags of all repeats, each with its largest value.
fn flags(group: &RowGroup<'_>) -> String {
    let mut words: Vec<(&str, Option<f64>)> = Vec::new();
    for flag in group.rows.iter().flat_map(|row| row.flags.split_whitespace()) {
        let (word, value) = flag.split_once('=').map_or((flag, None), |(word, value)| (word, value.parse().ok()));
        match words.iter_mut().find(|(known, _)| *known == word) {
            Some((_, most)) => *most = [*most, value].into_iter().flatten().reduce(f64::max),
            None => words.push((word, value)),
        }
    }
    let text = |(word, most): (&str, Option<f64>)| match most {
        Some(most) => format!("{word}={}", three_digits(most)),
        None => word.to_owned(),
    };
    words.into_iter().map(text).collect::<Vec<_>>().join(" ")
}

/// Renders the failed rows with their errors. Returns `None` if there are none.
pub fn failures(results: &Results) -> Option<Markup> {
    let rows: Vec<Vec<Cell>> = results
        .failed()
        .map(|row| {
            let key = RowKey::of(row);
            let error = if row.error.is_empty() { "not verified" } else { row.error.as_str() };
            vec![
                Cell::text(&row.workload),
                Cell::text(labels::full_name(&key)),
                Cell::text(labels::deployment_name(row.deployment)),
                Cell::text(labels::durability_name(row.durability)),
                Cell::number(row.repeat.to_string()),
                Cell::classed(error, "error"),
            ]
        })
        .collect();
    (!rows.is_empty()).then(|| {
        table(
            "all",
            "Failed rows are excluded from all charts and ratios. If a row lost records, its other repeats are \
             excluded too.",
            &["Workload", "System", "Deployment", "Durability", "#Repeat", "Error"],
            &rows,
        )
    })
}

/// Formats the comparisons and the topic scaling results as Markdown tables.
pub fn markdown(comparisons: &[Comparison], scaling: &[TopicScaling]) -> String {
    let mut text = String::new();
    if !comparisons.is_empty() {
        text.push_str("| case | ours | theirs | ratio: median (min–max) | verdict |\n|---|---|---|---|---|\n");
    }
    for c in comparisons.iter().filter(|c| !c.is_vanilla) {
        let line = format!(
            "| {} | {} {} | {} {} | {} | {} |\n",
            work(c),
            c.ours,
            value(c.measure, c.ours_median),
            c.theirs,
            value(c.measure, c.theirs_median),
            ratio(&c.ratio),
            verdict(c)
        );
        text.push_str(&line);
    }
    if !scaling.is_empty() {
        text.push_str("\n| more topics | records/s | fewer topics | ratio: median (min–max) |\n|---|---|---|---|\n");
    }
    for k in scaling {
        let (many, few) = (human(k.many_median), human(k.few_median));
        let line = format!(
            "| {}, {} | {many} | {}: {few} | {} |\n",
            k.row,
            comparisons::topics(k.many),
            k.few,
            ratio(&k.ratio)
        );
        text.push_str(&line);
    }
    text
}

/// Returns true if `RocksDB` was measured, in which case the report notes that it does more than a log.
pub fn has_rocksdb(groups: &[RowGroup<'_>]) -> bool {
    groups.iter().any(|g| g.key.system == "rocksdb" && g.key.deployment == Deployment::Embedded)
}
