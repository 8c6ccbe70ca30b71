//! `group seek` and `group delete`.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::ResponseError;
use kafka_protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use kafka_protocol::messages::offset_delete_request::{OffsetDeleteRequestPartition, OffsetDeleteRequestTopic};
use kafka_protocol::messages::{DeleteGroupsRequest, OffsetCommitRequest, OffsetDeleteRequest};
use serde_json::json;
use walrus_client::protocol::SeekTo;
use walrus_client::protocol::status::GroupKind;
use walrus_common::collections::CollectOrdered;
use walrus_common::types::Offset;

use super::load::{Group, Groups};
use super::share;
use crate::admin::count;
use crate::admin::partitions::Partitions;
use crate::admin::position::{Position, Selection};
use crate::failure::Failure;
use crate::kafka::{Cluster, KafkaError, To, check, text, topic_name};
use crate::output::table::{self, Table, or_dash};
use crate::session::Session;

#[derive(Debug, clap::Args)]
pub(crate) struct SeekArgs {
    /// Name of the group
    group: String,
    /// The next record to read: `first`, `last` (after the newest), an offset, an ISO time, or an age such as 15m
    #[arg(long, value_name = "POSITION", value_parser = Position::parse)]
    to: Position,
    /// A topic, or one partition such as orders/3; may be repeated; defaults to all topics of the group
    #[arg(long, short, value_parser = Selection::parse)]
    topic: Vec<Selection>,
    /// Create a Kafka group if the name is new, and allow topics that the group has not read yet
    #[arg(long, requires = "topic")]
    create: bool,
    /// With --create, make the new group a share group
    #[arg(long, requires = "create")]
    share: bool,
    /// Only show the new offsets
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, clap::Args)]
pub(crate) struct DeleteArgs {
    /// Name of the group
    group: String,
    /// Delete only the offsets of this topic, or of one partition such as orders/3
    #[arg(long, short, value_parser = Selection::parse)]
    topic: Option<Selection>,
}

/// New offsets by topic and partition.
pub(crate) type Moves = BTreeMap<String, BTreeMap<i32, u64>>;

pub(super) fn seek(session: &mut Session, args: &SeekArgs) -> Result<(), Failure> {
    let name = args.group.as_str();
    let mut groups = Groups::load(session, |group| group == name)?;
    if !args.create {
        groups.require(name, "to create it, add --create and --topic")?;
    }

    let Groups { cluster, loaded, partitions, .. } = &mut groups;
    if args.share {
        if loaded.iter().any(|group| group.kind == GroupKind::Kafka) {
            return Err(Failure::Refused(format!("--share: `{name}` is a consumer group; choose another name")));
        }
        loaded.retain(|group| group.kind == GroupKind::Share);
    }
    let is_share = args.share || loaded.iter().any(|group| group.kind == GroupKind::Share);

    let reads: BTreeSet<&str> = loaded.iter().flat_map(Group::topics).collect_ordered();
    let whole = |topic: &&str| Selection { topic: (*topic).into(), partition: None };
    let selections = if args.topic.is_empty() { reads.iter().map(whole).collect() } else { args.topic.clone() };
    if selections.is_empty() {
        return Err(Failure::Refused(format!("group `{name}` has no offsets; add --create and --topic")));
    }

    // As in `SEEK`, a Kafka group takes precedence over a cursor with the same name.
    let owner = |topic: &str| loaded.iter().find(|group| group.topics().contains(topic)).or(loaded.first());
    let mut moves = Moves::new();
    for selection in &selections {
        let offsets = selection.resolve(cluster, args.to, "--to")?;
        if !args.create && !reads.contains(selection.topic.as_str()) {
            return Err(Failure::Refused(format!(
                "--topic: group `{name}` reads {}, but not `{}`; to give it offsets there, add --create",
                table::list(&reads),
                selection.topic
            )));
        }
        moves.entry(selection.topic.clone()).or_default().extend(offsets);
    }

    if !args.dry_run {
        if let Some(queue) = loaded.iter().find(|group| group.kind == GroupKind::Share) {
            confirm_skipping(session, queue, partitions, &moves)?;
        }
        let (cursors, kafka): (Moves, Moves) = moves
            .clone()
            .into_iter()
            .partition(|(topic, _)| owner(topic).is_some_and(|it| it.kind == GroupKind::Cursor));
        if !kafka.is_empty() {
            let moved = if is_share { share::seek(cluster, name, &kafka) } else { commit(cluster, name, &kafka) };
            moved.map_err(|error| explain(name, error))?;
        }
        for (topic, offsets) in &cursors {
            for (index, offset) in offsets {
                session.client()?.seek(&format!("{topic}/{index}"), name, SeekTo::Offset(*offset))?;
            }
        }
    }

    report_moves(session, args, &moves, owner)
}

/// Asks for confirmation if `moves` pass over records that a share group has not finished. Moving back cannot undo
/// that, because the group forgets which ones they were.
fn confirm_skipping(session: &Session, queue: &Group, partitions: &Partitions, moves: &Moves) -> Result<(), Failure> {
    let skipped = queue.partitions.iter().filter_map(|it| {
        let offsets = Offset(it.offset?)..Offset(*moves.get(&it.topic)?.get(&it.partition)?);
        let records = partitions.get(&it.topic, it.partition)?.records_in(offsets);
        Some(it.lag.map_or(records, |lag| lag.min(records)))
    });
    match skipped.sum() {
        0 => Ok(()),
        records => {
            session.confirm(&format!("Let `{}` skip up to {}?", queue.name, count(records, "unfinished record")))
        }
    }
}

/// Says how many records the share group among `groups` has not finished in the selected partitions, if any.
fn unfinished(groups: &[Group], only: Option<&Selection>) -> String {
    let all = groups.iter().filter(|group| group.kind == GroupKind::Share).flat_map(|group| &group.partitions);
    let selected = all.filter(|it| only.is_none_or(|only| only.contains(&it.topic, it.partition)));
    match selected.map(|it| it.lag).sum() {
        Some(0) => String::new(),
        Some(records) => format!(" It forgets {}.", count(records, "unfinished record")),
        None => " It forgets its unfinished records, which cannot be counted while a partition has no leader.".into(),
    }
}

/// Prints each partition's previous and new offset. `owner` returns the group that reads a topic.
fn report_moves<'a>(
    session: &Session,
    args: &SeekArgs,
    moves: &Moves,
    owner: impl Fn(&str) -> Option<&'a Group>,
) -> Result<(), Failure> {
    let mut table = Table::new(&["TOPIC", ">PARTITION", ">FROM", ">TO"]);
    let mut rows = Vec::new();
    for (topic, offsets) in moves {
        let known = owner(topic).into_iter().flat_map(|group| &group.partitions).filter(|it| it.topic == *topic);
        let previous: BTreeMap<i32, u64> = known.filter_map(|it| Some((it.partition, it.offset?))).collect_ordered();
        for (index, offset) in offsets {
            let previous = previous.get(index);
            table.row(&[topic.clone(), index.to_string(), or_dash(previous), offset.to_string()]);
            rows.push(json!({ "topic": topic, "partition": index, "previous_offset": previous, "offset": offset }));
        }
    }
    if !session.output.is_json() {
        table.print(&session.output)?;
    }

    let name = args.group.as_str();
    let verb = if args.dry_run { "would move" } else { "moved" };
    let message = format!("{verb} `{name}` in {}", count(rows.len() as u64, "partition"));
    Ok(session.output.done(json!({ "group": name, "partitions": rows, "dry_run": args.dry_run }), &message)?)
}

pub(crate) fn commit(cluster: &mut Cluster, group: &str, moves: &Moves) -> Result<(), KafkaError> {
    let topics = moves.iter().map(|(topic, offsets)| {
        let partitions = offsets.iter().map(|(index, offset)| {
            OffsetCommitRequestPartition::default().with_partition_index(*index).with_committed_offset(*offset as i64)
        });
        OffsetCommitRequestTopic::default().with_name(topic_name(topic)).with_partitions(partitions.collect())
    });
    let request = OffsetCommitRequest::default().with_group_id(text(group).into()).with_topics(topics.collect());
    let response = cluster.call(To::Coordinator(group), &request)?;
    let mut partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
    partitions.try_for_each(|it| check(it.error_code, Some("failed to commit the offsets")))
}

/// Explains the errors with which a coordinator protects a group that is in use.
pub(crate) fn explain(group: &str, error: KafkaError) -> Failure {
    match error.code() {
        Some(ResponseError::UnknownMemberId | ResponseError::NonEmptyGroup | ResponseError::GroupSubscribedToTopic) => {
            Failure::Refused(format!("group `{group}` has active members; stop them first (see `group describe`)"))
        }
        _ => error.into(),
    }
}

pub(super) fn delete(session: &mut Session, args: &DeleteArgs) -> Result<(), Failure> {
    let name = args.group.as_str();
    let mut groups = Groups::load(session, |group| group == name)?;
    groups.require(name, "`group list` lists the groups")?;

    let selected = |group: &Group| -> Vec<(String, i32)> {
        let all = group.partitions.iter().map(|it| (it.topic.clone(), it.partition));
        all.filter(|(topic, index)| args.topic.as_ref().is_none_or(|only| only.contains(topic, *index))).collect()
    };
    let is_share = |group: &Group| group.kind == GroupKind::Share;
    let what = match &args.topic {
        None if groups.loaded.iter().any(is_share) => format!("the group `{name}`, its offsets and its settings"),
        None => format!("the group `{name}` and its offsets"),
        Some(only) if groups.loaded.iter().all(|group| selected(group).is_empty()) => {
            return Err(Failure::Refused(format!(
                "--topic: group `{name}` has no offsets in `{only}`; `group describe` lists its partitions"
            )));
        }
        Some(Selection { topic, partition: Some(_) }) if groups.loaded.iter().any(is_share) => {
            return Err(Failure::Usage(format!(
                "--topic: a share group can only forget a whole topic; give `{topic}`"
            )));
        }
        Some(only) => format!("the offsets of the group `{name}` in `{only}`"),
    };
    session.confirm(&format!("Delete {what}?{}", unfinished(&groups.loaded, args.topic.as_ref())))?;

    for group in &groups.loaded {
        let partitions = selected(group);
        match (group.kind, &args.topic) {
            (GroupKind::Kafka | GroupKind::Share, None) => {
                delete_group(&mut groups.cluster, name).map_err(|error| explain(name, error))?;
            }
            (GroupKind::Kafka | GroupKind::Share, Some(_)) if partitions.is_empty() => {}
            (GroupKind::Kafka, Some(only)) => {
                let indices = partitions.iter().map(|(_, index)| *index);
                delete_offsets(&mut groups.cluster, name, &only.topic, indices)
                    .map_err(|error| explain(name, error))?;
            }
            (GroupKind::Share, Some(only)) => {
                share::delete_offsets(&mut groups.cluster, name, &only.topic).map_err(|error| explain(name, error))?;
            }
            (GroupKind::Cursor, _) => {
                for (topic, index) in partitions {
                    session.client()?.delete_group(&format!("{topic}/{index}"), name)?;
                }
            }
        }
    }
    Ok(session.output.done(json!({ "group": name }), &format!("deleted {what}"))?)
}

pub(crate) fn delete_group(cluster: &mut Cluster, group: &str) -> Result<(), KafkaError> {
    let request = DeleteGroupsRequest::default().with_groups_names(vec![text(group).into()]);
    let response = cluster.call(To::Coordinator(group), &request)?;
    response.results.iter().try_for_each(|it| check(it.error_code, Some("failed to delete the group")))
}

pub(crate) fn delete_offsets(
    cluster: &mut Cluster,
    group: &str,
    topic: &str,
    partitions: impl Iterator<Item = i32>,
) -> Result<(), KafkaError> {
    let partitions = partitions.map(|index| OffsetDeleteRequestPartition::default().with_partition_index(index));
    let topic = OffsetDeleteRequestTopic::default().with_name(topic_name(topic)).with_partitions(partitions.collect());
    let request = OffsetDeleteRequest::default().with_group_id(text(group).into()).with_topics(vec![topic]);
    let response = cluster.call(To::Coordinator(group), &request)?;
    let codes = response.topics.iter().flat_map(|topic| &topic.partitions).map(|it| it.error_code);
    codes.chain([response.error_code]).try_for_each(|code| check(code, Some("failed to delete the offsets")))
}
