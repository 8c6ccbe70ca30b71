//! `mirror status`: compares the ends of the copies with those of the source, and changes nothing.

use std::collections::BTreeMap;

use serde::Serialize;

use super::settings::Settings;
use super::source::{Source, SourceArgs};
use super::spot_check::find_difference;
use super::topics::{Selection, Stage, Topic};
use crate::failure::Failure;
use crate::kafka::settings::describe_one;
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
        Stage::Mirror => {
            let compared = partitions(topic, source, destination)?;
            let ends: BTreeMap<i32, i64> = compared.iter().map(|it| (it.partition, it.next_offset)).collect();
            if let Some(partition) = differing(topic, &ends, source, destination)? {
                return Err(topic.diverged(partition));
            }
            ("mirror", compared)
        }
        Stage::Promoted => {
            require_no_late_records(topic, source, destination)?;
            ("promoted", Vec::new())
        }
    };
    let lag = partitions.iter().map(|it| it.lag).reduce(u64::saturating_add);
    Ok(TopicStatus { topic: topic.name.clone(), state, lag, partitions, problem: None })
}

/// Fails if the source has records that its promoted copy lacks.
fn require_no_late_records(topic: &Topic, source: &mut Source, destination: &mut Destination) -> Result<(), Failure> {
    let name = &topic.name;
    let partitions = topic.partitions();
    let ends = source.query(|cluster| cluster.offsets(name, &partitions, LATEST))?;
    let ends: BTreeMap<i32, i64> = partitions.into_iter().zip(ends).collect();
    let copied = ends_of_copy(topic, destination)?;
    let mut late = ends.keys().copied().find(|index| ends[index] > copied.get(*index as usize).copied().unwrap_or(0));
    if late.is_none() {
        late = differing(topic, &ends, source, destination)?;
    }
    let Some(partition) = late else { return Ok(()) };
    Err(Failure::Refused(format!(
        "`{name}` has been promoted, but Walrus lacks the source's last records of {name}/{partition}; move their \
         producer to Walrus, and send them again"
    )))
}

/// Returns a partition that differs from its copy just before its offset in `ends`.
fn differing(
    topic: &Topic,
    ends: &BTreeMap<i32, i64>,
    source: &mut Source,
    destination: &mut Destination,
) -> Result<Option<i32>, Failure> {
    let name = &topic.name;
    let described = [source.query(|cluster| describe_one(cluster, name))?, describe_one(destination.cluster(), name)?];
    let is_compacted = described.iter().any(|settings| Settings::new(settings).is_compacted());
    find_difference(source, destination.cluster(), name, ends, is_compacted)
}

fn ends_of_copy(topic: &Topic, destination: &mut Destination) -> Result<Vec<i64>, Failure> {
    let partitions = all_partitions(&destination.cluster().topic(&topic.name)?);
    Ok(destination.cluster().offsets(&topic.name, &partitions, LATEST)?)
}

/// Compares each partition with its copy. Fails with [`Failure::Refused`] if the source has lost records.
pub(super) fn partitions(
    topic: &Topic,
    source: &mut Source,
    destination: &mut Destination,
) -> Result<Vec<PartitionStatus>, Failure> {
    // The copy is read first. Otherwise a running mirror could make it seem ahead of the source.
    compare(topic, &ends_of_copy(topic, destination)?, source)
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
