//! Makes `GROUPS`, `SEEK` and the lag metrics work for Kafka consumer groups, whose coordinators may be on any node.

use std::cmp::Reverse;
use std::sync::Arc;

use tokio::time::Instant;
use walrus_client::protocol::metrics::GroupLag;
use walrus_common::types::{Offset, PartitionId, SeekTo, split_partition};
use walrus_metadata::state::State;

use super::forward::messages::BrokerRequest;
use super::{Broker, BrokerResponse, Origin, RETRY_INTERVAL, RequestContext};
use crate::coordinators::groups::share::ShareDescription;
use crate::coordinators::groups::{Committed, GroupError, Positions};
use crate::cursors::get::CursorError;
use crate::cursors::{GroupKind, GroupStatus};
use crate::error::{BrokerError, ErrorKind};
use crate::log::partition::Partition;
use crate::log::read::time_search::Search;

/// Maximum number of group rows in a node's metrics, which are polled frequently.
const SHOWN_MAX: usize = 1000;

impl Broker {
    /// Handles `GROUPS`: returns the offset and lag of each group that reads the topic, with one row per partition.
    pub async fn groups_of(
        self: &Arc<Self>,
        name: &str,
        context: RequestContext,
    ) -> Result<Vec<GroupStatus>, BrokerError> {
        let count = self.all_partitions(name).await?;
        let names: Vec<String> = match count {
            Some(count) => (0..count).map(|number| format!("{name}/{number}")).collect(),
            None => vec![name.to_owned()],
        };
        let consumers = self.positions(None, context).await?;
        let mut all = Vec::new();
        for (number, name) in names.iter().enumerate() {
            let mut rows = self.cursors_of(name, Origin::Client).await?;
            rows.extend(self.consumers_of(name, &consumers).await?);
            if count.is_some() {
                rows.iter_mut().for_each(|row| row.partition = Some(number));
            }
            all.append(&mut rows);
        }
        Ok(all)
    }

    async fn consumers_of(&self, name: &str, consumers: &[Positions]) -> Result<Vec<GroupStatus>, BrokerError> {
        let partition = self.log.partition(name).await?;
        let position =
            |positions: &Positions| positions.offsets.get(&partition.id).map(|offset| Offset(*offset as u64));
        if !consumers.iter().any(|positions| position(positions).is_some()) {
            return Ok(Vec::new());
        }
        let state = self.state_of(name, Origin::Client).await?;
        let row = |positions: &Positions| {
            let offset = position(positions)?;
            Some(GroupStatus {
                group: positions.group.clone(),
                partition: None,
                offset,
                lag: self.lag(&partition, offset, (state.first_offset, state.next_offset)),
                kind: GroupKind::Kafka { members: positions.members },
            })
        };
        Ok(consumers.iter().filter_map(row).collect())
    }

    /// Returns the number of records between `position` and the high watermark.
    fn lag(
        &self,
        partition: &Partition,
        position: Offset,
        (log_start_offset, high_watermark): (Offset, Offset),
    ) -> u64 {
        let lag = |state: &State| {
            Some(state.partition_by_id(partition.id)?.records_between(position.max(log_start_offset), high_watermark))
        };
        self.context.metadata.view(lag).unwrap_or_default()
    }

    /// Returns a partition's log start offset and high watermark, waiting for a leader up to the request timeout. Only
    /// the leader's values are reliable: to a node without a replica, the open segment looks empty.
    async fn bounds_from_leader(&self, name: &str) -> Result<(Offset, Offset), BrokerError> {
        let deadline = self.default_deadline();
        loop {
            let state = self.state_of(name, Origin::Client).await?;
            if state.from_leader {
                return Ok((state.first_offset, state.next_offset));
            }
            if Instant::now() >= deadline {
                return Err(BrokerError::no_leader());
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Handles `SEEK` for a Kafka consumer group. Returns false if no such group has committed offsets for the topic,
    /// in which case the request refers to a cursor.
    pub(super) async fn seek_consumers(
        self: &Arc<Self>,
        name: &str,
        group: &str,
        to: SeekTo,
        context: RequestContext,
    ) -> Result<bool, BrokerError> {
        let Ok(internal) = self.groups.partition_of(group) else { return Ok(false) };
        let known = self.positions(Some(group), context).await?;
        let partition = self.log.partition(name).await?;
        let topic = split_partition(name).0;
        let reads = |id| self.log.partitions().by_id(id).is_some_and(|read| split_partition(&read.name).0 == topic);
        if !known.iter().flat_map(|positions| positions.offsets.keys()).any(|id| reads(*id)) {
            return Ok(false);
        }
        let (log_start_offset, high_watermark) = self.bounds_from_leader(name).await?;
        let offset = match to {
            SeekTo::First => log_start_offset,
            SeekTo::Last => high_watermark,
            SeekTo::Offset(offset) => Offset(offset),
            SeekTo::Time(ms) => self.first_since(&partition, ms, high_watermark).await?.unwrap_or(high_watermark),
        };
        if !(log_start_offset..=high_watermark).contains(&offset) {
            return Err(BrokerError::out_of_range(log_start_offset, high_watermark));
        }
        let set = BrokerRequest::SetPosition { topic: &internal.name, group, partition_id: partition.id, offset };
        self.handle(set, context).await.map(|_| true)
    }

    /// Returns the offset of the first record at or after `time_ms`, reading from other nodes if necessary.
    pub async fn first_since(
        self: &Arc<Self>,
        partition: &Arc<Partition>,
        time_ms: u64,
        high_watermark: Offset,
    ) -> Result<Option<Offset>, BrokerError> {
        let time_ms = i64::try_from(time_ms).unwrap_or(i64::MAX);
        let mut search = Search::begin(&self.log, partition, time_ms..=time_ms, high_watermark);
        while let Some(request) = search.next_read().await? {
            search.scan(self.fetch(partition, request).await?).await;
        }
        Ok(search.found().map(|(_, offset)| offset))
    }

    /// Returns the committed offsets of one group, or of all groups.
    async fn positions(
        self: &Arc<Self>,
        group: Option<&str>,
        context: RequestContext,
    ) -> Result<Vec<Positions>, BrokerError> {
        let internal = match group {
            Some(group) => self.groups.partition_of(group).into_iter().collect(),
            None => self.groups.partitions(),
        };
        let mut all = Vec::new();
        for partition in internal {
            if let BrokerResponse::Json(json) =
                self.handle(BrokerRequest::Positions { topic: &partition.name, group }, context).await?
            {
                all.append(&mut serde_json::from_slice(&json).unwrap_or_default());
            }
        }
        Ok(all)
    }

    pub(super) async fn positions_here(
        &self,
        internal: &Arc<Partition>,
        group: Option<&str>,
    ) -> Result<BrokerResponse, CursorError> {
        let positions = self.groups.for_partition(internal).positions(group).await.map_err(cursor_error)?;
        Ok(BrokerResponse::json(&positions))
    }

    pub(super) async fn set_position_here(
        &self,
        internal: &Arc<Partition>,
        group: &str,
        partition_id: PartitionId,
        offset: Offset,
    ) -> Result<(), CursorError> {
        let committed = Committed { offset: offset.0 as i64, leader_epoch: None, metadata: String::new() };
        let coordinator = self.groups.for_partition(internal);
        coordinator.commit(group, None, &[(partition_id, committed)], None).await.map_err(cursor_error)
    }

    /// Returns the lag per topic of the groups that this node coordinates, from local state only. Keeps the
    /// [`SHOWN_MAX`] rows with the largest lag.
    pub(super) fn lags(&self) -> Vec<GroupLag> {
        let known = self.groups.here().into_iter().flat_map(|coordinator| coordinator.known_positions());
        let mut rows: Vec<GroupLag> = known.flat_map(|positions| self.lags_of(&positions)).collect();
        rows.extend(self.groups.share_groups().iter().flat_map(ShareDescription::lags));
        if rows.len() > SHOWN_MAX {
            rows.sort_by_key(|row| Reverse(row.lag));
            rows.truncate(SHOWN_MAX);
        }
        rows
    }

    fn lags_of(&self, positions: &Positions) -> Vec<GroupLag> {
        let mut by_topic = std::collections::BTreeMap::<String, u64>::new();
        for (id, offset) in &positions.offsets {
            if let Some(partition) = self.log.partitions().by_id(*id) {
                let offsets = partition.offsets();
                let lag =
                    self.lag(&partition, Offset(*offset as u64), (offsets.log_start_offset, offsets.high_watermark));
                *by_topic.entry(split_partition(&partition.name).0.to_owned()).or_default() += lag;
            }
        }
        let row =
            |(topic, lag)| GroupLag { group: positions.group.clone(), topic, members: positions.members as u64, lag };
        by_topic.into_iter().map(row).collect()
    }
}

fn cursor_error(error: GroupError) -> CursorError {
    match error {
        GroupError::NotCoordinator | GroupError::NoCoordinator => CursorError::NotHere,
        GroupError::UnknownMember => {
            let text = "the group has active members, which would overwrite the offset; stop its consumers first";
            BrokerError::new(ErrorKind::BadRequest, text).into()
        }
        GroupError::TooManyOffsets => {
            let text = "no memory for another committed offset; delete unused groups, or raise --group-state-bytes";
            BrokerError::new(ErrorKind::Overloaded, text).into()
        }
        error => BrokerError::new(ErrorKind::Internal, format!("{error:?}")).into(),
    }
}

#[cfg(all(test, not(feature = "sim")))]
mod tests;
