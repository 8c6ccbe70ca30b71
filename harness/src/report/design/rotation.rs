//! What rotation gains and what it costs.

use super::{Evidence, section, with_and_without};
use crate::chart::{Bar, Plot, Section, Tone};
use crate::report::hosts;
use crate::report::view::{self, View};
use crate::results::case::{Case, Kind};
use crate::results::csv::SummaryRow;
use crate::results::measure::{Measure, Reading};
use crate::results::{RowGroup, RowKey, labels};

const ROTATING: &str = "rotating";
const THROUGHPUT: Measure = Measure::UncompressedMbPerS;

pub(super) fn balance(view: &View<'_>, cases: &[&RowKey]) -> Evidence {
    let clause = |(is_rotating, subject): (bool, &str)| {
        let named = |case: &&RowKey| Some((against_kafka(view, case, is_rotating)?, labels::case_title(case)));
        let mut ratios: Vec<(f64, String)> = cases.iter().filter_map(named).collect();
        ratios.sort_by(|a, b| a.0.total_cmp(&b.0));
        match ratios.as_slice() {
            [] => None,
            [(only, title)] => Some(format!("{subject} writes {only:.2} times as much as Kafka in “{title}”")),
            [(least, worst), .., (most, best)] => Some(format!(
                "{subject} writes from {least:.2} times as much as Kafka (“{worst}”) to {most:.2} (“{best}”)"
            )),
        }
    };

    let subjects = [(false, "with rotation by load, Walrus"), (true, "with rotate=always and small segments, Walrus")];
    Evidence {
        clauses: subjects.into_iter().filter_map(clause).collect(),
        about: format!(
            "Acknowledged records, on disks and links that are throttled to a model's scale.\n{}",
            hosts::LEGEND
        ),
        plot: Some(Plot::Traffic(cases.iter().filter_map(|case| hosts::panel(view, case)).collect())),
        ..Evidence::default()
    }
}

/// Returns the throughput of Walrus divided by that of Kafka under the same client.
fn against_kafka(view: &View<'_>, case: &RowKey, is_rotating: bool) -> Option<f64> {
    let groups = view.systems(case);
    let of = |name: &'static str| groups.iter().filter(move |group| labels::column_name(&group.key) == name);
    let kafka = of("Kafka").next().filter(|_| case.case.kind == Kind::Capacity)?;
    let walrus =
        of("Walrus").find(|group| group.key.has(ROTATING) == is_rotating && group.key.client == kafka.key.client)?;
    Some(view::ratio([walrus, kafka], THROUGHPUT)?.value)
}

pub(super) fn cost(view: &View<'_>, cases: &[&RowKey]) -> Evidence {
    let mut evidence = Evidence::default();
    for key in cases {
        let case = &view.systems(key)[0].key.case;
        let title = labels::case_title(key);
        evidence.about += &format!("{title}: {}. {}\n", hosts::hardware(case), case.about);

        let measure = Measure::of_case(key);
        let mut main = section(view, key, view::title(key, measure), |group| view::read(group, measure));
        if case.kind == Kind::Capacity {
            main.title = format!("{title}: writes");
            add_limit(&mut main, hosts::limit_mb_per_s(case));
        }
        evidence.sections.push(main);
        if case.read_back {
            let mut reads = section(view, key, format!("{title}: reading the backlog"), read_back);
            add_limit(
                &mut reads,
                case.read_limit().map(|bytes| bytes * case.body().compression_ratio(case.codec) / 1e6),
            );
            evidence.sections.push(reads);
        }

        let change = with_and_without(view, key, ROTATING).and_then(|pair| change(case, pair, measure));
        evidence.clauses.extend(change.map(|change| format!("in “{title}”, rotate=always {change}")));
    }
    evidence
}

/// Says how the first row differs from the second.
fn change(case: &Case, pair: [&RowGroup<'_>; 2], measure: Measure) -> Option<String> {
    if case.kind != Kind::Capacity {
        let [with, without] = pair.map(|group| view::read(group, measure));
        let name = if measure == Measure::P99Us { "p99" } else { "result" };
        return Some(format!("takes the {name} from {} to {}", without?.text, with?.text));
    }

    let mut text = format!("writes at {:.2} of the default's speed", view::ratio(pair, measure)?.value);
    if let Some(reads) = view::ratio(pair, Measure::DrainPerS) {
        let [with, without] = pair.map(link_bytes);
        text += &format!(
            " and is read at {:.2}, with {:.2} instead of {:.2} bytes on the links per byte delivered",
            reads.value, with?, without?
        );
    }
    Some(text)
}

fn link_bytes(group: &RowGroup<'_>) -> Option<f64> {
    Some(group.spread(|row| row.link_bytes_per_read_byte)?.median)
}

fn read_back(group: &RowGroup<'_>) -> Option<Reading> {
    let mb_per_s = |row: &SummaryRow| Some(row.drain_per_s? * row.case.record_bytes().mean() / 1e6);
    let reading = Reading::of(group.rounds(mb_per_s), |median| THROUGHPUT.format(median))?;
    Some(Reading { detail: format!("{:.2} link bytes per byte", link_bytes(group)?), ..reading })
}

fn add_limit(section: &mut Section, mb_per_s: Option<f64>) {
    let reading = Reading::of(mb_per_s.map(|limit| (1, limit)), |limit| THROUGHPUT.format(limit));
    let bar = |reading| Bar { name: "Limit".into(), variant: String::new(), tone: Tone::LIMIT, reading };
    section.bars.extend(reading.map(bar));
}
