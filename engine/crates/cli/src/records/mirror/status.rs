//! `mirror status`: compares the ends and the last records of the copies with the source's, and changes nothing.

use serde::Serialize;
use walrus_common::collections::SortCold;

use super::compare::Depth;
use super::finding::{Finding, Outcome};
use super::layout::Layouts;
use super::pool::Pool;
use super::settings::BothSettings;
use super::source::SourceArgs;
use super::survey::{Pair, Survey, compare_records};
use super::topics::{Selection, Stage};
use crate::failure::Failure;
use crate::output::table::{Table, or_dash};
use crate::output::thousands;
use crate::session::Session;

#[derive(Debug, clap::Args)]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    selection: Selection,
}

/// The field names of these types are a public interface.
#[derive(Debug, Default, Serialize)]
struct TopicStatus {
    topic: String,
    state: &'static str,
    lag: Option<u64>,
    partitions: Vec<PartitionStatus>,
    problem: Option<String>,
}

#[derive(Debug, Serialize)]
struct PartitionStatus {
    partition: i32,
    next_offset: i64,
    source_last_stable_offset: i64,
    source_next_offset: i64,
    lag: u64,
}

impl StatusArgs {
    pub(super) fn run(&self, session: &Session) -> Result<(), Failure> {
        let mut pool = Pool::connect(session, self.source.connect(session)?)?;
        let survey = Survey::load(&self.selection, &mut pool)?;
        let pairs = survey.at(&[Stage::Missing, Stage::Mirror, Stage::Promoted]);
        let copied = survey.at(&[Stage::Mirror, Stage::Promoted]);
        let settings = BothSettings::read(&mut pool, &copied)?;
        let layouts = Layouts::read(&mut pool, &pairs)?;
        let mut reports = compare_records(&mut pool, &copied, &layouts, &settings, Depth::Tail)?;
        let mut rows = Vec::new();
        for pair in pairs {
            let findings = reports.remove(pair.name()).unwrap_or_default().findings;
            rows.push(TopicStatus::new(pair, &layouts[pair.name()], &findings));
        }
        rows.extend(survey.conflicts().iter().map(|(name, conflict)| TopicStatus {
            topic: name.clone(),
            state: "failed",
            problem: Some(conflict.clone()),
            ..TopicStatus::default()
        }));
        rows.sort_cold_by(|one, other| one.topic.cmp(&other.topic));
        // A closed pipe counts as success elsewhere. Here it must not replace the result.
        let printed = if session.output.is_json() {
            session.output.json(&rows)
        } else {
            let mut table = Table::new(&["TOPIC", "STATE", ">PARTITIONS", ">LAG"]);
            for row in &rows {
                let partitions = row.lag.map(|_| row.partitions.len());
                table.row(&[row.topic.clone(), row.state.into(), or_dash(partitions), or_dash(row.lag.map(thousands))]);
            }
            table.print(&session.output)
        };
        let problems: Vec<String> = rows.into_iter().filter_map(|row| row.problem).collect();
        if problems.is_empty() { Ok(printed?) } else { Err(Failure::Refused(problems.join("\n"))) }
    }
}

impl TopicStatus {
    fn new(pair: &Pair, layouts: &Layouts, findings: &[Finding]) -> Self {
        let outcome = Outcome::of(findings);
        let state = match outcome {
            Outcome::Different => "failed",
            Outcome::CannotTell => "unknown",
            Outcome::Equal => pair.stage().name(),
        };
        let has_lag = pair.stage() != Stage::Promoted && outcome != Outcome::Different;
        let partitions = layouts.partitions().filter(|_| has_lag).map(|(partition, source, copy)| PartitionStatus {
            partition,
            next_offset: copy.end,
            source_last_stable_offset: source.last_stable,
            source_next_offset: source.end,
            lag: (source.end - copy.end.max(source.log_start)).max(0) as u64,
        });
        let partitions: Vec<PartitionStatus> = partitions.collect();
        let lag = partitions.iter().map(|it| it.lag).reduce(u64::saturating_add);
        let reasons: Vec<&str> = findings.iter().map(Finding::reason).collect();
        let problem = (!reasons.is_empty()).then(|| reasons.join("\n"));
        TopicStatus { topic: pair.name().to_owned(), state, lag, partitions, problem }
    }
}
