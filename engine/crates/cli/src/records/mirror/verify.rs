//! `mirror verify`: compares every record, the settings and the groups of both clusters, and changes nothing.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::time::{Duration, Instant};

use serde::Serialize;
use walrus_common::collections::SortCold;

use super::compare::Depth;
use super::finding::{Finding, Outcome};
use super::groups::Groups;
use super::layout::Layouts;
use super::pool::Pool;
use super::settings::BothSettings;
use super::source::SourceArgs;
use super::survey::{Pair, Survey, compare_records};
use super::topics::{Selection, Stage};
use crate::failure::Failure;
use crate::output::table::Table;
use crate::output::{Output, count, thousands};
use crate::session::Session;
use crate::units;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

const RESULTS: &str = "\
Exit codes: 0 the clusters are equal, 7 they differ, 8 the command cannot tell.";

#[derive(Debug, clap::Args)]
#[command(after_help = RESULTS)]
pub(crate) struct VerifyArgs {
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    selection: Selection,
    /// How long to wait for a running mirror to copy what the source holds now, and for its open transactions to end
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = units::duration)]
    wait: Duration,
    /// Leave out the settings and the groups, for when they were changed on purpose after the promotion
    #[arg(long)]
    records_only: bool,
}

/// The field names of these types are a public interface.
#[derive(Debug, Default, Serialize)]
struct Report {
    result: Outcome,
    records: u64,
    groups: usize,
    topics: Vec<TopicReport>,
    findings: Vec<Finding>,
}

#[derive(Debug, Serialize)]
struct TopicReport {
    topic: String,
    state: &'static str,
    result: Outcome,
    /// The number of records that were found in both clusters.
    records: u64,
}

impl VerifyArgs {
    pub(super) fn run(&self, session: &Session) -> Result<(), Failure> {
        let mut report = Report::default();
        match self.verify(session, &mut report) {
            Ok(()) => {}
            Err(failure @ (Failure::Usage(_) | Failure::File { .. })) => return Err(failure),
            Err(failure) => report.findings.push(Finding::cannot_tell(format!("cannot tell: {failure}"))),
        }
        report.conclude();
        // A closed pipe counts as success elsewhere. Here it must not replace the result.
        let printed = report.print(&session.output);
        match report.result {
            Outcome::Different => Err(Failure::Different),
            Outcome::CannotTell => Err(Failure::Inconclusive),
            Outcome::Equal => Ok(printed?),
        }
    }

    /// Adds to `report`, which keeps the differences that were found before a failure.
    fn verify(&self, session: &Session, report: &mut Report) -> Result<(), Failure> {
        let mut pool = Pool::connect(session, self.source.connect(session)?)?;
        let survey = Survey::load(&self.selection, &mut pool)?;
        for (name, conflict) in survey.conflicts() {
            report.add_topic(name, "failed", 0, vec![Finding::different(conflict.clone()).in_topic(name)]);
        }
        for pair in survey.at(&[Stage::Missing]) {
            let text = format!("`{}` has not been mirrored; copy it with `mirror run`", pair.name());
            report.add_topic(pair.name(), pair.stage().name(), 0, vec![Finding::different(text).in_topic(pair.name())]);
        }
        let pairs = survey.at(&[Stage::Mirror, Stage::Promoted]);
        let layouts = self.await_copies(&mut pool, &pairs)?;
        let settings = BothSettings::read(&mut pool, &pairs)?;
        let mut records = compare_records(&mut pool, &pairs, &layouts, &settings, Depth::All)?;
        for pair in &pairs {
            let mut found = records.remove(pair.name()).unwrap_or_default();
            if !self.records_only {
                found.findings.extend(compare_settings(pair.name(), &layouts[pair.name()], &settings[pair.name()]));
            }
            report.add_topic(pair.name(), pair.stage().name(), found.records, found.findings);
        }
        if !self.records_only {
            let groups = Groups::in_source(&mut pool, &pairs)?;
            report.findings.extend(groups.compare(&groups.in_walrus(&mut pool)?, &pairs));
            report.groups = groups.names().len();
        }
        Ok(())
    }

    /// Returns the offsets to compare. Under load, a running mirror is always a little behind, so it gets some time to
    /// reach the ends that the source has now.
    fn await_copies(&self, pool: &mut Pool<'_>, pairs: &[&Pair]) -> Result<BTreeMap<String, Layouts>, Failure> {
        let first = Layouts::read(pool, pairs)?;
        let mut layouts = first.clone();
        let mut behind: Vec<&Pair> = pairs.iter().copied().filter(|pair| pair.stage() == Stage::Mirror).collect();
        let began = Instant::now();
        loop {
            behind.retain(|pair| layouts[pair.name()].partitions().any(|(_, source, copy)| copy.end < source.end));
            if behind.is_empty() || began.elapsed() >= self.wait {
                return Ok(layouts);
            }
            std::thread::sleep(POLL_INTERVAL);
            for (name, mut current) in Layouts::read(pool, &behind)? {
                current.forget_writes_since(&first[&name]);
                layouts.insert(name, current);
            }
        }
    }
}

fn compare_settings(topic: &str, layouts: &Layouts, settings: &BothSettings) -> Vec<Finding> {
    let different = |setting: &str, text: String| {
        Finding::different(format!("`{topic}`: {text}")).in_topic(topic).of_setting(setting)
    };
    let replication = settings.source().replication(layouts.source().replicas(), layouts.copy().replicas());
    let mut findings: Vec<Finding> =
        settings.differences(replication).into_iter().map(|(name, text)| different(name, text)).collect();
    findings.extend(settings.source().unknown().map(|rejection| different(rejection.name(), rejection.to_string())));
    let [wanted, found] = [layouts.source(), layouts.copy()].map(|layout| layout.partitions().len());
    if wanted != found {
        findings.push(different(
            "partitions",
            format!("the source has {}, but Walrus has {found}", count(wanted as u64, "partition")),
        ));
    }
    findings
}

impl Report {
    fn add_topic(&mut self, topic: &str, state: &'static str, records: u64, findings: Vec<Finding>) {
        self.topics.push(TopicReport { topic: topic.to_owned(), state, result: Outcome::Equal, records });
        self.records += records;
        self.findings.extend(findings);
    }

    /// Derives the results from the findings.
    fn conclude(&mut self) {
        self.result = Outcome::of(&self.findings);
        self.topics.sort_cold_by(|one, other| one.topic.cmp(&other.topic));
        for finding in &self.findings {
            let concerned = match finding.topic() {
                Some(name) => match self.topics.binary_search_by(|row| row.topic.as_str().cmp(name)) {
                    Ok(index) => &mut self.topics[index..=index],
                    Err(_) => continue,
                },
                // What could not be read may have concerned any topic.
                None if finding.result() == Outcome::CannotTell => &mut self.topics[..],
                None => continue,
            };
            concerned.iter_mut().for_each(|row| row.result = row.result.max(finding.result()));
        }
    }

    fn print(&self, output: &Output) -> io::Result<()> {
        if output.is_json() {
            return output.json(self);
        }
        let mut table = Table::new(&["TOPIC", "STATE", ">RECORDS", "RESULT"]);
        for row in &self.topics {
            table.row(&[row.topic.clone(), row.state.into(), thousands(row.records), row.result.name().into()]);
        }
        if !table.is_empty() {
            table.print(output)?;
        }
        if !table.is_empty() && !self.findings.is_empty() {
            writeln!(io::stdout())?;
        }
        self.findings.iter().try_for_each(|finding| writeln!(io::stdout(), "{}", finding.reason()))?;
        if self.result != Outcome::Equal {
            return Ok(());
        }
        let [records, topics, groups] =
            [(self.records, "record"), (self.topics.len() as u64, "topic"), (self.groups as u64, "group")]
                .map(|(number, noun)| count(number, noun));
        output.done(serde_json::Value::Null, &format!("equal: compared {records} in {topics}, and {groups}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_doubt_without_a_topic_concerns_all_topics_and_such_a_difference_concerns_none() {
        for (finding, expected) in [
            (Finding::cannot_tell(String::new()), Outcome::CannotTell),
            (Finding::different(String::new()), Outcome::Equal),
        ] {
            let mut report = Report::default();
            report.add_topic("t", "mirror", 0, vec![finding]);
            report.conclude();
            assert_eq!(report.topics[0].result, expected);
        }
    }
}
