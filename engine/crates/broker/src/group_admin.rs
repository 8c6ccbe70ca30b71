//! Makes `GROUPS` and `SEEK` work for Kafka consumer groups, whose coordinators may be on any node.

use std::sync::Arc;

use walrus_common::types::{Offset, PartitionId, SeekTo, split_partition};
use walrus_context::error::{BrokerError, ErrorKind};
use walrus_coordinators::groups::{Committed, GroupError, Positions};
use walrus_partitions::cursors::get::CursorError;
use walrus_partitions::cursors::{GroupKind, GroupStatus};
use walrus_partitions::ends::Ends;
use walrus_partitions::partition::Partition;
use walrus_partitions::read::time_search::Search;

use super::forward::messages::BrokerRequest;
use super::{Broker, BrokerResponse, Origin, RequestOptions};

impl Broker {
    /// Handles `GROUPS`: returns the offset and lag of each group that reads the topic, with one row per partition.
    pub(crate) async fn groups_of(
        self: &Arc<Self>,
        name: &str,
        options: RequestOptions,
    ) -> Result<Vec<GroupStatus>, BrokerError> {
        let count = self.all_partitions(name).await?;
        let names: Vec<String> = match count {
            Some(count) => (0..count).map(|number| format!("{name}/{number}")).collect(),
            None => vec![name.to_owned()],
        };
        let consumers = self.positions(None, options).await?;
        let mut partitions = Vec::new();
        for name in &names {
            partitions.push(self.log.partition(name).await?);
        }
        let ends = Ends::of(&self.log, partitions.iter().map(|partition| partition.id).collect::<Vec<_>>()).await;
        let mut all = Vec::new();
        for (number, partition) in partitions.iter().enumerate() {
            let mut rows = self.cursors_of(&partition.name, Origin::Client).await?;
            rows.extend(self.consumers_of(partition.id, &consumers, &ends));
            if count.is_some() {
                rows.iter_mut().for_each(|row| row.partition = Some(number));
            }
            all.append(&mut rows);
        }
        Ok(all)
    }

    fn consumers_of(&self, id: PartitionId, consumers: &[Positions], ends: &Ends) -> Vec<GroupStatus> {
        self.context.metadata.view(|state| {
            let Some(end) = state.partition_by_id(id).map(|info| ends.get(info)) else { return Vec::new() };
            let row = |positions: &Positions| {
                let offset = Offset(*positions.offsets.get(&id)? as u64);
                let group = positions.group.clone();
                let kind = GroupKind::Kafka { members: positions.members };
                Some(GroupStatus { group, partition: None, offset, lag: end.records_from(offset), lag_ms: None, kind })
            };
            consumers.iter().filter_map(row).collect()
        })
    }

    /// Handles `SEEK` for a Kafka consumer group. Returns false if no such group has committed offsets for the topic,
    /// in which case the request refers to a cursor.
    pub(crate) async fn seek_consumers(
        self: &Arc<Self>,
        name: &str,
        group: &str,
        to: SeekTo,
        options: RequestOptions,
    ) -> Result<bool, BrokerError> {
        let Ok(internal) = self.groups.partition_of(group) else { return Ok(false) };
        let known = self.positions(Some(group), options).await?;
        let partition = self.log.partition(name).await?;
        let topic = split_partition(name).0;
        let reads = |id| self.log.partitions().by_id(id).is_some_and(|read| split_partition(&read.name).0 == topic);
        if !known.iter().flat_map(|positions| positions.offsets.keys()).any(|id| reads(*id)) {
            return Ok(false);
        }

        let offset = self.offset_of(&partition, to).await?;
        let set = BrokerRequest::SetPosition { topic: &internal.name, group, partition_id: partition.id, offset };
        self.handle(set, options).await.map(|_| true)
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
    #[cfg_attr(feature = "testing", visibility::make(pub))]
    async fn positions(
        self: &Arc<Self>,
        group: Option<&str>,
        options: RequestOptions,
    ) -> Result<Vec<Positions>, BrokerError> {
        let internal = match group {
            Some(group) => self.groups.partition_of(group).into_iter().collect(),
            None => self.groups.partitions(),
        };
        let mut all = Vec::new();
        for partition in internal {
            if let BrokerResponse::Json(json) =
                self.handle(BrokerRequest::Positions { topic: &partition.name, group }, options).await?
            {
                all.append(&mut serde_json::from_slice(&json).unwrap_or_default());
            }
        }
        Ok(all)
    }

    pub(crate) async fn positions_here(
        &self,
        internal: &Arc<Partition>,
        group: Option<&str>,
    ) -> Result<BrokerResponse, CursorError> {
        let positions = self.groups.for_partition(internal).positions(group).await.map_err(cursor_error)?;
        Ok(BrokerResponse::json(&positions))
    }

    pub(crate) async fn set_position_here(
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
}

fn cursor_error(error: GroupError) -> CursorError {
    match error {
        GroupError::NotCoordinator | GroupError::NoCoordinator => CursorError::NotHere,
        GroupError::UnknownMember => {
            let text = "the group has active members, which would overwrite the offset; stop its consumers first";
            BrokerError::new(ErrorKind::BadRequest, text).into()
        }
        GroupError::TooManyOffsets => {
            let text = "no memory for another committed offset; delete unused groups, or give the node more memory";
            BrokerError::new(ErrorKind::Overloaded, text).into()
        }
        error => BrokerError::new(ErrorKind::Internal, format!("{error:?}")).into(),
    }
}
