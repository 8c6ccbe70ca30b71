//! `mirror status`: compares the ends of the copies with those of the source, and changes nothing.

use serde::Serialize;

use super::source::{Source, SourceArgs};
use super::topics::{Selection, Stage, Topic};
use crate::failure::Failure;
use crate::kafka::{EARLIEST, LATEST};
use crate::output::table::{Table, or_dash};
use crate::output::thousands;
use crate::records::destination::Destination;
use crate::records::reader::all_partitions;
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
pub(super) struct PartitionStatus {
    pub(super) partition: i32,
    pub(super) next_offset: i64,
    pub(super) source_last_stable_offset: i64,
    pub(super) source_next_offset: i64,
    lag: u64,
}

impl StatusArgs {
    pub(super) fn run(&self, session: &Session) -> Result<(), Failure> {
        let mut source = self.source.connect(session)?;
        let mut destination = Destination::connect(&session.config)?;
        let mut orphans = self.selection.copies(&mut destination)?;
        let topics = if orphans.is_empty() {
            self.selection.require_in_source(&mut source)?
        } else {
            self.selection.in_source(&mut source)?
        };
        orphans.retain(|name, _| !topics.contains_key(name));
        let failed =
            |topic, problem| TopicStatus { topic, state: "failed", problem: Some(problem), ..TopicStatus::default() };
        let mut rows = Vec::new();
        for (name, topic) in topics {
            rows.push(match status(&topic, &mut source, &mut destination) {
                Err(Failure::Refused(problem)) => failed(name, problem),
                row => row?,
            });
        }
        rows.extend(orphans.into_keys().map(|name| failed(name.clone(), orphaned(&name))));
        if session.output.is_json() {
            session.output.json(&rows)?;
        } else {
            let mut table = Table::new(&["TOPIC", "STATE", ">PARTITIONS", ">LAG"]);
            for row in &rows {
                let partitions = row.lag.map(|_| row.partitions.len());
                table.row(&[row.topic.clone(), row.state.into(), or_dash(partitions), or_dash(row.lag.map(thousands))]);
            }
            table.print(&session.output)?;
        }
        let problems: Vec<String> = rows.into_iter().filter_map(|row| row.problem).collect();
        if problems.is_empty() { Ok(()) } else { Err(Failure::Refused(problems.join("\n"))) }
    }
}

/// Describes a copy whose topic the source does not have.
pub(super) fn orphaned(topic: &str) -> String {
    format!("the source does not have `{topic}`; delete its copy, or keep it with `mirror promote --without-source`")
}

fn status(topic: &Topic, source: &mut Source, destination: &mut Destination) -> Result<TopicStatus, Failure> {
    let (state, partitions) = match topic.stage(destination)? {
        Stage::Missing => ("missing", compare(topic, &[], source)?),
        Stage::Mirror => ("mirror", partitions(topic, source, destination)?),
        Stage::Promoted => ("promoted", Vec::new()),
    };
    let lag = partitions.iter().map(|it| it.lag).reduce(u64::saturating_add);
    Ok(TopicStatus { topic: topic.name.clone(), state, lag, partitions, problem: None })
}

/// Compares each partition with its copy. Fails with [`Failure::Refused`] if the source has lost records.
pub(super) fn partitions(
    topic: &Topic,
    source: &mut Source,
    destination: &mut Destination,
) -> Result<Vec<PartitionStatus>, Failure> {
    // The copy is read first. Otherwise a running mirror could make it seem ahead of the source.
    let copied = all_partitions(&destination.cluster().topic(&topic.name)?);
    compare(topic, &destination.cluster().offsets(&topic.name, &copied, LATEST)?, source)
}

fn compare(topic: &Topic, copied: &[i64], source: &mut Source) -> Result<Vec<PartitionStatus>, Failure> {
    let partitions = topic.partitions();
    let starts = source.query(|cluster| cluster.offsets(&topic.name, &partitions, EARLIEST))?;
    let stable = source.query(|cluster| cluster.stable_offsets(&topic.name, &partitions))?;
    let ends = source.query(|cluster| cluster.offsets(&topic.name, &partitions, LATEST))?;
    let compare = |(index, partition): (usize, i32)| {
        let next_offset = copied.get(index).copied().unwrap_or(0);
        topic.require_end(partition, ends[index], next_offset)?;
        let lag = (ends[index] - next_offset.max(starts[index])).max(0) as u64;
        Ok(PartitionStatus {
            partition,
            next_offset,
            source_last_stable_offset: stable[index],
            source_next_offset: ends[index],
            lag,
        })
    };
    partitions.into_iter().enumerate().map(compare).collect()
}
