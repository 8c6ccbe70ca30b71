//! Describes consumer groups: those of Kafka, which their coordinators report, and the cursors in the metadata.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use walrus_common::platform::exec;
use walrus_common::types::{NodeId, Offset, PartitionId};
use walrus_metadata::state::PartitionInfo;

use super::snapshot::Snapshot;
use super::{Api, LOCKED_PARTITIONS_MAX, page_of};
use crate::access::Session;
use crate::admin::peers::{GroupSummary, Member, Request, Response};
use crate::admin::routes::{Failure, List};
use crate::admin::{shows_group, shows_topic};
use crate::coordinators::groups::GroupType;
use crate::coordinators::internal_topic::GROUPS;

/// Minimum time for which the groups are cached. Their number is independent of the number of partitions.
const AGE_MIN: Duration = Duration::from_millis(1500);
/// Number of topics that a group's row names.
const TOPICS_MAX: usize = 5;

pub(super) struct GroupList {
    /// Sorted by name.
    groups: Vec<Group>,
    /// False if a coordinator did not report its groups.
    is_complete: bool,
    /// The source of the high watermarks, so that a group's lag equals the sum over its partitions.
    snapshot: Arc<Snapshot>,
}

struct Group {
    summary: GroupSummary,
    /// `None` for cursors.
    coordinator: Option<NodeId>,
    /// The lag in each topic.
    lags: BTreeMap<String, u64>,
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
            groups.sort_by_cached_key(|group| Reverse(group.lag(session)));
        }
        let mut page = page_of(&groups, list.page, |group| group.row(session));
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
        // A group's members are not cached, and their assignments can take tens of megabytes.
        let _permit = self.reads.acquire().await;
        if group.summary.group_type == GroupType::Share.name() {
            return self.share_group(session, name, group.row(session), &all.snapshot, page).await;
        }
        let mut responses = self.nodes.ask(group.coordinator, Request::Members { group: name.to_owned() }).await;
        let mut members =
            if let Some((_, Response::Members(members))) = responses.pop_first() { members } else { vec![] };
        for member in &mut members {
            member.assignment.retain(|(topic, _)| shows_topic(session, topic));
        }
        let mut partitions = exec::block_in_place(|| self.progress(group, &members));
        partitions.retain(|((topic, _), _)| shows_topic(session, topic));
        let mut row = group.row(session);
        row["partition_list"] = page_of(&partitions, page, |((topic, index), Progress { committed, member })| {
            self.broker.context.metadata.view(|state| {
                let info = state.partition(topic, *index);
                json!({
                    "topic": topic,
                    "index": index,
                    "committed": committed.map(|offset| offset.to_string()),
                    "next_offset": info.map(|info| all.snapshot.high_watermark(info).to_string()),
                    "lag": info.zip(*committed).map(|(info, committed)| lag(&all.snapshot, info, committed)),
                    "client_id": member.map(|member| &members[member].client_id),
                    "member_id": member.map(|member| &members[member].id),
                })
            })
        });
        row["member_list"] = json!(members);
        Ok(row)
    }

    /// Returns the partitions in which a group has an offset or an assignment, sorted by topic and index.
    fn progress(&self, group: &Group, members: &[Member]) -> Vec<((String, u32), Progress)> {
        let mut all = BTreeMap::<(String, u32), Progress>::new();
        self.visit(&group.summary.offsets, |info, offset| {
            all.entry((info.topic.clone(), info.index)).or_default().committed = Some(offset);
        });
        for (number, member) in members.iter().enumerate() {
            for (topic, indices) in &member.assignment {
                indices.iter().for_each(|index| all.entry((topic.clone(), *index)).or_default().member = Some(number));
            }
        }
        all.into_iter().collect()
    }

    /// Calls `visit` for each offset whose partition still exists.
    fn visit(&self, offsets: &[(PartitionId, u64)], mut visit: impl FnMut(&PartitionInfo, Offset)) {
        for chunk in offsets.chunks(LOCKED_PARTITIONS_MAX) {
            self.broker.context.metadata.view(|state| {
                let found = chunk.iter().filter_map(|(id, offset)| Some((state.partition_by_id(*id)?, *offset)));
                found.for_each(|(info, offset)| visit(info, Offset(offset)));
            });
        }
    }

    async fn group_list(&self) -> Arc<GroupList> {
        self.groups.get(self.max_age().max(AGE_MIN), self.collect_groups()).await
    }

    async fn collect_groups(&self) -> GroupList {
        let snapshot = self.snapshot().await;
        let leaders: Vec<NodeId> = self
            .broker
            .context
            .metadata
            .view(|state| state.partitions_of(GROUPS.name).map(|info| info.last().leader).collect());
        let asked: BTreeSet<NodeId> = leaders.iter().copied().filter(|node| snapshot.is_reachable(*node)).collect();
        let (mut found, mut coordinators) = (Vec::new(), 0);
        for (node, response) in self.nodes.ask(asked, Request::Groups).await {
            let Response::Groups(lists) = response else { continue };
            for list in lists.into_iter().flatten() {
                coordinators += 1;
                found.extend(list.into_iter().map(|summary| (summary, Some(node))));
            }
        }
        let with_lag = |(summary, coordinator): (GroupSummary, Option<NodeId>)| {
            let mut lags = summary.unfinished.clone();
            self.visit(&summary.offsets, |info, offset| {
                let lag = lag(&snapshot, info, offset);
                if let Some(total) = lags.get_mut(&info.topic) {
                    *total += lag;
                } else {
                    lags.insert(info.topic.clone(), lag);
                }
            });
            Group { summary, coordinator, lags }
        };
        let groups = exec::block_in_place(|| {
            let cursors = self.cursors().into_iter().map(|summary| (summary, None));
            let mut groups: Vec<Group> = found.into_iter().chain(cursors).map(with_lag).collect();
            groups.sort_by(|a, b| a.summary.name.cmp(&b.summary.name));
            groups
        });
        GroupList { groups, is_complete: coordinators >= leaders.len(), snapshot }
    }

    /// Returns the groups of the text protocol's `GET`.
    fn cursors(&self) -> Vec<GroupSummary> {
        let mut by_name = HashMap::<String, Vec<(PartitionId, u64)>>::new();
        self.visit_partitions(|_, info| {
            for (name, cursor) in &info.cursors {
                by_name.entry(name.clone()).or_default().push((info.id, cursor.offset.0));
            }
        });
        by_name.into_iter().map(|(name, offsets)| GroupSummary { name, offsets, ..GroupSummary::default() }).collect()
    }
}

impl Group {
    fn lag(&self, session: &Session) -> u64 {
        self.lags.iter().filter(|(topic, _)| shows_topic(session, topic)).map(|(_, lag)| lag).sum()
    }

    fn row(&self, session: &Session) -> Value {
        let topics: Vec<_> = self.lags.keys().filter(|topic| shows_topic(session, topic)).collect();
        json!({
            "name": self.summary.name,
            "is_cursor": self.coordinator.is_none(),
            "coordinator": self.coordinator,
            "state": self.summary.state,
            "group_type": self.summary.group_type,
            "protocol": self.summary.protocol,
            "members": self.summary.members,
            "lag": self.lag(session),
            "topics": topics.iter().take(TOPICS_MAX).collect::<Vec<_>>(),
            "topics_total": topics.len(),
        })
    }
}

fn lag(snapshot: &Snapshot, info: &PartitionInfo, committed: Offset) -> u64 {
    info.records_between(committed.max(info.first_offset()), snapshot.high_watermark(info))
}
