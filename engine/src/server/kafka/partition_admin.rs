//! `DeleteRecords`, `CreatePartitions` and `DescribeLogDirs`: what administrators do with partitions.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::BufMut;
use walrus_common::types::{Offset, split_partition};
use walrus_store::Segment;

use super::connection::{Connection, Request};
use super::errors::{Code, of_change};
use super::partition;
use super::wire::{Reader, begin_reply, end_reply, put_count, put_no_string, put_string};
use crate::broker::{Broker, topics};
use crate::server::connection::Close;

/// In the place of an offset: all records.
const ALL: i64 = -1;

impl Connection {
    pub(super) async fn delete_records(&mut self, request: Request<'_>) -> Result<(), Close> {
        let Request { correlation_id, mut body, .. } = request;
        let asked = body.list(|body| Ok((body.string()?, body.list(|body| Ok((body.i32()?, body.i64()?)))?)))?;
        let broker = Arc::clone(&self.channel.broker);
        let mut done = Vec::new();
        for (topic, partitions) in &asked {
            for (index, upto) in partitions {
                done.push(self.channel.settling(Box::pin(delete_before(&broker, topic, *index, *upto))).await?);
            }
        }
        let out = &mut self.channel.output.small;
        let start = begin_reply(out, correlation_id);
        out.put_i32(0);
        put_count(out, asked.len());
        let mut done = done.into_iter();
        for (topic, partitions) in &asked {
            put_string(out, topic);
            put_count(out, partitions.len());
            for ((index, _), done) in partitions.iter().zip(done.by_ref()) {
                out.put_i32(*index);
                out.put_i64(done.map_or(-1, |first| first.0 as i64));
                out.put_i16(done.err().unwrap_or(Code::None) as i16);
            }
        }
        end_reply(out, start, 0);
        Ok(())
    }

    pub(super) async fn create_partitions(&mut self, request: Request<'_>) -> Result<(), Close> {
        let Request { correlation_id, mut body, .. } = request;
        let asked = body.list(|body| {
            let (topic, count) = (body.string()?, body.i32()?);
            // Which nodes hold what is for the cluster to say.
            body.nullable_list(|body| body.list(Reader::i32))?;
            Ok((topic, count))
        })?;
        let (_timeout_ms, only_check) = (body.i32()?, body.bool()?);
        let broker = Arc::clone(&self.channel.broker);
        let mut codes = Vec::with_capacity(asked.len());
        for (topic, count) in &asked {
            let adding = Box::pin(add_partitions(&broker, topic, *count, only_check));
            codes.push(self.channel.settling(adding).await?.err().unwrap_or(Code::None));
        }
        let out = &mut self.channel.output.small;
        let start = begin_reply(out, correlation_id);
        out.put_i32(0);
        put_count(out, asked.len());
        for ((topic, _), code) in asked.iter().zip(codes) {
            put_string(out, topic);
            out.put_i16(code as i16);
            put_no_string(out);
        }
        end_reply(out, start, 0);
        Ok(())
    }

    /// The copies on this node, with their sizes.
    pub(super) fn describe_log_dirs(&mut self, request: Request<'_>) -> Result<(), Close> {
        let Request { correlation_id, mut body, .. } = request;
        let asked = body.nullable_list(|body| Ok((body.string()?, body.list(Reader::i32)?)))?;
        let broker = Arc::clone(&self.channel.broker);
        let mut sizes: BTreeMap<String, Vec<(i32, u64)>> = BTreeMap::new();
        for topic in broker.log.partitions.all() {
            let (name, number) = split_partition(&topic.name);
            let is_asked =
                |(asked, partitions): &(&str, Vec<i32>)| *asked == name && partitions.contains(&(number as i32));
            if asked.as_ref().is_none_or(|asked| asked.iter().any(is_asked)) {
                let copies = topic.chain().segments.iter().filter_map(|link| link.segment.clone()).collect::<Vec<_>>();
                if copies.is_empty() {
                    continue;
                }
                let bytes = copies.iter().map(Segment::size_bytes).sum();
                sizes.entry(name.to_owned()).or_default().push((number as i32, bytes));
            }
        }
        let out = &mut self.channel.output.small;
        let start = begin_reply(out, correlation_id);
        out.put_i32(0);
        put_count(out, 1);
        out.put_i16(Code::None as i16);
        put_string(out, &broker.log.config.data_dir.display().to_string());
        put_count(out, sizes.len());
        for (name, partitions) in &sizes {
            put_string(out, name);
            put_count(out, partitions.len());
            for (index, bytes) in partitions {
                out.put_i32(*index);
                out.put_u64(*bytes);
                // It lacks nothing, and is not about to move.
                out.put_i64(0);
                out.put_u8(0);
            }
        }
        end_reply(out, start, 0);
        Ok(())
    }
}

async fn delete_before(broker: &Broker, topic: &str, index: i32, upto: i64) -> Result<Offset, Code> {
    let name = partition(topic, index).ok_or(Code::UnknownTopicOrPartition)?;
    let upto = if upto == ALL { None } else { Some(Offset(u64::try_from(upto).map_err(|_| Code::OffsetOutOfRange)?)) };
    topics::delete_records(broker, &name, upto).await.map_err(|rejection| rejection.kind.into())
}

async fn add_partitions(broker: &Broker, topic: &str, count: i32, only_check: bool) -> Result<(), Code> {
    let has = broker.log.partition(topic).await.map_err(|rejection| of_change(rejection.kind))?.partitions();
    let count = u32::try_from(count).ok().filter(|count| *count > has).ok_or(Code::InvalidPartitions)?;
    if only_check {
        return topics::check_partition_limit(broker, topic, count - has)
            .await
            .map_err(|rejection| of_change(rejection.kind));
    }
    topics::add_partitions(broker, topic, count).await.map_err(|rejection| of_change(rejection.kind))
}
