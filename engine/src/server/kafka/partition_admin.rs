//! The admin APIs for partitions: `DeleteRecords`, `CreatePartitions` and `DescribeLogDirs`.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::BufMut;
use walrus_common::types::{Offset, split_partition};
use walrus_store::Segment;

use super::connection::{Connection, Request};
use super::errors::{Code, admin_code};
use super::internal_name;
use super::wire::{Reader, begin_reply, end_reply, put_count, put_null_string, put_string};
use crate::broker::{Broker, topics};
use crate::server::connection::Close;

/// The offset that requests the deletion of all records.
const ALL: i64 = -1;

impl Connection {
    pub(super) async fn delete_records(&mut self, request: Request<'_>) -> Result<(), Close> {
        let Request { correlation_id, mut body, .. } = request;
        let requested = body.list(|body| Ok((body.string()?, body.list(|body| Ok((body.i32()?, body.i64()?)))?)))?;
        let broker = Arc::clone(&self.channel.broker);
        let mut done = Vec::new();
        for (topic, partitions) in &requested {
            for (index, upto) in partitions {
                done.push(self.channel.send_while(Box::pin(delete_before(&broker, topic, *index, *upto))).await?);
            }
        }
        let out = &mut self.channel.output.small;
        let start = begin_reply(out, correlation_id);
        out.put_i32(0);
        put_count(out, requested.len());
        let mut done = done.into_iter();
        for (topic, partitions) in &requested {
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
        let requested = body.list(|body| {
            let (topic, count) = (body.string()?, body.i32()?);
            // Replica assignments are ignored, because the cluster places replicas itself.
            body.nullable_list(|body| body.list(Reader::i32))?;
            Ok((topic, count))
        })?;
        let (_timeout_ms, validate_only) = (body.i32()?, body.bool()?);
        let broker = Arc::clone(&self.channel.broker);
        let mut codes = Vec::with_capacity(requested.len());
        for (topic, count) in &requested {
            let adding = Box::pin(add_partitions(&broker, topic, *count, validate_only));
            codes.push(self.channel.send_while(adding).await?.err().unwrap_or(Code::None));
        }
        let out = &mut self.channel.output.small;
        let start = begin_reply(out, correlation_id);
        out.put_i32(0);
        put_count(out, requested.len());
        for ((topic, _), code) in requested.iter().zip(codes) {
            put_string(out, topic);
            out.put_i16(code as i16);
            put_null_string(out);
        }
        end_reply(out, start, 0);
        Ok(())
    }

    /// Lists the replicas on this node with their sizes.
    pub(super) fn describe_log_dirs(&mut self, request: Request<'_>) -> Result<(), Close> {
        let Request { correlation_id, mut body, .. } = request;
        let requested = body.nullable_list(|body| Ok((body.string()?, body.list(Reader::i32)?)))?;
        let broker = Arc::clone(&self.channel.broker);
        let mut sizes: BTreeMap<String, Vec<(i32, u64)>> = BTreeMap::new();
        for partition in broker.log.partitions.all() {
            let (name, number) = split_partition(&partition.name);
            let is_asked = |(requested, partitions): &(&str, Vec<i32>)| {
                *requested == name && partitions.contains(&(number as i32))
            };
            if requested.as_ref().is_none_or(|requested| requested.iter().any(is_asked)) {
                let replicas =
                    partition.chain().segments.iter().filter_map(|entry| entry.segment.clone()).collect::<Vec<_>>();
                if replicas.is_empty() {
                    continue;
                }
                let bytes = replicas.iter().map(Segment::size_bytes).sum();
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
                // `offset_lag` and `is_future_key`
                out.put_i64(0);
                out.put_u8(0);
            }
        }
        end_reply(out, start, 0);
        Ok(())
    }
}

async fn delete_before(broker: &Broker, topic: &str, index: i32, upto: i64) -> Result<Offset, Code> {
    let name = internal_name(topic, index).ok_or(Code::UnknownTopicOrPartition)?;
    let upto = if upto == ALL { None } else { Some(Offset(u64::try_from(upto).map_err(|_| Code::OffsetOutOfRange)?)) };
    topics::delete_records(broker, &name, upto).await.map_err(|rejection| rejection.kind.into())
}

async fn add_partitions(broker: &Broker, topic: &str, count: i32, validate_only: bool) -> Result<(), Code> {
    let has = broker.log.partition(topic).await.map_err(|rejection| admin_code(rejection.kind))?.partitions();
    let count = u32::try_from(count).ok().filter(|count| *count > has).ok_or(Code::InvalidPartitions)?;
    if validate_only {
        return topics::check_partition_limit(broker, topic, count - has)
            .await
            .map_err(|rejection| admin_code(rejection.kind));
    }
    topics::add_partitions(broker, topic, count).await.map_err(|rejection| admin_code(rejection.kind))
}
