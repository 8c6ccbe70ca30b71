//! Reads Kafka groups from their coordinators and cursors from `TOPICS`, and computes their lag.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use bytes::Buf;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::describe_groups_response::DescribedGroup;
use kafka_protocol::messages::list_groups_response::ListedGroup;
use kafka_protocol::messages::{
    ConsumerGroupDescribeRequest, DescribeGroupsRequest, GroupId, ListGroupsRequest, OffsetFetchRequest,
};
use regex_lite::Regex;
use serde::Serialize;
use walrus_client::protocol::share_group::{Lock, Member, ShareGroup, Unfinished};
use walrus_client::protocol::status::{GroupKind, GroupRow};
use walrus_client::{Client, ErrorCode};
use walrus_common::collections::{CollectOrdered, SortCold};
use walrus_common::types::Offset;

use super::share::{self, is_share_group};
use crate::admin::partitions::Partitions;
use crate::admin::{did_you_mean, parse_reply};
use crate::failure::Failure;
use crate::kafka::{Cluster, KafkaError, To, check, group_coordinators};
use crate::output::Output;
use crate::session::Session;

const COORDINATOR_MOVING: &str = "a group coordinator is unavailable; see `walrus-cli cluster status`";

/// The output of `group describe`. The field names of these types are a public interface.
#[derive(Debug, Serialize)]
pub(crate) struct Group {
    #[serde(rename = "group")]
    pub(crate) name: String,
    #[serde(rename = "type")]
    pub(crate) kind: GroupKind,
    /// Cursors have no state.
    pub(crate) state: Option<String>,
    /// The `group.protocol` of a Kafka group: `classic` or `consumer`.
    pub(super) protocol: Option<String>,
    /// The assignor of a Kafka group that has members.
    #[serde(skip)]
    pub(crate) assignor: Option<String>,
    /// What the coordinator has to report, such as consumers that are waiting to switch the protocol.
    pub(super) notice: Option<String>,
    pub(crate) members: Vec<Member>,
    /// The topics that the members of a Kafka group have named. A classic group shows them only while it is stable.
    #[serde(skip)]
    pub(super) subscribed: Vec<String>,
    pub(crate) partitions: Vec<Progress>,
    pub(super) lag: u64,
    /// The age of the oldest unread record, if it is known.
    pub(super) lag_ms: Option<u64>,
    /// Only share groups have settings.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) settings: Option<BTreeMap<String, String>>,
}

/// A group's progress in one partition. The offset and the lag are unknown until the group has committed.
#[derive(Debug, Serialize)]
pub(crate) struct Progress {
    pub(crate) topic: String,
    pub(crate) partition: i32,
    pub(crate) offset: Option<u64>,
    pub(crate) next_offset: u64,
    pub(crate) lag: Option<u64>,
    pub(crate) lag_ms: Option<u64>,
    pub(crate) member_id: Option<String>,
    #[serde(flatten)]
    pub(crate) deliveries: Option<Deliveries>,
}

/// What a share group has delivered beyond its start offset.
#[derive(Debug, Serialize)]
pub(crate) struct Deliveries {
    pub(crate) unfinished: Unfinished,
    pub(crate) locks: Vec<Lock>,
}

/// Committed offsets by topic and partition.
type Offsets = BTreeMap<(String, i32), u64>;

/// A Kafka group with its `group.protocol` and its offsets.
type KafkaGroup = (Membership, String, Offsets);

/// What a coordinator says about the members of a Kafka group.
struct Membership {
    name: String,
    state: String,
    assignor: Option<String>,
    notice: Option<String>,
    members: Vec<Member>,
    subscribed: Vec<String>,
    /// The members' regular expressions, apart from those whose syntax only the broker understands.
    patterns: Vec<Regex>,
}

impl Membership {
    fn of_classic(described: &DescribedGroup) -> Self {
        let is_consumer = described.protocol_type.as_str() == "consumer";
        let members = described.members.iter().map(|member| Member {
            id: member.member_id.to_string(),
            client_id: member.client_id.to_string(),
            host: member.client_host.trim_start_matches('/').into(),
            assignment: assignment(&member.member_assignment).filter(|_| is_consumer).unwrap_or_default(),
        });
        let consumers = described.members.iter().filter(|_| is_consumer);
        Membership {
            subscribed: consumers.filter_map(|member| subscription(&member.member_metadata)).flatten().collect(),
            patterns: Vec::new(),
            name: described.group_id.to_string(),
            state: described.group_state.to_string(),
            assignor: Some(described.protocol_data.to_string()).filter(|name| !name.is_empty()),
            notice: described.error_message.as_ref().map(ToString::to_string),
            members: members.collect(),
        }
    }

    /// Asks for a group of KIP-848 with that protocol's own request. Returns `None` if there is no such group, or if
    /// the user may not describe its topics.
    fn of_consumers(cluster: &mut Cluster, node: To<'_>, group: &GroupId) -> Result<Option<Self>, KafkaError> {
        let request = ConsumerGroupDescribeRequest::default().with_group_ids(vec![group.clone()]);
        let hidden = [ResponseError::GroupIdNotFound, ResponseError::TopicAuthorizationFailed].map(|it| it.code());
        let described = cluster.call(node, &request)?.groups.pop();
        let Some(described) = described.filter(|it| !hidden.contains(&it.error_code)) else { return Ok(None) };
        check(described.error_code, Some(COORDINATOR_MOVING))?;

        let subscribed = described.members.iter().flat_map(|member| &member.subscribed_topic_names);
        let subscribed = subscribed.map(|topic| topic.to_string()).collect();
        let patterns = described.members.iter().filter_map(|member| member.subscribed_topic_regex.as_ref());
        let patterns = patterns.filter_map(|pattern| Regex::new(&format!("^(?:{pattern})$")).ok()).collect();
        let members = described.members.into_iter().map(|member| {
            let topics = member.assignment.topic_partitions.into_iter();
            Member {
                id: member.member_id.to_string(),
                client_id: member.client_id.to_string(),
                host: member.client_host.trim_start_matches('/').into(),
                assignment: topics.map(|topic| (topic.topic_name.to_string(), topic.partitions)).collect_ordered(),
            }
        });
        let state = described.group_state.to_string();
        let assignor = Some(described.assignor_name.to_string());
        Ok(Some(Membership {
            name: group.to_string(),
            state,
            assignor,
            notice: None,
            members: members.collect(),
            subscribed,
            patterns,
        }))
    }
}

impl Group {
    fn new(name: String, kind: GroupKind, members: Vec<Member>, offsets: &Offsets, all: &Partitions) -> Self {
        let mut owners: BTreeMap<(String, i32), Option<&Member>> =
            offsets.keys().map(|key| (key.clone(), None)).collect_ordered();
        for member in &members {
            for (topic, indices) in &member.assignment {
                owners.extend(indices.iter().map(|index| ((topic.clone(), *index), Some(member))));
            }
        }

        let progress = owners.into_iter().filter_map(|(key, owner)| {
            let offset = offsets.get(&key).copied();
            let partition = all.get(&key.0, key.1)?;
            Some(Progress {
                topic: key.0,
                partition: key.1,
                offset,
                next_offset: partition.next_offset.0,
                lag: offset.map(|offset| partition.records_from(Offset(offset))),
                lag_ms: None,
                member_id: owner.map(|member| member.id.clone()),
                deliveries: None,
            })
        });

        let partitions: Vec<Progress> = progress.collect();
        let lag = partitions.iter().filter_map(|it| it.lag).sum();
        Group {
            name,
            kind,
            state: None,
            protocol: None,
            assignor: None,
            notice: None,
            members,
            subscribed: Vec::new(),
            partitions,
            lag,
            lag_ms: None,
            settings: None,
        }
    }

    fn kafka((membership, protocol, offsets): KafkaGroup, all: &Partitions) -> Self {
        let Membership { name, state, assignor, notice, members, mut subscribed, patterns } = membership;
        // The coordinator assigns a new topic only with the next heartbeat.
        let topics = all.iter().filter(|(topic, index, _)| *index == 0 && !topic.starts_with("__")).map(|it| it.0);
        subscribed.extend(topics.filter(|topic| patterns.iter().any(|it| it.is_match(topic))).map(str::to_owned));
        let group = Group::new(name, GroupKind::Kafka, members, &offsets, all);
        Group { state: Some(state), protocol: Some(protocol), assignor, notice, subscribed, ..group }
    }

    fn share(name: String, group: ShareGroup, all: &Partitions) -> Self {
        let progress = group.partitions.into_iter().filter_map(|it| {
            Some(Progress {
                next_offset: all.get(&it.topic, it.partition)?.next_offset.0,
                topic: it.topic,
                partition: it.partition,
                offset: Some(it.start_offset),
                lag: it.lag,
                lag_ms: None,
                member_id: None,
                deliveries: Some(Deliveries { unfinished: it.unfinished, locks: it.locks }),
            })
        });
        let partitions: Vec<Progress> = progress.collect();
        let lag = partitions.iter().filter_map(|it| it.lag).sum();
        Group {
            name,
            kind: GroupKind::Share,
            state: Some(group.state),
            protocol: None,
            assignor: None,
            notice: None,
            members: group.members,
            subscribed: Vec::new(),
            partitions,
            lag,
            lag_ms: None,
            settings: Some(group.settings),
        }
    }

    /// Takes the ages from `rows`, which are sorted by group.
    fn add_ages(&mut self, rows: &[GroupRow]) {
        let own = rows[rows.partition_point(|row| row.group < self.name)..].iter();
        let own = own.take_while(|row| row.group == self.name).filter(|row| row.kind == self.kind);
        let by_topic: HashMap<_, _> = own.map(|row| (&row.topic, &row.partition_lag_ms)).collect();
        for it in &mut self.partitions {
            let reported = || by_topic.get(&it.topic)?.get(&(it.partition as u32)).copied();
            it.lag_ms = it.lag.and_then(|lag| if lag == 0 { Some(0) } else { reported() });
        }
        let behind = self.partitions.iter().filter(|it| it.lag != Some(0));
        self.lag_ms = if self.lag == 0 { Some(0) } else { behind.filter_map(|it| it.lag_ms).max() };
    }

    pub(crate) fn topics(&self) -> BTreeSet<&str> {
        self.partitions.iter().map(|it| it.topic.as_str()).collect_ordered()
    }
}

/// Decodes an assignment of the consumer protocol. Any client can write these bytes, so no length in them is trusted.
pub(crate) fn assignment(mut bytes: &[u8]) -> Option<BTreeMap<String, Vec<i32>>> {
    let _version = bytes.try_get_i16().ok()?;
    let mut topics = BTreeMap::new();
    for _ in 0..bytes.try_get_i32().ok()? {
        let topic = read_string(&mut bytes)?;
        let partitions = (0..bytes.try_get_i32().ok()?).map(|_| bytes.try_get_i32().ok());
        topics.insert(topic, partitions.collect::<Option<_>>()?);
    }
    Some(topics)
}

/// Decodes the topics in a subscription of the consumer protocol, as warily as [`assignment`].
fn subscription(mut bytes: &[u8]) -> Option<Vec<String>> {
    let _version = bytes.try_get_i16().ok()?;
    (0..bytes.try_get_i32().ok()?).map(|_| read_string(&mut bytes)).collect()
}

fn read_string(bytes: &mut &[u8]) -> Option<String> {
    let length = bytes.try_get_u16().ok()?;
    Some(String::from_utf8_lossy(bytes.split_off(..usize::from(length))?).into_owned())
}

/// The groups of a cluster.
#[derive(Debug)]
pub(crate) struct Groups {
    pub(crate) cluster: Cluster,
    pub(super) names: BTreeSet<String>,
    /// The wanted groups, by name. A Kafka group comes before a cursor with the same name.
    pub(crate) loaded: Vec<Group>,
    pub(super) partitions: Partitions,
}

impl Groups {
    /// Lists all groups, and reads the members and offsets of those for whose name `is_wanted` returns true.
    pub(crate) fn load(session: &mut Session, is_wanted: impl Fn(&str) -> bool) -> Result<Self, Failure> {
        let mut cluster = Cluster::connect(&session.config)?;
        let mut names = BTreeSet::new();
        let (described, share_names) = cluster.retry(|cluster| kafka_groups(cluster, &mut names, &is_wanted))?;
        let mut share_groups = Vec::new();
        for name in share_names {
            match share::describe(session, &name) {
                Err(failure) if failure.code() == Some(ErrorCode::Forbidden) => {
                    names.remove(&name);
                }
                described => share_groups.extend(described?.map(|group| (name, group))),
            }
        }

        // The ends are read after the committed offsets, so that no offset is beyond its end.
        let partitions = Partitions::load(session)?;
        let mut cursors: BTreeMap<&String, Offsets> = BTreeMap::new();
        for (topic, index, partition) in partitions.iter() {
            for (name, offset) in &partition.cursors {
                cursors.entry(name).or_default().insert((topic.into(), index), offset.0);
            }
        }
        names.extend(cursors.keys().map(|name| (*name).clone()));

        let cursors = cursors.iter().filter(|(name, _)| is_wanted(name));
        let mut loaded: Vec<Group> = cursors
            .map(|(name, offsets)| Group::new((*name).clone(), GroupKind::Cursor, Vec::new(), offsets, &partitions))
            .chain(described.into_iter().map(|group| Group::kafka(group, &partitions)))
            .chain(share_groups.into_iter().map(|(name, group)| Group::share(name, group, &partitions)))
            .collect();
        loaded.sort_cold_by(|a, b| (&a.name, a.kind).cmp(&(&b.name, b.kind)));
        Ok(Groups { cluster, names, loaded, partitions })
    }

    /// Adds the age of each lag. The ages stay unknown if the broker cannot tell them.
    pub(crate) fn add_ages(&mut self, session: &mut Session) -> Result<(), Failure> {
        let is_behind = self.loaded.iter().any(|group| group.lag > 0);
        let rows: Vec<GroupRow> = match is_behind.then_some(session.client()?).map(Client::all_groups) {
            Some(Ok(json)) => parse_reply(json)?,
            Some(Err(error)) if error.code().is_none() => return Err(error.into()),
            Some(Err(_)) | None => Vec::new(),
        };
        self.loaded.iter_mut().for_each(|group| group.add_ages(&rows));
        Ok(())
    }

    /// Fails with the closest name and `remedy` if no group was loaded.
    pub(crate) fn require(&self, name: &str, remedy: &str) -> Result<(), Failure> {
        if !self.loaded.is_empty() {
            return Ok(());
        }
        let hint = did_you_mean(name, self.names.iter().map(String::as_str));
        Err(Failure::Refused(format!("group `{name}` does not exist; {hint}{remedy}")))
    }

    pub(crate) fn warn_if_unavailable(&self, output: &Output) {
        let topics: BTreeSet<&str> = self.loaded.iter().flat_map(Group::topics).collect_ordered();
        self.partitions.warn_if_unavailable(output, |topic| topics.contains(topic));
    }
}

/// Asks each node for the groups that it coordinates. Adds all names to `names`. Returns the wanted consumer groups,
/// and the names of the wanted share groups.
fn kafka_groups(
    cluster: &mut Cluster,
    names: &mut BTreeSet<String>,
    is_wanted: impl Fn(&str) -> bool,
) -> Result<(Vec<KafkaGroup>, BTreeSet<String>), KafkaError> {
    let mut all = Vec::new();
    let mut share_names = BTreeSet::new();
    for node in group_coordinators(cluster)?.into_iter().map(To::Node) {
        let listed = cluster.call(node, &ListGroupsRequest::default())?;
        check(listed.error_code, Some(COORDINATOR_MOVING))?;
        names.extend(listed.groups.iter().map(|group| group.group_id.to_string()));
        let is_consumer_type = |group: &&ListedGroup| group.group_type.eq_ignore_ascii_case("consumer");
        let consumer_type: HashSet<_> = listed.groups.iter().filter(is_consumer_type).map(|it| &it.group_id).collect();

        let wanted = listed.groups.iter().filter(|group| is_wanted(&group.group_id));
        share_names.extend(wanted.clone().filter(|group| is_share_group(group)).map(|it| it.group_id.to_string()));
        let wanted = wanted.filter(|group| !is_share_group(group)).map(|group| group.group_id.clone());

        for group in cluster.call(node, &DescribeGroupsRequest::default().with_groups(wanted.collect()))?.groups {
            // Describe on the cluster lists all groups, but does not allow describing them.
            if group.error_code == ResponseError::GroupAuthorizationFailed.code() {
                names.remove(group.group_id.as_str());
                continue;
            }
            let membership = if group.error_code == ResponseError::GroupIdNotFound.code() {
                // The group was deleted after it was listed, or it is not a classic group.
                let Some(found) = Membership::of_consumers(cluster, node, &group.group_id)? else { continue };
                found
            } else {
                check(group.error_code, Some(COORDINATOR_MOVING))?;
                Membership::of_classic(&group)
            };

            let offsets = committed_offsets(cluster, node, &group.group_id)?;
            let protocol = if consumer_type.contains(&group.group_id) { "consumer" } else { "classic" };
            all.push((membership, protocol.to_owned(), offsets));
        }
    }
    Ok((all, share_names))
}

/// Returns all offsets that a Kafka group has committed.
fn committed_offsets(cluster: &mut Cluster, node: To<'_>, group: &GroupId) -> Result<Offsets, KafkaError> {
    let request = OffsetFetchRequest::default().with_group_id(group.clone()).with_topics(None);
    let fetched = cluster.call(node, &request)?;
    check(fetched.error_code, Some(COORDINATOR_MOVING))?;

    let offsets = fetched.topics.iter().flat_map(|topic| {
        topic.partitions.iter().filter_map(|it| {
            Some(((topic.name.to_string(), it.partition_index), u64::try_from(it.committed_offset).ok()?))
        })
    });
    Ok(offsets.collect_ordered())
}
