//! Stores events in the format of Kafka's `__consumer_offsets`, because lag monitors read that topic directly.
//!
//! | Record | Key | Value |
//! |---|---|---|
//! | committed offset | version 1: group, topic, partition | version 3, or null once it is deleted |
//! | group | version 2: group | version 3, or null once it is deleted |
//! | pending offsets | version 2000: group, topic, partition | Walrus's own, or null once there are none |
//! | member (KIP-848) | version 2001: group, member id | Walrus's own, or null once it is gone |
//! | epochs (KIP-848) | version 2002: group | Walrus's own |
//! | owner | version 2003: group | Walrus's own |
//! | share group | version 2004: group, kind of entry, its name or id | Walrus's own, or null once it is gone |
//!
//! These are the last versions without tagged fields, which the most tools can read. Tools skip keys that they do not
//! know, so they see the offset of a transaction only once it has committed.

use bytes::{Buf, BufMut};
use serde::Serialize;
use serde::de::DeserializeOwned;
use walrus_common::records::kafka::Entry;
use walrus_common::types::PartitionId;
use walrus_partitions::transactions::TransactionNumber;

use super::{Assigned, Assignment, Committed, Event, PendingOffset, StoredOffset, TopicPartition};
use crate::groups::share::ShareEvent;

/// Maximum length of a string in a record.
const STRING_BYTES_MAX: usize = i16::MAX as usize;

const OFFSET_KEY: i16 = 1;
const GROUP_KEY: i16 = 2;
const PENDING_KEY: i16 = 2000;
const MEMBER_KEY: i16 = 2001;
const EPOCHS_KEY: i16 = 2002;
const OWNER_KEY: i16 = 2003;
const SHARE_KEY: i16 = 2004;
const VALUE_VERSION: i16 = 3;
const NO_LEADER_EPOCH: i32 = -1;
/// The record header that holds [`StoredOffset::partition_id`], for which Kafka's value has no field.
const PARTITION_ID_HEADER: &[u8] = b"walrus.partition.id";
/// The record header that holds the leader epoch of each pending offset, if any of them has one.
const LEADER_EPOCHS_HEADER: &[u8] = b"walrus.leader.epochs";

impl Event {
    /// Returns the record that stores the event.
    pub(in crate::groups) fn encode(&self) -> Entry {
        let (kind, group) = match self {
            Event::Offset { group, .. } => (OFFSET_KEY, group),
            Event::Pending { group, .. } => (PENDING_KEY, group),
            Event::Member { group, .. } => (MEMBER_KEY, group),
            Event::Epochs { group, .. } => (EPOCHS_KEY, group),
            Event::Owner { group, .. } => (OWNER_KEY, group),
            Event::Share { group, .. } => (SHARE_KEY, group),
            Event::Assigned { group, .. } | Event::Deleted { group } => (GROUP_KEY, group),
        };
        let mut key = Vec::new();
        key.put_i16(kind);
        put_string(&mut key, Some(group));

        let mut headers = Vec::new();
        let value = match self {
            Event::Offset { partition, offset, .. } => {
                put_string(&mut key, Some(&partition.topic));
                key.put_u32(partition.index);
                let id = offset.as_ref().map(|offset| offset.partition_id.0.to_string().into_bytes());
                headers.extend(id.map(|id| (PARTITION_ID_HEADER.to_vec(), id)));
                offset.as_ref().map(encode_offset)
            }
            Event::Pending { partition, list, .. } => {
                put_string(&mut key, Some(&partition.topic));
                key.put_u32(partition.index);
                let epochs = list.iter().map(|pending| pending.offset.committed.leader_epoch);
                if epochs.clone().any(|epoch| epoch.is_some()) {
                    let bytes = epochs.flat_map(|epoch| epoch.unwrap_or(NO_LEADER_EPOCH).to_be_bytes());
                    headers.push((LEADER_EPOCHS_HEADER.to_vec(), bytes.collect()));
                }
                (!list.is_empty()).then(|| encode_pending(list))
            }
            Event::Assigned { assignment, .. } => Some(encode_assignment(assignment)),
            Event::Member { id, member, .. } => {
                put_string(&mut key, Some(id));
                member.as_ref().map(encode_json)
            }
            Event::Epochs { epochs, .. } => Some(encode_json(epochs)),
            Event::Owner { owner, .. } => Some(encode_json(owner)),
            Event::Share { event, .. } => encode_share(event, &mut key),
            Event::Deleted { .. } => None,
        };
        Entry { key: Some(key), value, headers }
    }

    /// Returns the event in a record, or `None` if the record is malformed or of an unknown kind.
    pub(in crate::groups) fn decode(entry: &Entry) -> Option<Event> {
        let key = &mut entry.key.as_deref()?;
        let kind = key.try_get_i16().ok()?;
        let group = string(key)?;
        let mut value = entry.value.as_deref();
        if value.as_mut().is_some_and(|value| value.try_get_i16() != Ok(VALUE_VERSION)) {
            return None;
        }
        match (kind, value) {
            (OFFSET_KEY, value) => {
                let partition = TopicPartition { topic: string(key)?, index: key.try_get_u32().ok()? };
                let offset = if let Some(value) = value { Some(decode_offset(value, entry)?) } else { None };
                Some(Event::Offset { group, partition, offset })
            }
            (PENDING_KEY, value) => {
                let partition = TopicPartition { topic: string(key)?, index: key.try_get_u32().ok()? };
                Some(Event::Pending { group, partition, list: decode_pending(value.unwrap_or_default(), entry)? })
            }
            (MEMBER_KEY, value) => {
                let member = value.map(serde_json::from_slice).transpose().ok()?;
                Some(Event::Member { group, id: string(key)?, member })
            }
            (EPOCHS_KEY, Some(value)) => Some(Event::Epochs { group, epochs: serde_json::from_slice(value).ok()? }),
            (OWNER_KEY, Some(value)) => Some(Event::Owner { group, owner: serde_json::from_slice(value).ok()? }),
            (SHARE_KEY, value) => Some(Event::Share { group, event: decode_share(key, value)? }),
            (GROUP_KEY, Some(value)) => Some(Event::Assigned { group, assignment: decode_assignment(value)? }),
            (GROUP_KEY, None) => Some(Event::Deleted { group }),
            _ => None,
        }
    }
}

fn encode_json(value: &impl Serialize) -> Vec<u8> {
    let mut out = VALUE_VERSION.to_be_bytes().to_vec();
    serde_json::to_writer(&mut out, value).expect("the stored types have a JSON form");
    out
}

/// Completes the key of a share group's event, and returns its value.
fn encode_share(event: &ShareEvent, key: &mut Vec<u8>) -> Option<Vec<u8>> {
    match event {
        ShareEvent::Epoch(epoch) => {
            key.put_u8(b'E');
            Some(encode_json(epoch))
        }
        ShareEvent::Settings(settings) => {
            key.put_u8(b'S');
            Some(encode_json(settings))
        }
        ShareEvent::Member(id, member) => {
            key.put_u8(b'M');
            put_string(key, Some(id));
            member.as_ref().map(encode_json)
        }
        ShareEvent::Topic(name, newest) => {
            key.put_u8(b'T');
            put_string(key, Some(name));
            newest.as_ref().map(encode_json)
        }
        ShareEvent::Partition(id, change) => {
            key.put_u8(b'P');
            key.put_u64(id.0);
            change.as_ref().map(encode_json)
        }
    }
}

fn decode_share(key: &mut &[u8], value: Option<&[u8]>) -> Option<ShareEvent> {
    fn parse<T: DeserializeOwned>(value: Option<&[u8]>) -> Option<T> {
        serde_json::from_slice(value.unwrap_or(b"null")).ok()
    }
    Some(match key.try_get_u8().ok()? {
        b'E' => ShareEvent::Epoch(parse(value)?),
        b'S' => ShareEvent::Settings(parse(value)?),
        b'M' => ShareEvent::Member(string(key)?, parse(value)?),
        b'T' => ShareEvent::Topic(string(key)?, parse(value)?),
        b'P' => ShareEvent::Partition(PartitionId(key.try_get_u64().ok()?), parse(value)?),
        _ => return None,
    })
}

fn encode_offset(offset: &StoredOffset) -> Vec<u8> {
    let mut out = Vec::new();
    out.put_i16(VALUE_VERSION);
    out.put_i64(offset.committed.offset);
    out.put_i32(offset.committed.leader_epoch.unwrap_or(NO_LEADER_EPOCH));
    put_string(&mut out, Some(&offset.committed.metadata));
    out.put_u64(offset.time_ms);
    out
}

fn decode_offset(mut value: &[u8], entry: &Entry) -> Option<StoredOffset> {
    let (_, id) = entry.headers.iter().find(|(name, _)| name == PARTITION_ID_HEADER)?;
    let partition_id = PartitionId(str::from_utf8(id).ok()?.parse().ok()?);
    let offset = value.try_get_i64().ok()?;
    let leader_epoch = Some(value.try_get_i32().ok()?).filter(|epoch| *epoch != NO_LEADER_EPOCH);
    let committed = Committed { offset, leader_epoch, metadata: string(&mut value)? };
    Some(StoredOffset { partition_id, committed, time_ms: value.try_get_u64().ok()? })
}

fn encode_pending(list: &[PendingOffset]) -> Vec<u8> {
    let mut out = Vec::new();
    out.put_i16(VALUE_VERSION);
    for PendingOffset { producer_id, number, offset } in list {
        out.put_i64(*producer_id);
        out.put_u64(number.0);
        out.put_u64(offset.partition_id.0);
        out.put_i64(offset.committed.offset);
        put_string(&mut out, Some(&offset.committed.metadata));
        out.put_u64(offset.time_ms);
    }
    out
}

fn decode_pending(mut value: &[u8], entry: &Entry) -> Option<Vec<PendingOffset>> {
    let header = entry.headers.iter().find(|(name, _)| name == LEADER_EPOCHS_HEADER);
    let mut epochs = header.map_or(&[][..], |(_, epochs)| epochs);
    let mut list = Vec::new();
    while !value.is_empty() {
        let producer_id = value.try_get_i64().ok()?;
        let number = TransactionNumber(value.try_get_u64().ok()?);
        let partition_id = PartitionId(value.try_get_u64().ok()?);
        let leader_epoch = epochs.try_get_i32().ok().filter(|epoch| *epoch != NO_LEADER_EPOCH);
        let committed = Committed { offset: value.try_get_i64().ok()?, leader_epoch, metadata: string(&mut value)? };
        let offset = StoredOffset { partition_id, committed, time_ms: value.try_get_u64().ok()? };
        list.push(PendingOffset { producer_id, number, offset });
    }
    Some(list)
}

fn encode_assignment(assignment: &Assignment) -> Vec<u8> {
    let mut out = Vec::new();
    out.put_i16(VALUE_VERSION);
    put_string(&mut out, Some(&assignment.protocol_type));
    out.put_i32(assignment.generation);
    for name in [&assignment.protocol, &assignment.leader] {
        put_string(&mut out, (!name.is_empty()).then_some(name));
    }
    out.put_u64(assignment.time_ms);
    out.put_u32(assignment.members.len() as u32);
    for member in &assignment.members {
        put_string(&mut out, Some(&member.id));
        put_string(&mut out, member.instance_id.as_ref());
        put_string(&mut out, Some(&member.client_id));
        // Kafka writes the address as Java prints it.
        put_string(&mut out, Some(&member.address.map_or_default(|address| format!("/{address}"))));
        // Both timeouts arrived as 32-bit numbers.
        out.put_u32(member.rebalance_ms as u32);
        out.put_u32(member.session_ms as u32);
        for bytes in [&member.metadata, &member.partitions] {
            out.put_u32(bytes.len() as u32);
            out.put_slice(bytes);
        }
    }
    out
}

fn decode_assignment(mut value: &[u8]) -> Option<Assignment> {
    let rest = &mut value;
    Some(Assignment {
        protocol_type: string(rest)?,
        generation: rest.try_get_i32().ok()?,
        protocol: string(rest)?,
        leader: string(rest)?,
        time_ms: rest.try_get_u64().ok()?,
        members: (0..rest.try_get_u32().ok()?).map(|_| decode_member(rest)).collect::<Option<_>>()?,
    })
}

fn decode_member(rest: &mut &[u8]) -> Option<Assigned> {
    let bytes = |rest: &mut &[u8]| {
        let length = rest.try_get_u32().ok()? as usize;
        rest.split_off(..length).map(<[u8]>::to_vec)
    };
    let id = string(rest)?;
    let is_static = !rest.starts_with(&(-1i16).to_be_bytes());
    Some(Assigned {
        id,
        instance_id: is_static.then_some(string(rest)?),
        client_id: string(rest)?,
        address: string(rest)?.trim_start_matches('/').parse().ok(),
        rebalance_ms: rest.try_get_u32().ok()?.into(),
        session_ms: rest.try_get_u32().ok()?.into(),
        metadata: bytes(rest)?,
        partitions: bytes(rest)?,
    })
}

/// Returns the topics in a member's metadata, which must be a subscription of the consumer protocol.
pub(crate) fn subscribed_topics(mut metadata: &[u8]) -> Option<Vec<String>> {
    let _version = metadata.try_get_i16().ok()?;
    let count = metadata.try_get_u32().ok()?;
    (0..count).map(|_| string(&mut metadata)).collect()
}

/// Appends a string in the plain encoding of the Kafka protocol.
pub(in crate::groups) fn put_string(out: &mut Vec<u8>, text: Option<&String>) {
    let Some(text) = text else { return out.put_i16(-1) };
    // Requests with longer strings are rejected. A record must stay readable even if one slips through.
    let text = &text[..text.floor_char_boundary(STRING_BYTES_MAX)];
    out.put_i16(text.len() as i16);
    out.put_slice(text.as_bytes());
}

/// Reads a string. Null becomes the empty string.
fn string(rest: &mut &[u8]) -> Option<String> {
    let length = usize::try_from(rest.try_get_i16().ok()?).unwrap_or(0);
    String::from_utf8(rest.split_off(..length)?.to_vec()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_epochs_are_stored_where_the_previous_release_skips_them() {
        let partition = || TopicPartition { topic: "t".into(), index: 2 };
        let offset = |leader_epoch| {
            let committed = Committed { offset: 7, leader_epoch, metadata: String::new() };
            StoredOffset { partition_id: PartitionId(40), committed, time_ms: 9 }
        };
        let committed = Event::Offset { group: "g".into(), partition: partition(), offset: Some(offset(Some(77))) };
        assert_eq!(committed.encode().value.unwrap(), b"\0\x03\0\0\0\0\0\0\0\x07\0\0\0\x4d\0\0\0\0\0\0\0\0\0\x09");
        assert_eq!(Event::decode(&committed.encode()), Some(committed));
        let pending = |epochs: [Option<i32>; 2]| {
            let list =
                epochs.map(|it| PendingOffset { producer_id: 5, number: TransactionNumber(6), offset: offset(it) });
            Event::Pending { group: "g".into(), partition: partition(), list: list.into() }
        };
        let with = pending([None, Some(77)]).encode();
        let without = pending([None, None]).encode();
        assert_eq!(with.headers, [(b"walrus.leader.epochs".to_vec(), b"\xff\xff\xff\xff\0\0\0\x4d".to_vec())]);
        assert_eq!((&with.value, without.headers.len()), (&without.value, 0));
        assert_eq!(Event::decode(&with), Some(pending([None, Some(77)])));
    }

    /// The expected bytes follow the field order of Kafka's schemas.
    #[test]
    fn events_are_stored_in_the_format_of_kafka() {
        let (group, partition) = (|| "g".to_owned(), || TopicPartition { topic: "t".into(), index: 2 });
        let committed = Committed { offset: 7, leader_epoch: None, metadata: "m".into() };
        let offset = Some(StoredOffset { partition_id: PartitionId(40), committed, time_ms: 9 });
        let member = Assigned {
            id: "a".into(),
            instance_id: None,
            client_id: "c".into(),
            address: "::1".parse().ok(),
            session_ms: 4,
            rebalance_ms: 5,
            metadata: b"S".to_vec(),
            partitions: b"P".to_vec(),
        };
        let assignment = Assignment {
            generation: 6,
            protocol_type: "x".into(),
            protocol: String::new(),
            leader: "a".into(),
            time_ms: 9,
            members: vec![member],
        };
        let (offset_key, group_key): (&[u8], &[u8]) = (b"\0\x01\0\x01g\0\x01t\0\0\0\x02", b"\0\x02\0\x01g");
        let offset_value: &[u8] = b"\0\x03\0\0\0\0\0\0\0\x07\xff\xff\xff\xff\0\x01m\0\0\0\0\0\0\0\x09";
        let group_value: &[u8] = b"\0\x03\0\x01x\0\0\0\x06\xff\xff\0\x01a\0\0\0\0\0\0\0\x09\0\0\0\x01\
            \0\x01a\xff\xff\0\x01c\0\x04/::1\0\0\0\x05\0\0\0\x04\0\0\0\x01S\0\0\0\x01P";
        let list =
            vec![PendingOffset { producer_id: 5, number: TransactionNumber(6), offset: offset.clone().unwrap() }];
        let pending_key: &[u8] = b"\x07\xd0\0\x01g\0\x01t\0\0\0\x02";
        let pending_value: &[u8] = b"\0\x03\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0\x06\0\0\0\0\0\0\0\x28\
            \0\0\0\0\0\0\0\x07\0\x01m\0\0\0\0\0\0\0\x09";
        for (event, key, value) in [
            (Event::Pending { group: group(), partition: partition(), list }, pending_key, Some(pending_value)),
            (Event::Pending { group: group(), partition: partition(), list: Vec::new() }, pending_key, None),
            (Event::Offset { group: group(), partition: partition(), offset }, offset_key, Some(offset_value)),
            (Event::Offset { group: group(), partition: partition(), offset: None }, offset_key, None),
            (Event::Assigned { group: group(), assignment }, group_key, Some(group_value)),
            (Event::Deleted { group: group() }, group_key, None),
            (Event::Owner { group: group(), owner: "a".into() }, &b"\x07\xd3\0\x01g"[..], Some(&b"\0\x03\"a\""[..])),
        ] {
            let entry = event.encode();
            assert_eq!((entry.key.as_deref(), entry.value.as_deref()), (Some(key), value));
            assert_eq!(Event::decode(&entry), Some(event));
        }
    }
}
