//! Computes the lag of Kafka groups, share groups and cursors.

use futures_util::future::BoxFuture;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde::{Deserialize, Serialize};
use walrus_client::protocol::status::{GroupKind, GroupRow};
use walrus_common::collections::{CollectOrdered, SortCold};
use walrus_common::platform::exec;
use walrus_common::types::{NodeId, Offset, PartitionId, split_partition};
use walrus_context::access::{Operation, Resource, Session};
use walrus_context::error::BrokerError;
use walrus_coordinators::groups::share::ShareDescription;
use walrus_coordinators::groups::{Description, GroupType, Positions};
use walrus_coordinators::internal_topic::GROUPS;
use walrus_metadata::state::PartitionInfo;
use walrus_partitions::cursors::GroupStatus;
use walrus_partitions::ends::Ends;

use super::lag_ages::Position;
use super::peers::{Request, Response};
use super::{LOCKED_PARTITIONS_MAX, Status};
use crate::RequestOptions;

/// Maximum number of rows in a node's metrics, which are polled frequently.
const METRICS_ROWS_MAX: usize = 1000;

/// A group as its coordinator reports it to other nodes.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupSummary {
    pub name: String,
    /// Kafka's name for the state, such as `Stable`.
    pub state: String,
    /// The members' `group.protocol`.
    pub group_type: String,
    /// The assignment protocol.
    pub protocol: String,
    pub members: usize,
    /// The committed offsets, or the first ones that a share group has never delivered.
    pub offsets: Vec<(PartitionId, u64)>,
    /// A share group's unfinished records below those offsets, by topic.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unfinished: BTreeMap<String, u64>,
    /// The first of those records in each partition.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub first_unfinished: Vec<(PartitionId, u64)>,
}

impl From<Positions> for GroupSummary {
    fn from(Positions { group, members, offsets }: Positions) -> Self {
        // A negative offset means that the group has none.
        let offsets = offsets.into_iter().filter_map(|(id, offset)| Some((id, u64::try_from(offset).ok()?))).collect();
        GroupSummary { name: group, members, offsets, ..GroupSummary::default() }
    }
}

impl From<ShareDescription> for GroupSummary {
    fn from(group: ShareDescription) -> Self {
        let mut summary = GroupSummary {
            name: group.group,
            group_type: GroupType::Share.name().to_owned(),
            members: group.members.len(),
            ..GroupSummary::default()
        };
        for it in group.partitions {
            summary.offsets.push((it.id, it.next_offset.0));
            if it.unfinished() > 0 {
                summary.first_unfinished.push((it.id, it.start_offset.0));
            }
            *summary.unfinished.entry(it.topic.clone()).or_default() += it.unfinished();
        }
        summary
    }
}

/// A group with its lag.
pub struct Group {
    pub summary: GroupSummary,
    /// `None` for cursors.
    pub coordinator: Option<NodeId>,
    /// Sorted by topic.
    pub rows: Vec<GroupRow>,
}

impl Group {
    fn new(summary: GroupSummary, coordinator: Option<NodeId>) -> Self {
        Group { summary, coordinator, rows: Vec::new() }
    }

    pub fn kind(&self) -> GroupKind {
        match self.coordinator {
            None => GroupKind::Cursor,
            Some(_) if self.summary.group_type == GroupType::Share.name() => GroupKind::Share,
            Some(_) => GroupKind::Kafka,
        }
    }
}

/// The groups of the whole cluster.
pub struct GroupList {
    /// Sorted by name.
    pub groups: Vec<Group>,
    /// False if a coordinator did not report its groups.
    pub is_complete: bool,
    /// The partition ends from which the lags were computed. Use them for any per-partition figures, so that those add
    /// up to the group's lag.
    pub ends: Ends,
}

/// Whether lags are also needed as times. That costs one read for each position whose timestamp is not cached.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Ages {
    Wanted,
    Omitted,
}

/// Returns true if `session` may describe a row's group and its topic.
pub(crate) fn shows(session: &Session, row: &GroupRow) -> bool {
    session.allows(Operation::Describe, Resource::Group(&row.group))
        && session.allows(Operation::Describe, Resource::Topic(&row.topic))
}

impl Status {
    /// Returns the [`METRICS_ROWS_MAX`] largest lags of the groups that this node coordinates.
    pub async fn own_consumer_lags(&self, session: &Session, ages: Ages) -> Vec<GroupRow> {
        let me = self.broker.context.config.node_id;
        let mut groups: Vec<Group> = self.known_groups().map(|summary| Group::new(summary, Some(me))).collect();
        self.measure(&mut groups, ages).await;
        let mut rows: Vec<GroupRow> = groups.into_iter().flat_map(|group| group.rows).collect();
        if rows.len() > METRICS_ROWS_MAX {
            rows.sort_cold_by_key(|row| Reverse(row.lag));
            rows.truncate(METRICS_ROWS_MAX);
        }
        rows.retain(|row| shows(session, row));
        rows
    }

    /// Asks all coordinators for their groups, and adds the cursors.
    pub async fn all_groups(&self) -> GroupList {
        let metadata = &self.broker.context.metadata;
        let leaders: Vec<NodeId> =
            metadata.view(|state| state.partitions_of(GROUPS.name).map(|info| info.last().leader).collect());
        let asked: BTreeSet<NodeId> = leaders.iter().copied().filter(|node| *node != NodeId::NONE).collect_ordered();

        let mut groups = exec::block_in_place(|| self.cursors());
        let mut coordinators = 0;
        for (node, response) in self.ask(asked, Request::Groups).await {
            let Response::Groups(lists) = response else { continue };
            for list in lists.into_iter().flatten() {
                coordinators += 1;
                groups.extend(list.into_iter().map(|summary| Group::new(summary, Some(node))));
            }
        }

        groups.sort_cold_by(|a, b| (&a.summary.name, a.kind()).cmp(&(&b.summary.name, b.kind())));
        let ends = self.measure(&mut groups, Ages::Wanted).await;
        GroupList { groups, is_complete: coordinators >= leaders.len(), ends }
    }

    /// Handles `GROUPS` without a topic. Fails if a coordinator does not respond, because a group would be missing.
    pub fn all_consumer_lags<'a>(&'a self, session: &'a Session) -> BoxFuture<'a, Result<Vec<GroupRow>, BrokerError>> {
        Box::pin(async move {
            let GroupList { groups, is_complete, .. } = self.all_groups().await;
            if !is_complete {
                return Err(BrokerError::not_ready("a group coordinator is unavailable; try again"));
            }
            Ok(groups.into_iter().flat_map(|group| group.rows).filter(|row| shows(session, row)).collect())
        })
    }

    /// Handles `GROUPS` with a topic or a partition.
    pub async fn groups_of(&self, name: &str, options: RequestOptions) -> Result<Vec<GroupStatus>, BrokerError> {
        let mut rows = self.broker.groups_of(name, options).await?;
        let (topic, named) = split_partition(name);
        let positions: Vec<Option<Position>> = self.broker.context.metadata.view(|state| {
            let position = |row: &GroupStatus| {
                let info = state.partition(topic, row.partition.map_or(named, |index| index as u32))?;
                (row.lag > 0).then_some((info.id, row.offset))
            };
            rows.iter().map(position).collect()
        });
        let ages = self.ages_ms(positions.iter().flatten().copied()).await;
        for (row, position) in rows.iter_mut().zip(positions) {
            row.lag_ms = position.map_or(Some(0), |position| ages.get(&position).copied());
        }
        Ok(rows)
    }

    /// Returns the groups of each coordinator on this node, or `None` for one that cannot list them.
    pub(super) async fn own_groups(&self) -> Vec<Option<Vec<GroupSummary>>> {
        let mut listed = Vec::new();
        for coordinator in self.broker.groups.here() {
            listed.push(coordinator.list().await.ok());
        }

        // Read the offsets in memory only now, because the listing above makes each coordinator replay its log if
        // needed.
        let mut known: HashMap<_, _> = self.known_groups().map(|summary| (summary.name.clone(), summary)).collect();
        let mut summarize = |(name, group): (String, Description)| {
            let known = known.remove(&name).unwrap_or_default();
            let state = group.state.to_owned();
            let group_type = group.group_type.name().to_owned();
            let members = known.members.max(group.members.len());
            GroupSummary { name, state, group_type, protocol: group.protocol, members, ..known }
        };
        listed.into_iter().map(|groups| Some(groups?.into_iter().map(&mut summarize).collect())).collect()
    }

    /// Returns the offsets that this node's coordinators have in memory. The summaries have no state and no protocol.
    fn known_groups(&self) -> impl Iterator<Item = GroupSummary> {
        let groups = &self.broker.groups;
        let consumers = groups.here().into_iter().flat_map(|coordinator| coordinator.known_positions());
        consumers.map(GroupSummary::from).chain(groups.share_groups().into_iter().map(GroupSummary::from))
    }

    /// Returns the groups of the text protocol's `GET`.
    fn cursors(&self) -> Vec<Group> {
        let mut by_name = HashMap::<String, Vec<(PartitionId, u64)>>::new();
        self.visit_partitions(|_, info| {
            for (name, cursor) in &info.cursors {
                by_name.entry(name.clone()).or_default().push((info.id, cursor.offset.0));
            }
        });
        let summaries = by_name.into_iter().map(|(name, offsets)| GroupSummary { name, offsets, ..Default::default() });
        summaries.map(|summary| Group::new(summary, None)).collect()
    }

    /// Fills in the rows of the groups. Returns the ends of their partitions.
    async fn measure(&self, groups: &mut [Group], ages: Ages) -> Ends {
        // The ends are read after the offsets, so that no offset is beyond its end.
        let ids: BTreeSet<PartitionId> =
            groups.iter().flat_map(|it| &it.summary.offsets).map(|(id, _)| *id).collect_ordered();
        let ends = Ends::of(&self.broker.log, ids).await;
        let mut behind = Vec::new();
        exec::block_in_place(|| {
            for (number, group) in groups.iter_mut().enumerate() {
                behind.extend(self.count(group, &ends).into_iter().map(|lag| (number, lag)));
            }
        });
        if ages == Ages::Omitted {
            groups.iter_mut().flat_map(|group| &mut group.rows).for_each(|row| row.lag_ms = None);
            return ends;
        }
        // `ages_ms` limits the number of reads per call and drops the last positions, so put the largest lags first.
        behind.sort_cold_by_key(|(_, lag)| Reverse(lag.records));
        let found = self.ages_ms(behind.iter().map(|(_, lag)| lag.oldest)).await;
        for (number, ConsumerLag { topic, index, oldest, .. }) in behind {
            let Some(&age_ms) = found.get(&oldest) else { continue };
            let rows = &mut groups[number].rows;
            let row = rows.binary_search_by_key(&&topic, |row| &row.topic).expect("a topic with a lag has a row");
            rows[row].lag_ms = rows[row].lag_ms.max(Some(age_ms));
            rows[row].partition_lag_ms.insert(index, age_ms);
        }
        ends
    }

    /// Sets a group's rows, in which a lag has no age yet. Returns the partitions that have a lag.
    fn count(&self, group: &mut Group, ends: &Ends) -> Vec<ConsumerLag> {
        let GroupSummary { name, members, offsets, unfinished, first_unfinished, .. } = &group.summary;
        let first_unfinished: HashMap<PartitionId, u64> = first_unfinished.iter().copied().collect();
        let mut lags = unfinished.clone();
        let mut partial = BTreeSet::new();
        let mut behind = Vec::new();
        self.visit_offsets(offsets, |info, offset| {
            let end = ends.get(info);
            let records = end.records_from(offset);
            if !end.is_known {
                partial.insert(info.topic.clone());
            }
            match lags.get_mut(&info.topic) {
                Some(total) => *total += records,
                None => drop(lags.insert(info.topic.clone(), records)),
            }

            let oldest = first_unfinished.get(&info.id).copied().map(Offset).or((records > 0).then_some(offset));
            behind.extend(oldest.map(|oldest| {
                let oldest = (info.id, oldest.max(info.first_offset()));
                ConsumerLag { topic: info.topic.clone(), index: info.index, records, oldest }
            }));
        });

        let row = |(topic, lag)| GroupRow {
            group: name.clone(),
            kind: group.kind(),
            members: *members as u64,
            lag,
            partial: partial.contains(&topic),
            lag_ms: (lag == 0 && !partial.contains(&topic)).then_some(0),
            topic,
            partition_lag_ms: BTreeMap::new(),
        };
        group.rows = lags.into_iter().map(row).collect();
        behind
    }

    /// Calls `visit` for each offset whose partition still exists, and releases the metadata lock in between.
    pub fn visit_offsets(&self, offsets: &[(PartitionId, u64)], mut visit: impl FnMut(&PartitionInfo, Offset)) {
        for chunk in offsets.chunks(LOCKED_PARTITIONS_MAX) {
            self.broker.context.metadata.view(|state| {
                let found = chunk.iter().filter_map(|(id, offset)| Some((state.partition_by_id(*id)?, *offset)));
                found.for_each(|(info, offset)| visit(info, Offset(offset)));
            });
        }
    }
}

/// A partition in which a group is behind.
struct ConsumerLag {
    topic: String,
    index: u32,
    records: u64,
    /// Where the oldest record that the group has yet to read or finish begins.
    oldest: Position,
}
