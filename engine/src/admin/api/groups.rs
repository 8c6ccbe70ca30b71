//! The list of groups, and the page of a Kafka group or a cursor.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use serde_json::{Value, json};
use walrus_broker::status::groups::{Group, GroupList};
use walrus_broker::status::peers::{Member, Request, Response};
use walrus_client::protocol::status::{GroupKind, GroupRow};
use walrus_common::collections::SortCold;
use walrus_common::platform::exec;
use walrus_common::types::Offset;
use walrus_context::access::Session;

use super::{Api, Exact, page_of};
use crate::admin::routes::{Failure, List};
use crate::admin::{shows_group, shows_topic};

/// Minimum time for which the list of groups is cached. The general cache time grows with the number of partitions, but
/// a cluster with few partitions can still have many groups.
const AGE_MIN: Duration = Duration::from_millis(1500);
/// Number of topics that a group's row names.
const TOPICS_MAX: usize = 5;

/// A partition on a group's page.
#[derive(Serialize)]
struct ProgressView<'a> {
    topic: String,
    index: u32,
    committed: Option<Exact>,
    next_offset: Option<Exact>,
    lag: Option<u64>,
    lag_ms: Option<u64>,
    client_id: Option<&'a str>,
    member_id: Option<&'a str>,
}

/// A group's progress in one partition.
#[derive(Default)]
struct Progress {
    committed: Option<Offset>,
    /// Index in the list of members.
    member: Option<usize>,
}

impl Api {
    pub(in crate::admin) async fn groups(&self, session: &Session, list: &List) -> Value {
        let all = self.group_list().await;
        let matches = |group: &&Group| group.summary.name.to_lowercase().contains(&list.search);
        let mut groups: Vec<&Group> =
            all.groups.iter().filter(matches).filter(|group| shows_group(session, &group.summary.name)).collect();
        if list.largest_first {
            groups.sort_cold_by_key(|group| Reverse(visible_rows(group, session).map(|row| row.lag).sum::<u64>()));
        }
        let mut page = page_of(&groups, list.page, |group| group_row(group, session));
        page["is_complete"] = all.is_complete.into();
        page
    }

    pub(in crate::admin) async fn group(
        &self,
        session: &Session,
        name: &str,
        is_cursor: bool,
        page: usize,
    ) -> Result<Value, Failure> {
        let all = self.group_list().await;
        let is_meant = |group: &&Group| group.summary.name == name && group.coordinator.is_none() == is_cursor;
        let Some(group) = all.groups.iter().find(is_meant) else {
            let reason = if all.is_complete { "it may have been deleted" } else { "not all coordinators responded" };
            return Err(Failure::not_found(format!("no group `{name}` was found; {reason}")));
        };

        // Limit how many group pages are built at once. The members are fetched for each request, and their assignments
        // can take tens of megabytes.
        let _permit = self.reads.acquire().await;
        if group.kind() == GroupKind::Share {
            return self.share_group(session, group, &all.ends, page).await;
        }

        let responses = self.status.ask(group.coordinator, Request::Members { group: name.to_owned() }).await;
        let mut members =
            if let Some((_, Response::Members(members))) = responses.into_iter().next() { members } else { vec![] };
        for member in &mut members {
            member.assignment.retain(|(topic, _)| shows_topic(session, topic));
        }

        let mut partitions = exec::block_in_place(|| self.progress(group, &members));
        partitions.retain(|((topic, _), _)| shows_topic(session, topic));
        let mut row = group_row(group, session);
        row["partition_list"] = page_of(&partitions, page, |((topic, index), Progress { committed, member })| {
            self.broker.context.metadata.view(|state| {
                let end = state.partition(topic, *index).map(|info| all.ends.get(info));
                ProgressView {
                    topic: topic.clone(),
                    index: *index,
                    committed: committed.map(Exact),
                    next_offset: end.as_ref().filter(|end| end.is_known).map(|end| Exact(end.high_watermark)),
                    lag: end.zip(*committed).map(|(end, committed)| end.records_from(committed)),
                    lag_ms: partition_lag_ms(group, topic, *index),
                    client_id: member.map(|member| members[member].client_id.as_str()),
                    member_id: member.map(|member| members[member].id.as_str()),
                }
            })
        });
        row["member_list"] = json!(members);
        Ok(row)
    }

    /// Returns the partitions in which a group has an offset or an assignment, sorted by topic and index.
    fn progress(&self, group: &Group, members: &[Member]) -> Vec<((String, u32), Progress)> {
        let mut all = BTreeMap::<(String, u32), Progress>::new();
        self.status.visit_offsets(&group.summary.offsets, |info, offset| {
            all.entry((info.topic.clone(), info.index)).or_default().committed = Some(offset);
        });
        for (number, member) in members.iter().enumerate() {
            for (topic, indices) in &member.assignment {
                indices.iter().for_each(|index| all.entry((topic.clone(), *index)).or_default().member = Some(number));
            }
        }
        all.into_iter().collect()
    }

    async fn group_list(&self) -> Arc<GroupList> {
        self.groups.get(self.max_age().max(AGE_MIN), self.status.all_groups()).await
    }
}

fn visible_rows<'a>(group: &'a Group, session: &'a Session) -> impl Iterator<Item = &'a GroupRow> + Clone {
    group.rows.iter().filter(|row| shows_topic(session, &row.topic))
}

/// Describes a group in the list, and at the top of its page.
pub(super) fn group_row(group: &Group, session: &Session) -> Value {
    let summary = &group.summary;
    let rows = visible_rows(group, session);
    json!({
        "name": summary.name,
        "is_cursor": group.coordinator.is_none(),
        "coordinator": group.coordinator,
        "state": summary.state,
        "group_type": summary.group_type,
        "protocol": summary.protocol,
        "members": summary.members,
        "lag": rows.clone().map(|row| row.lag).sum::<u64>(),
        "partial": rows.clone().any(|row| row.partial),
        "lag_ms": GroupRow::oldest_ms(rows.clone()),
        "topics": rows.clone().take(TOPICS_MAX).map(|row| &row.topic).collect::<Vec<_>>(),
        "topics_total": rows.count(),
    })
}

pub(super) fn partition_lag_ms(group: &Group, topic: &str, index: u32) -> Option<u64> {
    group.rows.iter().find(|row| row.topic == topic)?.partition_lag_ms.get(&index).copied()
}
