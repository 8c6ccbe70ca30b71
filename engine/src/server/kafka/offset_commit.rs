//! The APIs for a group's committed offsets: `OffsetCommit`, `OffsetFetch` and `OffsetDelete`.

use std::collections::{BTreeMap, HashMap, HashSet};

use bytes::BufMut;
use walrus_common::types::{PartitionId, split_partition};

use super::connection::{Connection, Request};
use super::errors::Code;
use super::internal_name;
use super::wire::{Reader, begin_reply, end_reply, put_count, put_string};
use crate::groups::kafka::{Committed, Description, GroupError};
use crate::server::connection::Close;

/// Maximum size of the metadata string of a committed offset, as in Kafka.
const METADATA_BYTES_MAX: usize = 4096;

impl Connection {
    pub(super) async fn offset_commit(&mut self, request: Request<'_>) -> Result<(), Close> {
        let Request { version, correlation_id, mut body, .. } = request;
        let (group, generation, member_id) = (body.string()?, body.i32()?, body.string()?);
        let instance_id = if version >= 7 { body.nullable_string()? } else { None };
        if (2..=4).contains(&version) {
            // Ignored: `--group-retention-ms` decides how long offsets are kept.
            let _retention_ms = body.i64()?;
        }
        let sent = body.list(|body| {
            let topic = body.string()?;
            let partitions = body.list(|body| {
                let (index, offset) = (body.i32()?, body.i64()?);
                let _leader_epoch = if version >= 6 { body.i32()? } else { -1 };
                let _time_ms = if version == 1 { body.i64()? } else { -1 };
                let metadata = body.nullable_string()?.unwrap_or_default().to_owned();
                Ok((index, Committed { offset, metadata }))
            })?;
            Ok((topic, partitions))
        })?;
        let ids: Vec<Option<PartitionId>> = sent
            .iter()
            .flat_map(|(topic, all)| all.iter().map(|(index, _)| self.partition_id(topic, *index)))
            .collect();
        let committed = sent.iter().flat_map(|(_, all)| all.iter().map(|(_, committed)| committed));
        let offsets: Vec<(PartitionId, Committed)> = ids
            .iter()
            .zip(committed)
            .filter(|(_, committed)| committed.metadata.len() <= METADATA_BYTES_MAX)
            .filter_map(|(id, committed)| Some(((*id)?, committed.clone())))
            .collect();
        // A consumer that assigns partitions manually commits without being a member.
        let member = (generation >= 0 || !member_id.is_empty()).then_some((member_id, instance_id, generation));
        let done = match self.channel.broker.consumers.of(group) {
            Ok(coordinator) => self.channel.send_while(Box::pin(coordinator.commit(group, member, &offsets))).await?,
            Err(error) => Err(error),
        };
        let code = done.err().map_or(Code::None, |error| Code::from(&error));
        let out = &mut self.channel.output.small;
        let start = begin_reply(out, correlation_id);
        if version >= 3 {
            out.put_i32(0);
        }
        put_count(out, sent.len());
        let mut ids = ids.into_iter();
        for (topic, partitions) in &sent {
            put_string(out, topic);
            put_count(out, partitions.len());
            for ((index, committed), id) in partitions.iter().zip(ids.by_ref()) {
                out.put_i32(*index);
                out.put_i16(match id {
                    None => Code::UnknownTopicOrPartition,
                    Some(_) if committed.metadata.len() > METADATA_BYTES_MAX => Code::OffsetMetadataTooLarge,
                    Some(_) => code,
                } as i16);
            }
        }
        end_reply(out, start, 0);
        Ok(())
    }

    pub(super) async fn offset_fetch(&mut self, request: Request<'_>) -> Result<(), Close> {
        let Request { version, correlation_id, mut body, .. } = request;
        let encoding = body.encoding;
        let group = body.string()?;
        let requested = body.nullable_list(|body| {
            let requested = (body.string()?, body.list(Reader::i32)?);
            body.end()?;
            Ok(requested)
        })?;
        let found = match self.channel.broker.consumers.of(group) {
            Ok(coordinator) => self.channel.send_while(Box::pin(coordinator.offsets(group))).await?,
            // Java consumers rediscover the coordinator after this error, but give up on `COORDINATOR_NOT_AVAILABLE`.
            Err(_) => Err(GroupError::NotCoordinator),
        };
        let code = found.as_ref().err().map_or(Code::None, |error: &GroupError| Code::from(error));
        let found = found.unwrap_or_default();
        let requested: Vec<(String, Vec<i32>)> = match requested {
            Some(requested) => {
                requested.into_iter().map(|(topic, partitions)| (topic.to_owned(), partitions)).collect()
            }
            None => self.partitions_in(&found),
        };
        let offsets: Vec<Vec<Option<&Committed>>> = requested
            .iter()
            .map(|(topic, all)| all.iter().map(|index| found.get(&self.partition_id(topic, *index)?)).collect())
            .collect();
        let out = &mut self.channel.output.small;
        let start = begin_reply(out, correlation_id);
        encoding.put_end(out);
        if version >= 3 {
            out.put_i32(0);
        }
        encoding.put_count(out, requested.len());
        for ((topic, partitions), offsets) in requested.iter().zip(offsets) {
            encoding.put_string(out, topic);
            encoding.put_count(out, partitions.len());
            for (index, committed) in partitions.iter().zip(offsets) {
                out.put_i32(*index);
                out.put_i64(committed.map_or(-1, |committed| committed.offset));
                if version >= 5 {
                    // Leader epochs are not exposed to clients.
                    out.put_i32(-1);
                }
                encoding.put_string(out, committed.map_or("", |committed| &committed.metadata));
                out.put_i16(code as i16);
                encoding.put_end(out);
            }
            encoding.put_end(out);
        }
        if version >= 2 {
            out.put_i16(code as i16);
        }
        encoding.put_end(out);
        end_reply(out, start, 0);
        Ok(())
    }

    pub(super) async fn offset_delete(&mut self, request: Request<'_>) -> Result<(), Close> {
        let Request { correlation_id, mut body, .. } = request;
        let group = body.string()?;
        let requested = body.list(|body| Ok((body.string()?, body.list(Reader::i32)?)))?;
        let mut subscribed = None;
        let deleted = match self.channel.broker.consumers.of(group) {
            Ok(coordinator) => {
                let described = self.channel.send_while(Box::pin(coordinator.describe(group))).await?;
                subscribed = described.ok().and_then(|described| subscriptions(&described));
                let unread = requested.iter().filter(|(topic, _)| !is_subscribed(subscribed.as_ref(), topic));
                let ids =
                    unread.flat_map(|(topic, all)| all.iter().filter_map(|index| self.partition_id(topic, *index)));
                let ids: Vec<PartitionId> = ids.collect();
                self.channel.send_while(Box::pin(coordinator.delete_offsets(group, &ids, subscribed.is_some()))).await?
            }
            Err(error) => Err(error),
        };
        let out = &mut self.channel.output.small;
        let start = begin_reply(out, correlation_id);
        out.put_i16(deleted.err().map_or(Code::None, |error| Code::from(&error)) as i16);
        out.put_i32(0);
        put_count(out, requested.len());
        for (topic, partitions) in &requested {
            put_string(out, topic);
            put_count(out, partitions.len());
            for index in partitions {
                out.put_i32(*index);
                let is_subscribed = is_subscribed(subscribed.as_ref(), topic);
                out.put_i16(if is_subscribed { Code::GroupSubscribedToTopic } else { Code::None } as i16);
            }
        }
        end_reply(out, start, 0);
        Ok(())
    }

    /// Returns the internal id of a partition, or `None` if it does not exist.
    fn partition_id(&self, topic: &str, index: i32) -> Option<PartitionId> {
        self.channel.broker.log.partitions.get(&internal_name(topic, index)?).map(|found| found.id)
    }

    /// Returns the partitions that have a committed offset in `offsets`, grouped by topic.
    fn partitions_in(&self, offsets: &HashMap<PartitionId, Committed>) -> Vec<(String, Vec<i32>)> {
        let mut by_topic: BTreeMap<String, Vec<i32>> = BTreeMap::new();
        for id in offsets.keys() {
            if let Some(found) = self.channel.broker.log.partitions.by_id(*id) {
                let (topic, number) = split_partition(&found.name);
                by_topic.entry(topic.to_owned()).or_default().push(number as i32);
            }
        }
        by_topic.into_iter().collect()
    }
}

/// Returns the topics that a group's members subscribe to. Returns `None` if the group is empty or does not use the
/// consumer protocol.
fn subscriptions(group: &Description) -> Option<HashSet<String>> {
    if group.protocol_type != "consumer" || group.members.is_empty() {
        return None;
    }
    let mut all = HashSet::new();
    for member in &group.members {
        // A subscription begins with a version and the list of topics.
        let mut subscription = Reader::new(&member.metadata);
        subscription.i16().ok()?;
        all.extend(subscription.list(Reader::string).ok()?.into_iter().map(str::to_owned));
    }
    Some(all)
}

fn is_subscribed(subscribed: Option<&HashSet<String>>, topic: &str) -> bool {
    subscribed.is_some_and(|subscribed| subscribed.contains(topic))
}
