//! The requests that read and move a share group, and the tables that only such a group has.

use std::io::{self, Write};
use std::time::Duration;

use kafka_protocol::messages::alter_share_group_offsets_request::{
    AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic,
};
use kafka_protocol::messages::delete_share_group_offsets_request::DeleteShareGroupOffsetsRequestTopic;
use kafka_protocol::messages::list_groups_response::ListedGroup;
use kafka_protocol::messages::{AlterShareGroupOffsetsRequest, DeleteShareGroupOffsetsRequest};
use walrus_client::protocol::share_group::ShareGroup;

use super::change::Moves;
use super::load::Group;
use crate::admin::parse_reply;
use crate::failure::Failure;
use crate::kafka::{Cluster, KafkaError, To, check, text, topic_name};
use crate::output::table::{Table, or_dash};
use crate::output::{Output, thousands};
use crate::session::Session;
use crate::units::{show_age, show_duration};

pub(crate) const DEAD_LETTER_TOPIC: &str = "errors.deadletterqueue.topic.name";

pub(crate) fn is_share_group(group: &ListedGroup) -> bool {
    group.group_type.eq_ignore_ascii_case("share")
}

/// Returns `None` if there is no share group of this name.
pub(crate) fn describe(session: &mut Session, group: &str) -> Result<Option<ShareGroup>, Failure> {
    session.client()?.share_group(group)?.map(parse_reply).transpose()
}

pub(crate) fn not_found(group: &str) -> Failure {
    Failure::Refused(format!("share group `{group}` does not exist; `group list` lists the groups"))
}

/// Sets start offsets, and forgets all deliveries in those partitions. Creates the group if it does not exist.
pub(crate) fn seek(cluster: &mut Cluster, group: &str, moves: &Moves) -> Result<(), KafkaError> {
    let topics = moves.iter().map(|(topic, offsets)| {
        let partitions = offsets.iter().map(|(index, offset)| {
            AlterShareGroupOffsetsRequestPartition::default()
                .with_partition_index(*index)
                .with_start_offset(*offset as i64)
        });
        AlterShareGroupOffsetsRequestTopic::default()
            .with_topic_name(topic_name(topic))
            .with_partitions(partitions.collect())
    });
    let request =
        AlterShareGroupOffsetsRequest::default().with_group_id(text(group).into()).with_topics(topics.collect());
    let response = cluster.call(To::Coordinator(group), &request)?;
    let message = format!("failed to set the offsets of share group `{group}`");
    check_with_reason(response.error_code, &message, response.error_message.as_deref())?;
    let mut partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
    partitions.try_for_each(|it| check_with_reason(it.error_code, &message, it.error_message.as_deref()))
}

pub(super) fn delete_offsets(cluster: &mut Cluster, group: &str, topic: &str) -> Result<(), KafkaError> {
    let topic = DeleteShareGroupOffsetsRequestTopic::default().with_topic_name(topic_name(topic));
    let request = DeleteShareGroupOffsetsRequest::default().with_group_id(text(group).into()).with_topics(vec![topic]);
    let response = cluster.call(To::Coordinator(group), &request)?;
    let message = "failed to delete the offsets";
    check_with_reason(response.error_code, message, response.error_message.as_deref())?;
    response.responses.iter().try_for_each(|it| check_with_reason(it.error_code, message, it.error_message.as_deref()))
}

/// Like [`check`], and appends the broker's reason, which has the remedy, such as the limit to raise.
fn check_with_reason(error_code: i16, message: &str, reason: Option<&str>) -> Result<(), KafkaError> {
    let explained = reason.map(|reason| format!("{message}: {reason}"));
    check(error_code, explained.as_deref().or(Some(message)))
}

/// Prints the settings, the partitions and the locks.
pub(super) fn print(group: &Group, output: &Output) -> io::Result<()> {
    let mut settings = Table::new(&["SETTING", "VALUE"]);
    for (name, value) in group.settings.iter().flatten() {
        settings.row(&[name.clone(), or_dash(Some(value).filter(|value| !value.is_empty()))]);
    }
    let mut partitions =
        Table::new(&["TOPIC", ">PARTITION", ">START", ">END", ">LAG", ">BEHIND", ">LOCKED", ">RETRYING", ">DEAD"]);
    let mut locks = Table::new(&["TOPIC", ">PARTITION", "LOCKED OFFSETS", ">DELIVERY", ">MEMBER", ">HELD FOR"]);
    for it in &group.partitions {
        let Some(deliveries) = &it.deliveries else { continue };
        partitions.row(&[
            it.topic.clone(),
            it.partition.to_string(),
            or_dash(it.offset),
            it.next_offset.to_string(),
            or_dash(it.lag.map(thousands)),
            or_dash(it.lag_ms.map(show_age)),
            thousands(deliveries.unfinished.locked),
            thousands(deliveries.unfinished.available),
            thousands(deliveries.unfinished.dead),
        ]);
        for lock in &deliveries.locks {
            let last =
                if lock.last_offset > lock.first_offset { format!("-{}", lock.last_offset) } else { String::new() };
            locks.row(&[
                it.topic.clone(),
                it.partition.to_string(),
                format!("{}{last}", lock.first_offset),
                lock.delivery_count.to_string(),
                or_dash(lock.member.map(|index| index + 1)),
                show_duration(Duration::from_secs(lock.age_ms / 1000)),
            ]);
        }
    }
    for table in [partitions, locks, settings].iter().filter(|table| !table.is_empty()) {
        writeln!(io::stdout())?;
        table.print(output)?;
    }
    Ok(())
}
