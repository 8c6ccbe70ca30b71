//! Groups of Kafka's consumers in `GROUPS` and `SEEK`. Their coordinators are asked, on whichever nodes they are.

use std::cmp::Reverse;
use std::ops::ControlFlow;
use std::sync::Arc;

use serde_json::{Value, json};
use tokio::time::Instant;
use walrus_common::types::{Offset, SeekTo, split_partition};
use walrus_metadata::state::State;

use super::forward::messages::BrokerRequest;
use super::{Broker, BrokerResponse, Origin, RequestContext, TRY_AGAIN};
use crate::error::{BrokerError, ErrorKind};
use crate::groups::cursors::CursorError;
use crate::groups::kafka::{Committed, GroupError, Positions};
use crate::log::partition::Partition;
use crate::log::partition::reader::Limits;
use crate::log::read::Search;

/// Groups that a node names in its metrics, at most: these are asked for all the time.
const SHOWN_MAX: usize = 1000;

impl Broker {
    /// Who reads a topic, and how far behind each one is: a row for each group, or for each group and partition.
    pub(super) async fn groups_of(
        self: &Arc<Self>,
        name: &str,
        context: RequestContext,
    ) -> Result<BrokerResponse, BrokerError> {
        let count = self.all_partitions(name).await?;
        let names: Vec<String> = match count {
            Some(count) => (0..count).map(|number| format!("{name}/{number}")).collect(),
            None => vec![name.to_owned()],
        };
        let consumers = self.positions(None, context).await?;
        let mut all = Vec::new();
        for (number, name) in names.iter().enumerate() {
            let mut rows = match self.describe(&BrokerRequest::Groups { topic: name }, name, Origin::Client).await? {
                BrokerResponse::Json(json) => serde_json::from_slice(&json).unwrap_or_default(),
                _ => Vec::new(),
            };
            rows.extend(self.consumers_of(name, &consumers).await?);
            if count.is_some() {
                rows.iter_mut().for_each(|row: &mut Value| row["partition"] = number.into());
            }
            all.append(&mut rows);
        }
        Ok(BrokerResponse::Json(Value::Array(all).to_string().into()))
    }

    async fn consumers_of(&self, name: &str, consumers: &[Positions]) -> Result<Vec<Value>, BrokerError> {
        let partition = self.log.partition(name).await?;
        let position =
            |positions: &Positions| positions.offsets.get(&partition.id).map(|offset| Offset(*offset as u64));
        if !consumers.iter().any(|positions| position(positions).is_some()) {
            return Ok(Vec::new());
        }
        let (first, tail) = bounds_in(&self.state_of(name).await?)?;
        let row = |positions: &Positions| {
            let offset = position(positions)?;
            let (lag, members) = (self.lag(&partition, offset, (first, tail)), positions.members);
            Some(json!({ "group": positions.group, "offset": offset, "lag": lag, "members": members }))
        };
        Ok(consumers.iter().filter_map(row).collect())
    }

    /// Records between a position and the end of a partition, of which these are the bounds.
    fn lag(&self, partition: &Partition, position: Offset, (first, tail): (Offset, Offset)) -> u64 {
        let lag =
            |state: &State| Some(state.partition_by_id(partition.id)?.1.records_between(position.max(first), tail));
        self.log.metadata.view(lag).unwrap_or_default()
    }

    async fn state_of(&self, name: &str) -> Result<Value, BrokerError> {
        match self.describe(&BrokerRequest::State { topic: name }, name, Origin::Client).await? {
            BrokerResponse::Json(json) => Ok(serde_json::from_slice(&json).unwrap_or_default()),
            _ => Err(BrokerError::no_leader()),
        }
    }

    /// Where a partition begins and ends. For a node without a copy the open segment is empty, so that only its leader's word
    /// counts; waits for one, within limits.
    async fn bounds_from_leader(&self, name: &str) -> Result<(Offset, Offset), BrokerError> {
        let deadline = self.patience();
        loop {
            let state = self.state_of(name).await?;
            if state["from_leader"] == true {
                return bounds_in(&state);
            }
            if Instant::now() >= deadline {
                return Err(BrokerError::no_leader());
            }
            tokio::time::sleep(TRY_AGAIN).await;
        }
    }

    /// Sets the position of a group of Kafka's consumers. `false`: none of this name reads the topic, so that a cursor is
    /// meant.
    pub(super) async fn seek_consumers(
        self: &Arc<Self>,
        name: &str,
        group: &str,
        to: SeekTo,
        context: RequestContext,
    ) -> Result<bool, BrokerError> {
        let Ok(internal) = self.consumers.partition_of(group) else { return Ok(false) };
        let known = self.positions(Some(group), context).await?;
        let partition = self.log.partition(name).await?;
        let topic = split_partition(name).0;
        let reads = |id| self.log.partitions.by_id(id).is_some_and(|read| split_partition(&read.name).0 == topic);
        if !known.iter().flat_map(|positions| positions.offsets.keys()).any(|id| reads(*id)) {
            return Ok(false);
        }
        let (first, tail) = self.bounds_from_leader(name).await?;
        let offset = match to {
            SeekTo::First => first,
            SeekTo::Last => tail,
            SeekTo::Offset(offset) => Offset(offset),
            SeekTo::Time(ms) => {
                self.first_since(&partition, ms, context).await?.map_or(tail, |offset| offset.max(first))
            }
        };
        if !(first..=tail).contains(&offset) {
            return Err(BrokerError::out_of_range(first, tail));
        }
        let set = BrokerRequest::SetPosition { topic: &internal.name, group, partition_id: partition.id, offset };
        self.ask(set, context).await.map(|_| true)
    }

    /// The first record of this time or later, on whichever node it is.
    async fn first_since(
        self: &Arc<Self>,
        partition: &Arc<Partition>,
        time_ms: u64,
        context: RequestContext,
    ) -> Result<Option<Offset>, BrokerError> {
        // Nothing of it is sent to the client, which has memory for little.
        let context = RequestContext { reply_bytes_max: self.log.config.max_frame_bytes, ..context };
        let mut search = Search::begin(&self.log, partition, i64::try_from(time_ms).unwrap_or(i64::MAX));
        loop {
            let Limits { offset, max_records, max_bytes, form, .. } = search.limits(partition).await;
            let fetch =
                BrokerRequest::Fetch { topic: &partition.name, offset, max_records, max_bytes, wait_ms: None, form };
            let BrokerResponse::Records(read) = self.ask(fetch, context).await? else {
                return Err(BrokerError::no_leader());
            };
            if let ControlFlow::Break(found) = search.look_at(&self.log, read).await {
                return Ok(found.map(|(_, offset)| offset));
            }
        }
    }

    /// How far all groups have read, or one of them.
    async fn positions(
        self: &Arc<Self>,
        group: Option<&str>,
        context: RequestContext,
    ) -> Result<Vec<Positions>, BrokerError> {
        let internal = match group {
            Some(group) => self.consumers.partition_of(group).into_iter().collect(),
            None => self.consumers.partitions(),
        };
        let mut all = Vec::new();
        for partition in internal {
            if let BrokerResponse::Json(json) =
                self.ask(BrokerRequest::Positions { topic: &partition.name, group }, context).await?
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
        let positions = self.consumers.for_partition(internal).positions(group).await.map_err(refused)?;
        Ok(BrokerResponse::Json(json!(positions).to_string().into()))
    }

    pub(super) async fn set_position_here(
        &self,
        internal: &Arc<Partition>,
        group: &str,
        partition_id: u64,
        offset: Offset,
    ) -> Result<(), CursorError> {
        let committed = Committed { offset: offset.0 as i64, note: String::new() };
        let coordinator = self.consumers.for_partition(internal);
        coordinator.commit(group, None, &[(partition_id, committed)]).await.map_err(refused)
    }

    /// The groups that this node coordinates, with what they have not read yet, topic by topic: as far as it knows at once.
    /// If there are too many, those that are furthest behind.
    pub(super) fn lags(&self) -> Vec<Value> {
        let known = self.consumers.here().into_iter().flat_map(|coordinator| coordinator.known_positions());
        let mut rows: Vec<Value> = known.flat_map(|positions| self.lags_of(&positions)).collect();
        if rows.len() > SHOWN_MAX {
            rows.sort_by_key(|row| Reverse(row["lag"].as_u64()));
            rows.truncate(SHOWN_MAX);
        }
        rows
    }

    fn lags_of(&self, positions: &Positions) -> Vec<Value> {
        let mut by_topic = std::collections::BTreeMap::<String, u64>::new();
        for (id, offset) in &positions.offsets {
            if let Some(partition) = self.log.partitions.by_id(*id) {
                let lag = self.lag(&partition, Offset(*offset as u64), partition.acknowledged_bounds());
                *by_topic.entry(split_partition(&partition.name).0.to_owned()).or_default() += lag;
            }
        }
        let row = |(topic, lag)| json!({ "group": positions.group, "topic": topic, "members": positions.members, "lag": lag });
        by_topic.into_iter().map(row).collect()
    }
}

/// Where a partition begins and ends, as `STATE` says.
fn bounds_in(state: &Value) -> Result<(Offset, Offset), BrokerError> {
    let at = |field: &str| state[field].as_u64().map(Offset).ok_or_else(BrokerError::no_leader);
    Ok((at("first_offset")?, at("next_offset")?))
}

fn refused(error: GroupError) -> CursorError {
    match error {
        GroupError::NotCoordinator | GroupError::NoCoordinator => CursorError::NotHere,
        GroupError::UnknownMember => {
            let text = "the group is being used: stop its consumers first, or they would go on from where they are";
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
