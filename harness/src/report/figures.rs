//! Decides which charts a run gets. Every case has one, so a new workload needs no code here.

use walrus_drivers::{Ceiling, Client, Deployment};

use super::line::Line;
use super::scorecard::Scorecard;
use super::sweep::Sweep;
use super::view::{self, View};
use super::{design, hosts};
use crate::chart::overview::{Overview, Row};
use crate::chart::{Bar, Figure, Plot, Section, Series, Strip};
use crate::results::case::Kind;
use crate::results::csv::{SummaryRow, ThroughputRow};
use crate::results::measure::Measure;
use crate::results::stats::Better;
use crate::results::units::thousands;
use crate::results::{RowGroup, RowKey, labels};

/// The charts of a run, by tab.
#[derive(Debug, Default)]
pub struct Figures {
    /// The answers to questions about the design.
    pub answers: Vec<Figure>,
    pub first: Option<Figure>,
    /// The main curve of each featured sweep. The other curves are in the tabs.
    pub sweeps: Vec<Figure>,
    pub throughput: Vec<Figure>,
    pub latency: Vec<Figure>,
    pub cost: Vec<Figure>,
    pub failures: Vec<Figure>,
}

impl Figures {
    pub fn of(view: &View<'_>) -> Self {
        let answers = design::answers(view).into_iter().flat_map(|answer| answer.figures).collect();
        let mut all = Self { answers, first: first(view), ..Self::default() };
        for sweep in Sweep::all(view) {
            for (index, measure) in sweep.measures().into_iter().enumerate() {
                let place =
                    if index == 0 && sweep.is_featured { &mut all.sweeps } else { all.tab(measure, index == 0) };
                place.extend(sweep.figure(view, measure));
            }
        }

        let mut cases: Vec<&RowKey> = view.cases.iter().collect();
        cases.sort_by_key(|key| match key.case.kind {
            Kind::Sustained => 0,
            Kind::Saturation | Kind::Tail | Kind::Backlog => 1,
            Kind::ReadWarm | Kind::ReadCold => 2,
            _ => 3,
        });
        for case in cases {
            for measure in Measure::all_of_case(case) {
                let is_first = measure == Measure::of_case(case);
                let mut groups = view.systems(case);
                if is_first && measure.better() == Better::Higher {
                    groups.extend(ceilings(view, case));
                }
                all.tab(measure, is_first).extend(figure(view, case, &groups, measure).map(|figure| match measure {
                    Measure::P99Us => with_percentiles(figure, view, case),
                    _ if is_first && case.case.kind.is_throttled() && case.case.has_hosts() => {
                        with_traffic(figure, view, case)
                    }
                    _ if is_first => with_timeline(figure, view, case),
                    _ => figure,
                }));
            }
        }
        all.failures.extend(super::survival::figure(view));
        all
    }

    /// Returns the tab of a measure. `is_first` is true if the case is judged by it.
    fn tab(&mut self, measure: Measure, is_first: bool) -> &mut Vec<Figure> {
        match measure {
            Measure::GapMs if is_first => &mut self.failures,
            Measure::GapMs | Measure::P99Us | Measure::QuietP99Us => &mut self.latency,
            _ if measure.is_cpu() || measure.is_size() => &mut self.cost,
            _ => &mut self.throughput,
        }
    }

    /// Returns the charts that open the report: the answers, the burst and the sweeps, or else the first case.
    pub fn main(&self) -> Vec<&Figure> {
        let count = (self.answers.len() + usize::from(self.first.is_some()) + self.sweeps.len()).max(1);
        self.iter().take(count).collect()
    }

    pub fn iter(&self) -> impl Iterator<Item = &Figure> {
        // Costs come last, so that a failover opens with its time without writes.
        let tabs = [&self.sweeps, &self.throughput, &self.latency, &self.failures, &self.cost];
        self.answers.iter().chain(&self.first).chain(tabs.into_iter().flatten())
    }
}

/// Returns the first chart: the first burst that is no part of a sweep, with one bar for each main system and client.
pub fn first(view: &View<'_>) -> Option<Figure> {
    let case = view
        .cases
        .iter()
        .find(|key| key.case.kind == Kind::Burst && key.case.varies.is_empty() && key.case.question.is_none())?;
    let mut groups = view.systems(case);
    if groups.iter().any(|group| view.is_main(&group.key.system) && labels::rank(&group.key.system).0 > 0) {
        groups.retain(|group| view.is_main(&group.key.system) && group.key.client != Client::Java);
    }
    let mut seen = Vec::new();
    groups.retain(|group| {
        let bar = (labels::column_name(&group.key), group.key.client);
        let is_new = !seen.contains(&bar);
        seen.push(bar);
        is_new
    });
    let mut figure = figure(view, case, &groups, Measure::RecordsPerS)?;
    figure.title = "Writes per second".to_owned();
    let about = "A burst that fits in the page cache. Every acknowledged record was read back.";
    figure.subtitle =
        format!("{about}\n{}, {}. {}", labels::load(&case.case, ""), view::extent(&groups), marks(&groups));
    figure.subtitle += &notes(&groups, Measure::RecordsPerS);
    Some(figure)
}

/// Returns the chart of the whole result, or `None` if the run compares nothing.
pub fn overview(card: &Scorecard) -> Option<Overview> {
    let shown = card.overview();
    let lines: Vec<&Line> = shown.compared().collect();
    let groups = lines.chunk_by(|a, b| a.category() == b.category());
    ratios(card, groups.map(|lines| (lines[0].category().name(), lines.to_vec())))
}

/// Returns the README's chart, or `None` if the run has none of its lines.
pub fn headlines(card: &Scorecard) -> Option<Overview> {
    let groups = [("Main figures", card.headlines()), ("Largest losses in speed and CPU time", card.largest_losses())];
    ratios(card, groups.into_iter().filter(|(_, lines)| !lines.is_empty()))
}

fn ratios<'l>(card: &Scorecard, groups: impl Iterator<Item = (&'static str, Vec<&'l Line>)>) -> Option<Overview> {
    let row = |line: &&Line| Row {
        label: line.label.clone(),
        note: line.remark(),
        values: [line.brief(0), line.brief(1)],
        ratio: line.ratio,
    };
    let groups: Vec<_> = groups.map(|(name, lines)| (name, lines.iter().map(row).collect())).collect();
    (!groups.is_empty()).then(|| Overview {
        title: format!("{} against {}", card.columns[0].name, card.columns[1].name),
        systems: [0, 1].map(|column| (card.columns[column].name.clone(), card.columns[column].tone)),
        groups,
    })
}

/// Returns a further line of a subtitle with what differs between the systems, or an empty string.
pub(super) fn notes(groups: &[&RowGroup<'_>], measure: Measure) -> String {
    let notes = view::notes(groups, measure);
    if notes.is_empty() { String::new() } else { format!("\nNote: {}.", notes.join("; ")) }
}

/// Explains the bars and the lines across them.
pub(super) fn marks(groups: &[&RowGroup<'_>]) -> String {
    let has_range = groups.iter().any(|group| group.rows.len() > 1);
    if has_range { format!("Median and range of {}.", view::rounds(groups)) } else { "One run.".to_owned() }
}

/// Returns the fastest `raw` row of each deployment.
fn ceilings<'v>(view: &'v View<'_>, case: &RowKey) -> Vec<&'v RowGroup<'v>> {
    let all = view.all(case);
    let of = |deployment| {
        let raw = all
            .iter()
            .copied()
            .filter(|group| group.key.ceiling == Some(Ceiling::Hardware) && group.key.deployment == deployment);
        view::representative(raw.filter(|group| group.rows[0].is_valid()), Measure::RecordsPerS)
    };
    [Deployment::Networked, Deployment::Embedded].into_iter().filter_map(of).collect()
}

fn figure(view: &View<'_>, case: &RowKey, groups: &[&RowGroup<'_>], measure: Measure) -> Option<Figure> {
    // `None` is the section of the ceilings.
    let client = |group: &RowGroup<'_>| group.key.ceiling.is_none().then_some(group.key.client);
    let mut groups = groups.to_vec();
    groups.sort_by_key(|group| (client(group).is_none(), client(group)));
    let sections = groups.chunk_by(|a, b| client(a) == client(b));
    let sections: Vec<Section> = sections.filter_map(|part| section(view, part, client(part[0]), measure)).collect();
    groups.retain(|group| client(group).is_some());
    let extent = view::extent(&groups);
    let better = if measure.better() == Better::Higher { "Higher" } else { "Lower" };
    let about = &case.case.about;
    let load = labels::load(&groups.first()?.key.case, "");
    let rounds = marks(&groups);
    (!sections.is_empty()).then(|| Figure {
        title: view::title(case, measure),
        subtitle: format!("{about}\n{load}, {extent}. {rounds} {better} is better.").trim().to_owned()
            + &notes(&groups, measure),
        sections,
        tick: Some(measure.tick()),
        plot: None,
    })
}

fn section(view: &View<'_>, groups: &[&RowGroup<'_>], client: Option<Client>, measure: Measure) -> Option<Section> {
    let name = |group: &RowGroup<'_>| labels::column_name(&group.key).to_owned();
    let bar = |group: &&RowGroup<'_>| {
        let deployment = labels::deployment_name(group.key.deployment).to_owned();
        Some(Bar {
            name: name(group),
            variant: if client.is_some() { labels::variant_name(&group.key) } else { deployment },
            tone: view.row_tone(&group.key),
            reading: view::read(group, measure)?,
        })
    };
    let bars: Vec<Bar> = groups.iter().filter_map(bar).collect();
    // The first system is compared with the next one that had the same client and settings as its first row.
    let first = name(groups[0]);
    let like = || groups.iter().copied().filter(|other| view.is_like(&groups[0].key, &other.key));
    let ratio = like().map(name).find(|other| *other != first).and_then(|second| {
        let best = |system: &str| view::representative(like().filter(|group| name(group) == system), measure);
        Some((format!("{first} ÷ {second}"), view::ratio([best(&first)?, best(&second)?], measure)?))
    });
    let is_shared = groups.iter().any(|group| name(group) != first);
    let title = match client {
        None => "Limit of the machine: a program that only writes the bytes".to_owned(),
        Some(Client::Own) => "Own protocol and client".to_owned(),
        Some(Client::Embedded) => "Embedded in the client's process".to_owned(),
        Some(Client::Light) if is_shared => "Kafka protocol, same light client".to_owned(),
        Some(client) => {
            format!("Kafka protocol, {}{}", if is_shared { "same client: " } else { "" }, labels::client_name(client))
        }
    };
    (!bars.is_empty()).then_some(Section { title, bars, ratio })
}

pub(super) fn series(view: &View<'_>, key: &RowKey, points: Vec<(f64, f64)>) -> Series {
    let parts = [labels::client_name(key.client), &labels::variant_name(key)];
    let parts: Vec<&str> =
        parts.iter().flat_map(|part| part.split(", ")).filter(|part| !["", "tuned"].contains(part)).collect();
    Series { name: format!("{} ({})", labels::column_name(key), parts.join(", ")), tone: view.row_tone(key), points }
}

/// Replaces the bars with those that stand beside the traffic of each node.
fn with_traffic(figure: Figure, view: &View<'_>, case: &RowKey) -> Figure {
    let plot = hosts::panel(view, case).map(|panel| Plot::Traffic(vec![panel]));
    let subtitle = format!("{}. {}\n{}", labels::load(&case.case, ""), marks(&view.systems(case)), hosts::LEGEND);
    Figure { subtitle, sections: Vec::new(), plot, ..figure }
}

fn with_timeline(mut figure: Figure, view: &View<'_>, case: &RowKey) -> Figure {
    figure.plot = timeline(view, case);
    if figure.plot.is_some() {
        figure.subtitle += "\nThe timelines show the median run, with peaks clipped and the longest gap placed where \
            throughput was lowest.";
    }
    figure
}

/// Returns the timelines of the rows that record their longest gap.
pub(super) fn timeline(view: &View<'_>, case: &RowKey) -> Option<Plot> {
    let strip = |group: &RowGroup<'_>| {
        let row = group.typical(Measure::of_case(case));
        let gap_s = row.gap_ms.filter(|_| row.is_valid())? / 1e3;
        let samples = view.results.throughput.get(&row.run_id)?;
        let ramp_s = row.ramp_s.unwrap_or(0.0);
        let points = rates(samples);
        let first_event_s = row.case.events().first().map_or(0.0, |event| event.at.as_secs_f64());
        let gap =
            gap_start(&points, ramp_s.max(first_event_s), gap_s, row.records_per_s).map(|start_s| (start_s, gap_s));
        Some(Strip { series: series(view, &group.key, points), rate: row.records_per_s, ramp_s, gap })
    };
    let strips: Vec<Strip> = view.systems(case).into_iter().filter_map(strip).collect();
    let raw = view::representative(ceilings(view, case).into_iter(), Measure::RecordsPerS);
    let disk = raw.and_then(|raw| raw.spread(|row| Some(row.records_per_s))).map(|rate| ("disk limit", rate.median));
    let limit = disk.or(case.case.rate_per_s.map(|rate| ("offered", rate as f64)));
    let limit = limit.map(|(name, rate)| (format!("{name}: {} records/s", thousands(rate)), rate));
    (!strips.is_empty()).then_some(Plot::Timeline { strips, limit })
}

/// Converts cumulative samples to the end of each interval in seconds and the records per second during it.
fn rates(samples: &[ThroughputRow]) -> Vec<(f64, f64)> {
    let mut before = (0, 0);
    let rate = |sample: &ThroughputRow| {
        // A shorter interval is the remainder at the end of a run.
        let ms = sample.t_ms.checked_sub(before.0).filter(|ms| *ms >= 80)?;
        let records = sample.records_acked.saturating_sub(before.1);
        before = (sample.t_ms, sample.records_acked);
        Some((sample.t_ms as f64 / 1e3, records as f64 * 1e3 / ms as f64))
    };
    samples.iter().filter_map(rate).collect()
}

/// Estimates when the longest gap began: at the start of the deepest dip after the ramp. The samples do not say,
/// because the gap may affect only one topic.
fn gap_start(points: &[(f64, f64)], ramp_s: f64, gap_s: f64, usual_rate: f64) -> Option<f64> {
    let points = &points[points.partition_point(|point| point.0 <= ramp_s)..];
    let interval_s = points.get(1)?.0 - points[0].0;
    let half = ((gap_s / 2.0 / interval_s) as usize).max(1);
    let sums = points.windows(half).map(|window| window.iter().map(|point| point.1).sum::<f64>());
    let (deepest, _) = sums.enumerate().min_by(|a, b| a.1.total_cmp(&b.1))?;
    let before = points[..deepest].iter().rev().take(half).take_while(|point| point.1 < 0.85 * usual_rate).count();
    Some(points[deepest - before].0 - interval_s)
}

/// Adds the latency over the percentile. Each point is a median of the rounds, like the figures beside the bars.
fn with_percentiles(mut figure: Figure, view: &View<'_>, case: &RowKey) -> Figure {
    let samples = |row: &SummaryRow| view.results.latency.get(&row.run_id).filter(|_| row.is_valid());
    let curve = |group: &RowGroup<'_>| {
        let point = |percentile: f64| {
            let latency_us = |row: &SummaryRow| {
                Some(samples(row)?.iter().find(|sample| sample.percentile.total_cmp(&percentile).is_eq())?.latency_us)
            };
            Some((percentile, group.spread(latency_us)?.median.max(1.0)))
        };
        let percentiles = group.rows.iter().find_map(|row| samples(row))?.iter().map(|sample| sample.percentile);
        let points: Vec<(f64, f64)> =
            percentiles.filter(|percentile| (50.0..=99.91).contains(percentile)).filter_map(point).collect();
        (points.len() > 1).then(|| series(view, &group.key, points))
    };
    let curves: Vec<Series> = view.systems(case).into_iter().filter_map(curve).collect();
    if !curves.is_empty() {
        figure.subtitle += "\nThe curves show each percentile's median over the runs.";
        figure.plot = Some(Plot::Percentiles(curves));
    }
    figure
}
