//! `OffsetCommit`, `OffsetFetch` and `OffsetDelete`: how far a group has read.

use std::collections::{BTreeMap, HashMap, HashSet};

use bytes::BufMut;
use walrus_common::types::split_partition;

use super::connection::{Connection, Request};
use super::errors::Code;
use super::partition;
use super::wire::{Reader, begin_reply, end_reply, put_count, put_string};
use crate::groups::kafka::{Committed, Description, GroupError};
use crate::server::connection::Close;

/// Bytes of the note that a client may leave with a position, as in Kafka.
const NOTE_BYTES_MAX: usize = 4096;

impl Connection {
    pub(super) async fn offset_commit(&mut self, request: Request<'_>) -> Result<(), Close> {
        let Request { version, correlation_id, mut body, .. } = request;
        let (group, generation, member_id) = (body.string()?, body.i32()?, body.string()?);
        let instance_id = if version >= 7 { body.nullable_string()? } else { None };
        if (2..=4).contains(&version) {
            // How long to keep them is for the broker to say.
            let _retention_ms = body.i64()?;
        }
        let sent = body.list(|body| {
            let topic = body.string()?;
            let partitions = body.list(|body| {
                let (index, offset) = (body.i32()?, body.i64()?);
                let _leader_epoch = if version >= 6 { body.i32()? } else { -1 };
                let _time_ms = if version == 1 { body.i64()? } else { -1 };
                let note = body.nullable_string()?.unwrap_or_default().to_owned();
                Ok((index, Committed { offset, note }))
            })?;
            Ok((topic, partitions))
        })?;
        let ids: Vec<Option<u64>> = sent
            .iter()
            .flat_map(|(topic, all)| all.iter().map(|(index, _)| self.partition_id(topic, *index)))
            .collect();
        let committed = sent.iter().flat_map(|(_, all)| all.iter().map(|(_, committed)| committed));
        let offsets: Vec<(u64, Committed)> = ids
            .iter()
            .zip(committed)
            .filter(|(_, committed)| committed.note.len() <= NOTE_BYTES_MAX)
            .filter_map(|(id, committed)| Some(((*id)?, committed.clone())))
            .collect();
        // Whoever assigns itself its partitions is no member.
        let member = (generation >= 0 || !member_id.is_empty()).then_some((member_id, instance_id, generation));
        let done = match self.channel.broker.consumers.of(group) {
            Ok(coordinator) => self.channel.settling(Box::pin(coordinator.commit(group, member, &offsets))).await?,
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
                    Some(_) if committed.note.len() > NOTE_BYTES_MAX => Code::OffsetMetadataTooLarge,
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
        let asked = body.nullable_list(|body| {
            let asked = (body.string()?, body.list(Reader::i32)?);
            body.end()?;
            Ok(asked)
        })?;
        let found = match self.channel.broker.consumers.of(group) {
            Ok(coordinator) => self.channel.settling(Box::pin(coordinator.offsets(group))).await?,
            // Java's consumers look for the coordinator again after this error, but give up if there is none yet.
            Err(_) => Err(GroupError::NotCoordinator),
        };
        let code = found.as_ref().err().map_or(Code::None, |error: &GroupError| Code::from(error));
        let found = found.unwrap_or_default();
        let asked: Vec<(String, Vec<i32>)> = match asked {
            Some(asked) => asked.into_iter().map(|(topic, partitions)| (topic.to_owned(), partitions)).collect(),
            None => self.partitions_in(&found),
        };
        let offsets: Vec<Vec<Option<&Committed>>> = asked
            .iter()
            .map(|(topic, all)| all.iter().map(|index| found.get(&self.partition_id(topic, *index)?)).collect())
            .collect();
        let out = &mut self.channel.output.small;
        let start = begin_reply(out, correlation_id);
        encoding.put_end(out);
        if version >= 3 {
            out.put_i32(0);
        }
        encoding.put_count(out, asked.len());
        for ((topic, partitions), offsets) in asked.iter().zip(offsets) {
            encoding.put_string(out, topic);
            encoding.put_count(out, partitions.len());
            for (index, committed) in partitions.iter().zip(offsets) {
                out.put_i32(*index);
                out.put_i64(committed.map_or(-1, |committed| committed.offset));
                if version >= 5 {
                    // Leaders have no epochs that clients know of.
                    out.put_i32(-1);
                }
                encoding.put_string(out, committed.map_or("", |committed| &committed.note));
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
        let asked = body.list(|body| Ok((body.string()?, body.list(Reader::i32)?)))?;
        let mut read = None;
        let forgotten = match self.channel.broker.consumers.of(group) {
            Ok(coordinator) => {
                let described = self.channel.settling(Box::pin(coordinator.describe(group))).await?;
                read = described.ok().and_then(|described| subscriptions(&described));
                let unread = asked.iter().filter(|(topic, _)| !is_read(read.as_ref(), topic));
                let ids =
                    unread.flat_map(|(topic, all)| all.iter().filter_map(|index| self.partition_id(topic, *index)));
                let ids: Vec<u64> = ids.collect();
                self.channel.settling(Box::pin(coordinator.forget(group, &ids, read.is_some()))).await?
            }
            Err(error) => Err(error),
        };
        let out = &mut self.channel.output.small;
        let start = begin_reply(out, correlation_id);
        out.put_i16(forgotten.err().map_or(Code::None, |error| Code::from(&error)) as i16);
        out.put_i32(0);
        put_count(out, asked.len());
        for (topic, partitions) in &asked {
            put_string(out, topic);
            put_count(out, partitions.len());
            for index in partitions {
                out.put_i32(*index);
                let is_read = is_read(read.as_ref(), topic);
                out.put_i16(if is_read { Code::GroupSubscribedToTopic } else { Code::None } as i16);
            }
        }
        end_reply(out, start, 0);
        Ok(())
    }

    /// The id by which the log knows a partition.
    fn partition_id(&self, topic: &str, index: i32) -> Option<u64> {
        self.channel.broker.log.partitions.get(&partition(topic, index)?).map(|found| found.id)
    }

    /// Topics and partitions in which the group has positions.
    fn partitions_in(&self, offsets: &HashMap<u64, Committed>) -> Vec<(String, Vec<i32>)> {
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

/// The topics that the members of a group have subscribed to. `None`: it has no members, or they are no consumers that say so.
fn subscriptions(group: &Description) -> Option<HashSet<String>> {
    if group.protocol_type != "consumer" || group.members.is_empty() {
        return None;
    }
    let mut all = HashSet::new();
    for member in &group.members {
        // What a consumer says of itself begins with a version and its topics.
        let mut said = Reader::new(&member.metadata);
        said.i16().ok()?;
        all.extend(said.list(Reader::string).ok()?.into_iter().map(str::to_owned));
    }
    Some(all)
}

fn is_read(read: Option<&HashSet<String>>, topic: &str) -> bool {
    read.is_some_and(|read| read.contains(topic))
}
