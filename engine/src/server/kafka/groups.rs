//! The consumer group APIs: `FindCoordinator`, group membership, and listing, describing and deleting groups.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::BufMut;

use super::connection::{Connection, Request};
use super::errors::Code;
use super::init_producer_id::NO_TRANSACTIONS;
use super::metadata::address_of;
use super::wire::{
    Encoding, Malformed, Reader, begin_reply, broker_id, end_reply, put_bytes, put_count, put_null_string, put_string,
};
use crate::broker::{Broker, topics};
use crate::error::ErrorKind;
use crate::groups::kafka;
use crate::groups::kafka::{Description, GroupError, JoinRequest, Joined};
use crate::log::partition::Route;
use crate::server::connection::Close;

/// An empty assignment in the consumer protocol. Some clients cannot parse a zero-length one.
const NO_PARTITIONS: &[u8] = b"\0\0\0\0\0\0\xff\xff\xff\xff";
/// The `FindCoordinator` key type for consumer groups.
const GROUP_KEY: i8 = 0;

/// A member's id, instance id and generation.
type Member<'a> = (&'a str, Option<&'a str>, i32);

fn member<'a>(body: &mut Reader<'a>, has_instance: bool) -> Result<Member<'a>, Malformed> {
    let (generation, id) = (body.i32()?, body.string()?);
    Ok((id, if has_instance { body.nullable_string()? } else { None }, generation))
}

fn code<T>(result: &Result<T, GroupError>) -> i16 {
    result.as_ref().err().map_or(Code::None, Code::from) as i16
}

impl Connection {
    pub(super) async fn find_coordinator(&mut self, request: Request<'_>) -> Result<(), Close> {
        let Request { version, correlation_id, mut body, .. } = request;
        let group = body.string()?;
        let is_group = version == 0 || body.i8()? == GROUP_KEY;
        let broker = Arc::clone(&self.channel.broker);
        let listener = Arc::clone(&self.channel.listener);
        let found = if is_group {
            self.channel.send_while(Box::pin(coordinator_of(&broker, &listener, group))).await?
        } else {
            Err(NO_TRANSACTIONS)
        };
        let (node_id, host, port) = found.clone().unwrap_or((-1, String::new(), -1));
        let out = &mut self.channel.output.small;
        let start = begin_reply(out, correlation_id);
        if version >= 1 {
            out.put_i32(0);
        }
        out.put_i16(found.err().unwrap_or(Code::None) as i16);
        if version >= 1 {
            put_string(out, if is_group { "" } else { "Walrus has no transactions yet" });
        }
        out.put_i32(node_id);
        put_string(out, &host);
        out.put_i32(port);
        end_reply(out, start, 0);
        Ok(())
    }

    pub(super) async fn join_group(&mut self, request: Request<'_>) -> Result<(), Close> {
        let Request { version, correlation_id, mut body, client_id, .. } = request;
        let (group, session_ms) = (body.string()?, body.i32()?);
        let rebalance_ms = if version >= 1 { body.i32()? } else { session_ms };
        let member_id = body.string()?.to_owned();
        let instance_id = if version >= 5 { body.nullable_string()?.map(str::to_owned) } else { None };
        let joining = JoinRequest {
            member_id,
            instance_id,
            client_id: client_id.unwrap_or("consumer").to_owned(),
            address: self.channel.client_address(),
            session: Duration::from_millis(session_ms.max(0) as u64),
            rebalance: Duration::from_millis(if rebalance_ms > 0 { rebalance_ms } else { session_ms.max(0) } as u64),
            protocol_type: body.string()?.to_owned(),
            protocols: body.list(|body| Ok((body.string()?.to_owned(), body.bytes()?.to_vec())))?,
            needs_id: version >= 4,
        };
        let coordinator = self.channel.broker.consumers.of(group);
        let joined = match coordinator {
            Ok(coordinator) => self.channel.send_while(Box::pin(coordinator.join(group, &joining))).await?,
            Err(error) => Err(error),
        };
        let out = &mut self.channel.output.small;
        let start = begin_reply(out, correlation_id);
        if version >= 2 {
            out.put_i32(0);
        }
        out.put_i16(code(&joined));
        let joined = joined.unwrap_or_else(|error| Joined {
            generation: -1,
            protocol: String::new(),
            leader: String::new(),
            member_id: if let GroupError::MemberIdRequired(id) = error { id } else { joining.member_id },
            members: Vec::new(),
        });
        out.put_i32(joined.generation);
        put_string(out, &joined.protocol);
        put_string(out, &joined.leader);
        put_string(out, &joined.member_id);
        put_count(out, joined.members.len());
        for (id, instance_id, metadata) in &joined.members {
            put_string(out, id);
            if version >= 5 {
                put_instance(out, instance_id.as_deref());
            }
            put_bytes(out, metadata);
        }
        end_reply(out, start, 0);
        Ok(())
    }

    pub(super) async fn sync_group(&mut self, request: Request<'_>) -> Result<(), Close> {
        let Request { version, correlation_id, mut body, .. } = request;
        let (group, member) = (body.string()?, member(&mut body, version >= 3)?);
        let assignments = body.list(|body| Ok((body.string()?.to_owned(), body.bytes()?.to_vec())))?;
        let assignments: HashMap<String, Vec<u8>> = assignments.into_iter().collect();
        let synced = match self.channel.broker.consumers.of(group) {
            Ok(coordinator) => {
                self.channel.send_while(Box::pin(coordinator.sync_group(group, member, &assignments))).await?
            }
            Err(error) => Err(error),
        };
        let out = &mut self.channel.output.small;
        let start = begin_reply(out, correlation_id);
        if version >= 1 {
            out.put_i32(0);
        }
        out.put_i16(code(&synced));
        let partitions = synced.ok().filter(|partitions| !partitions.is_empty());
        put_bytes(out, partitions.as_deref().unwrap_or(NO_PARTITIONS));
        end_reply(out, start, 0);
        Ok(())
    }

    pub(super) async fn heartbeat(&mut self, request: Request<'_>) -> Result<(), Close> {
        let Request { version, correlation_id, mut body, .. } = request;
        let (group, member) = (body.string()?, member(&mut body, version >= 3)?);
        let alive = match self.channel.broker.consumers.of(group) {
            Ok(coordinator) => self.channel.send_while(Box::pin(coordinator.heartbeat(group, member))).await?,
            Err(error) => Err(error),
        };
        let out = &mut self.channel.output.small;
        let start = begin_reply(out, correlation_id);
        if version >= 1 {
            out.put_i32(0);
        }
        out.put_i16(code(&alive));
        end_reply(out, start, 0);
        Ok(())
    }

    /// Rejects the consumer group protocol of KIP-848, as Kafka does when only classic groups are enabled.
    pub(super) fn consumer_group_heartbeat(&mut self, correlation_id: i32) {
        let (out, encoding) = (&mut self.channel.output.small, Encoding::Compact);
        let start = begin_reply(out, correlation_id);
        encoding.put_end(out);
        out.put_i32(0);
        out.put_i16(Code::UnsupportedVersion as i16);
        encoding.put_string(out, "Walrus does not support group.protocol=consumer; use group.protocol=classic");
        // No member id, member epoch, heartbeat interval or assignment.
        encoding.put_null_string(out);
        out.put_i32(0);
        out.put_i32(0);
        out.put_i8(-1);
        encoding.put_end(out);
        end_reply(out, start, 0);
    }

    pub(super) async fn leave_group(&mut self, request: Request<'_>) -> Result<(), Close> {
        let Request { version, correlation_id, mut body, .. } = request;
        let group = body.string()?;
        let members = if version >= 3 {
            body.list(|body| Ok((body.string()?, body.nullable_string()?)))?
        } else {
            vec![(body.string()?, None)]
        };
        let left = match self.channel.broker.consumers.of(group) {
            Ok(coordinator) => self.channel.send_while(Box::pin(coordinator.leave(group, &members))).await?,
            Err(error) => Err(error),
        };
        // Before version 3 a request has one member, whose error is the error of the whole response.
        let left =
            left.and_then(|left| if version < 3 && !left[0] { Err(GroupError::UnknownMember) } else { Ok(left) });
        let out = &mut self.channel.output.small;
        let start = begin_reply(out, correlation_id);
        if version >= 1 {
            out.put_i32(0);
        }
        out.put_i16(code(&left));
        if version >= 3 {
            put_count(out, members.len());
            let left = left.unwrap_or_else(|_| vec![false; members.len()]);
            for ((id, instance_id), left) in members.iter().zip(left) {
                put_string(out, id);
                put_instance(out, *instance_id);
                out.put_i16(if left { Code::None } else { Code::UnknownMemberId } as i16);
            }
        }
        end_reply(out, start, 0);
        Ok(())
    }

    pub(super) async fn list_groups(&mut self, request: Request<'_>) -> Result<(), Close> {
        let Request { version, correlation_id, mut body, .. } = request;
        let encoding = body.encoding;
        let states = if version >= 4 { body.list(Reader::string)? } else { Vec::new() };
        let broker = Arc::clone(&self.channel.broker);
        let mut all = Vec::new();
        // Groups whose coordinator is changing would be missing. Return an error, so that the client retries instead of
        // trusting a partial list.
        let is_changing =
            broker.consumers.partitions().iter().any(|partition| partition.chain().route() == Route::Wait);
        let mut complete = if is_changing { Code::CoordinatorNotAvailable } else { Code::None };
        for coordinator in broker.consumers.here() {
            match self.channel.send_while(Box::pin(coordinator.list())).await? {
                Ok(listed) => all.extend(listed),
                Err(_) => complete = Code::CoordinatorNotAvailable,
            }
        }
        all.retain(|(_, described)| states.is_empty() || states.contains(&described.state));
        let out = &mut self.channel.output.small;
        let start = begin_reply(out, correlation_id);
        encoding.put_end(out);
        if version >= 1 {
            out.put_i32(0);
        }
        out.put_i16(complete as i16);
        encoding.put_count(out, all.len());
        for (name, described) in &all {
            encoding.put_string(out, name);
            encoding.put_string(out, &described.protocol_type);
            if version >= 4 {
                encoding.put_string(out, described.state);
            }
            encoding.put_end(out);
        }
        encoding.put_end(out);
        end_reply(out, start, 0);
        Ok(())
    }

    pub(super) async fn describe_groups(&mut self, request: Request<'_>) -> Result<(), Close> {
        let Request { version, correlation_id, mut body, .. } = request;
        let names = body.list(Reader::string)?;
        let mut all = Vec::with_capacity(names.len());
        for name in &names {
            all.push(match self.channel.broker.consumers.of(name) {
                Ok(coordinator) => self.channel.send_while(Box::pin(coordinator.describe(name))).await?,
                Err(error) => Err(error),
            });
        }
        let out = &mut self.channel.output.small;
        let start = begin_reply(out, correlation_id);
        if version >= 1 {
            out.put_i32(0);
        }
        put_count(out, names.len());
        for (name, described) in names.iter().zip(all) {
            put_group(out, name, &described, version);
        }
        end_reply(out, start, 0);
        Ok(())
    }

    pub(super) async fn delete_groups(&mut self, request: Request<'_>) -> Result<(), Close> {
        let Request { correlation_id, mut body, .. } = request;
        let names = body.list(Reader::string)?;
        let mut codes = Vec::with_capacity(names.len());
        for name in &names {
            let deleted = match self.channel.broker.consumers.of(name) {
                Ok(coordinator) => self.channel.send_while(Box::pin(coordinator.delete(name))).await?,
                Err(error) => Err(error),
            };
            if deleted.is_ok() {
                tracing::info!(group = ?name, "deleted a consumer group at a client's request");
            }
            codes.push(code(&deleted));
        }
        let out = &mut self.channel.output.small;
        let start = begin_reply(out, correlation_id);
        out.put_i32(0);
        put_count(out, names.len());
        for (name, code) in names.iter().zip(codes) {
            put_string(out, name);
            out.put_i16(code);
        }
        end_reply(out, start, 0);
        Ok(())
    }
}

fn put_instance(out: &mut Vec<u8>, instance_id: Option<&str>) {
    match instance_id {
        Some(id) => put_string(out, id),
        None => put_null_string(out),
    }
}

fn put_group(out: &mut Vec<u8>, name: &str, described: &Result<Description, GroupError>, version: i16) {
    // Clients expect an unknown group to be reported as `Dead`, without an error.
    let is_unknown = matches!(described, Err(GroupError::UnknownMember));
    out.put_i16(if is_unknown { Code::None as i16 } else { code(described) });
    put_string(out, name);
    let none =
        Description { state: "Dead", protocol_type: String::new(), protocol: String::new(), members: Vec::new() };
    let described = described.as_ref().unwrap_or(&none);
    put_string(out, described.state);
    put_string(out, &described.protocol_type);
    put_string(out, &described.protocol);
    put_count(out, described.members.len());
    for member in &described.members {
        put_string(out, &member.id);
        if version >= 4 {
            put_instance(out, member.instance_id.as_deref());
        }
        put_string(out, &member.client_id);
        // Formatted like a Java `InetAddress` without a host name.
        put_string(out, &member.address.map(|address| format!("/{address}")).unwrap_or_default());
        put_bytes(out, &member.metadata);
        put_bytes(out, &member.partitions);
    }
    if version >= 3 {
        // `authorized_operations`: not reported.
        out.put_i32(i32::MIN);
    }
}

/// Returns the node id, host and port of a group's coordinator. Creates `__consumer_offsets` on first use.
async fn coordinator_of(broker: &Arc<Broker>, listener: &str, group: &str) -> Result<(i32, String, i32), Code> {
    if broker.consumers.partition_of(group).is_err() {
        let made = topics::register(broker, kafka::TOPIC, kafka::topic_settings()).await;
        if made.is_err_and(|rejection| rejection.kind != ErrorKind::TopicExists) {
            return Err(Code::CoordinatorNotAvailable);
        }
    }
    let partition = broker.consumers.partition_of(group).map_err(|error| Code::from(&error))?;
    let node_id = match partition.chain().route() {
        Route::Here => broker.log.config.node_id,
        Route::Node(node_id) => node_id,
        Route::Wait | Route::Deleted => return Err(Code::CoordinatorNotAvailable),
    };
    // Do not send the client to an unreachable node: its connection attempt could take ten seconds to fail.
    if node_id != broker.log.config.node_id && broker.unreachable.check(&broker.log).await.contains(&node_id) {
        return Err(Code::CoordinatorNotAvailable);
    }
    let address = broker.log.metadata.view(|state| state.nodes.get(&node_id)?.address_of(listener).map(address_of));
    let (host, port) = address.ok_or(Code::CoordinatorNotAvailable)?;
    Ok((broker_id(node_id), host, port))
}
