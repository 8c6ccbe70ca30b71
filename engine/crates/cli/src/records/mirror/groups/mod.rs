//! Reads and compares the consumer groups and share groups of the selected topics.
//!
//! A share group's start offsets take the place of committed offsets. Leader epochs belong to one cluster, and are
//! never read.

mod members;
mod transfer;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use kafka_protocol::ResponseError;
use kafka_protocol::messages::ListConfigResourcesRequest;
use kafka_protocol::messages::list_groups_response::ListedGroup;
use walrus_common::collections::CollectOrdered;

pub(super) use self::transfer::Transfer;
use super::finding::Finding;
use super::pool::Pool;
use super::settings::is_same_value;
use super::survey::Pair;
use super::topics::Stage;
use crate::admin::group::share::is_share_group;
use crate::failure::Failure;
use crate::kafka::settings::{GROUP_RESOURCE, SOURCE_GROUP, describe_group_with_sources};
use crate::kafka::{Cluster, KafkaError, To, check, text};
use crate::output::table::cell;
use crate::records::offsets::{self, Committed, Offsets};
use crate::records::share_groups;

const DELIVERY_LIMIT: &str = "share.delivery.count.limit";
/// Kafka's default, and how Walrus reports a group without a limit.
const DEFAULT_DELIVERY_LIMITS: [&str; 2] = ["5", "2147483647"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Consumer,
    Share,
}

impl Kind {
    fn of(group: &ListedGroup) -> Self {
        if is_share_group(group) { Kind::Share } else { Kind::Consumer }
    }

    fn name(self) -> &'static str {
        if self == Kind::Share { "share group" } else { "consumer group" }
    }
}

/// A group in one cluster, as far as it concerns the selected topics.
#[derive(Debug)]
struct Group {
    kind: Kind,
    /// In the source, only members that read a selected topic count.
    has_members: bool,
    /// By topic. A share group that has not yet fetched from a topic has an entry without partitions.
    offsets: BTreeMap<String, Offsets>,
    /// It is a share group without a start offset in any topic. Nothing tells which topics it is for.
    is_unread: bool,
    /// The values that are in effect for a share group.
    settings: BTreeMap<String, String>,
    /// The names of the settings that are set on the group.
    overrides: BTreeSet<String>,
}

impl Group {
    fn new(kind: Kind) -> Self {
        Group {
            kind,
            has_members: false,
            offsets: BTreeMap::new(),
            is_unread: kind == Kind::Share,
            settings: BTreeMap::new(),
            overrides: BTreeSet::new(),
        }
    }

    fn read_offsets(&mut self, cluster: &mut Cluster, name: &str, topics: &BTreeSet<&str>) -> Result<(), KafkaError> {
        if self.kind == Kind::Consumer {
            self.offsets = offsets::fetch_stable(cluster, name, |topic| topics.contains(topic))?;
        } else {
            self.offsets = share_groups::start_offsets(cluster, name)?;
            self.is_unread = self.offsets.is_empty();
            self.offsets.retain(|topic, _| topics.contains(topic.as_str()));
        }
        Ok(())
    }

    fn read_settings(&mut self, cluster: &mut Cluster, name: &str) -> Result<(), KafkaError> {
        for setting in describe_group_with_sources(cluster, name)? {
            if setting.config_source == SOURCE_GROUP {
                self.overrides.insert(setting.name.to_string());
            }
            self.settings.insert(setting.name.to_string(), setting.value.unwrap_or_default().to_string());
        }
        Ok(())
    }

    /// Returns true if the promotion of the selected topics takes this group of the source along.
    fn is_copied(&self) -> bool {
        self.is_unread || !self.offsets.is_empty()
    }

    /// Returns each offset with its topic and partition.
    fn positions(&self) -> impl Iterator<Item = (&str, i32, &Committed)> {
        self.offsets.iter().flat_map(|(topic, all)| all.iter().map(|(&partition, it)| (topic.as_str(), partition, it)))
    }

    fn position(&self, topic: &str, partition: i32) -> Option<&Committed> {
        self.offsets.get(topic)?.get(&partition)
    }

    /// Returns the settings that both clusters have, but with another value in `copy`, each with this group's value.
    fn settings_unlike<'a>(&'a self, copy: &Group) -> impl Iterator<Item = (&'a str, &'a str)> {
        let all = self.settings.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        // Copying Kafka's default limit would make the group discard records, which no user has asked for.
        let keeps_limit = self.has_default_limit() && copy.has_default_limit();
        let all = all.filter(move |(name, _)| !(keeps_limit && *name == DELIVERY_LIMIT));
        all.filter(|(name, value)| copy.settings.get(*name).is_some_and(|found| !is_same_value(value, found)))
    }

    fn has_default_limit(&self) -> bool {
        let is_default = self.settings.get(DELIVERY_LIMIT).is_some_and(|it| DEFAULT_DELIVERY_LIMITS.contains(&&**it));
        is_default && !self.overrides.contains(DELIVERY_LIMIT)
    }
}

/// The groups of one cluster.
#[derive(Debug, Default)]
pub(super) struct Groups {
    by_name: BTreeMap<String, Group>,
    /// The groups that could not be read, each with the reason. They may concern the selected topics.
    unreadable: BTreeMap<String, String>,
    /// The permission without which the cluster may have hidden some groups.
    missing_permission: Option<&'static str>,
}

impl Groups {
    /// Reads the source's groups that have members or offsets in the topics of `pairs`, and the share groups that
    /// have read nothing.
    pub(super) fn in_source(pool: &mut Pool<'_>, pairs: &[&Pair]) -> Result<Self, Failure> {
        let topics: BTreeSet<&str> = pairs.iter().map(|pair| pair.name()).collect_ordered();
        let mut listed = pool.source().query(offsets::list_groups)?;
        let sees_all = pool.source().query(offsets::sees_all_groups)?;
        let configured = pool.source().query(names_with_settings)?;
        let known: BTreeSet<String> = listed.iter().map(|it| it.group_id.to_string()).collect_ordered();
        listed.extend(
            configured
                .iter()
                .flatten()
                .filter(|name| !known.contains(*name))
                .map(|name| ListedGroup::default().with_group_id(text(name).into()).with_group_type(text("share"))),
        );
        let read = |cluster: &mut Cluster, listed: &ListedGroup| {
            let mut group = Group::new(Kind::of(listed));
            if !known.contains(listed.group_id.as_str()) {
                // The name has only settings, which may be meant for another kind of group.
                group.read_settings(cluster, &listed.group_id)?;
                group.is_unread = group.overrides.iter().any(|setting| is_share_setting(setting));
                return Ok(group);
            }
            group.read_offsets(cluster, &listed.group_id, &topics)?;
            group.has_members = match cluster.retry(|cluster| members::assigned_topics(cluster, listed))? {
                Some(assigned) => assigned.iter().any(|topic| topics.contains(topic.as_str())),
                None => !group.offsets.is_empty(),
            };
            if group.kind == Kind::Share && group.is_copied() {
                group.read_settings(cluster, &listed.group_id)?;
            }
            Ok(group)
        };
        let results = pool.map(&listed, |source, _, listed| tolerate(source.query(|cluster| read(cluster, listed))))?;
        let mut groups = Groups::collect(listed.iter().map(|it| it.group_id.to_string()), results);
        groups.by_name.retain(|_, group| group.has_members || group.is_copied());
        if !sees_all {
            groups.missing_permission = Some("Describe");
        } else if configured.is_none() {
            groups.missing_permission = Some("DescribeConfigs");
        }
        Ok(groups)
    }

    /// Reads what Walrus has under the names of these groups of the source. A group that it lacks is empty.
    pub(super) fn in_walrus(&self, pool: &mut Pool<'_>) -> Result<Self, Failure> {
        let listed = offsets::list_groups(pool.destination().cluster())?;
        let listed: HashMap<&str, &ListedGroup> = listed.iter().map(|it| (it.group_id.as_str(), it)).collect();
        let read = |cluster: &mut Cluster, name: &str, original: &Group| {
            let mut group = Group::new(original.kind);
            if let Some(listed) = listed.get(name) {
                group.kind = Kind::of(listed);
                group.has_members = members::has_members(listed);
            } else if group.kind == Kind::Consumer && has_share_settings(cluster, name)? {
                group.kind = Kind::Share;
            }
            // The list also lacks the groups that the user may not describe. Asking for one fails, as it must: it would
            // otherwise pass for empty. A share group's settings do the same below.
            if listed.contains_key(name) || group.kind == Kind::Consumer {
                group.read_offsets(cluster, name, &original.offsets.keys().map(String::as_str).collect_ordered())?;
            }
            if group.kind == Kind::Share {
                group.read_settings(cluster, name)?;
            }
            Ok(group)
        };
        let originals: Vec<_> = self.by_name.iter().collect();
        let results = pool.map(&originals, |_, destination, (name, original)| {
            tolerate(read(destination.cluster(), name, original).map_err(Failure::Kafka))
        })?;
        Ok(Groups::collect(self.by_name.keys().cloned(), results))
    }

    fn collect(names: impl Iterator<Item = String>, results: Vec<Result<Group, String>>) -> Self {
        let mut groups = Groups::default();
        for (name, result) in names.zip(results) {
            match result {
                Ok(group) => drop(groups.by_name.insert(name, group)),
                Err(reason) => drop(groups.unreadable.insert(name, reason)),
            }
        }
        groups
    }

    /// Returns the groups that a promotion copies.
    pub(super) fn names(&self) -> Vec<&str> {
        self.by_name.iter().filter(|(_, group)| group.is_copied()).map(|(name, _)| name.as_str()).collect()
    }

    /// Returns a finding for each group that could not be read, and one if some may be hidden.
    pub(super) fn unreadable(&self) -> impl Iterator<Item = Finding> {
        let hidden = self.missing_permission.map(|permission| {
            Finding::cannot_tell(format!(
                "cannot tell whether the source hides groups; give its user {permission} on the cluster"
            ))
        });
        let unreadable = self.unreadable.iter().map(|(name, reason)| {
            Finding::cannot_tell(format!("cannot tell where group `{}` is: {reason}", cell(name))).of_group(name)
        });
        hidden.into_iter().chain(unreadable)
    }

    /// Returns the groups that have members, or have moved since `earlier`. Consumers that assign partitions
    /// themselves, as Flink's do, are not members.
    pub(super) fn active_since(&self, earlier: &Groups) -> impl Iterator<Item = &str> {
        let active = self.by_name.iter().filter(|(name, group)| {
            group.has_members || earlier.by_name.get(*name).is_none_or(|earlier| earlier.offsets != group.offsets)
        });
        active.map(|(name, _)| name.as_str())
    }

    /// Returns each offset with its group, topic and partition.
    pub(super) fn positions(&self) -> impl Iterator<Item = (&str, &str, i32, i64)> {
        self.by_name.iter().flat_map(|(name, group)| {
            group.positions().map(|(topic, partition, it)| (name.as_str(), topic, partition, it.offset))
        })
    }

    /// Compares these groups of the source with their `copies` in Walrus.
    ///
    /// The promotion copies a group, and its members then move on. So before the promotion of a topic a group must not
    /// be further in Walrus, and afterwards it must not be behind.
    pub(super) fn compare(&self, copies: &Groups, pairs: &[&Pair]) -> Vec<Finding> {
        let promoted = pairs.iter().filter(|pair| pair.stage() == Stage::Promoted);
        let promoted: BTreeSet<&str> = promoted.map(|pair| pair.name()).collect_ordered();
        let mut findings: Vec<Finding> = self.unreadable().chain(copies.unreadable()).collect();
        for (name, group) in &self.by_name {
            let Some(copy) = copies.by_name.get(name) else { continue };
            let different = |text: String| {
                Finding::different(format!("{} `{}` {text}", group.kind.name(), cell(name))).of_group(name)
            };
            if copy.kind != group.kind {
                findings.push(different(format!("is a {} in Walrus", copy.kind.name())));
                continue;
            }
            for (topic, partition, wanted) in group.positions() {
                let how = match (promoted.contains(topic), copy.position(topic, partition)) {
                    (true, None) => "has no offset".to_owned(),
                    (true, Some(found)) if found.offset < wanted.offset => format!("only at {}", found.offset),
                    (true, Some(found)) if found.offset == wanted.offset && found != wanted => {
                        "has other metadata".to_owned()
                    }
                    (false, Some(found)) if found.offset > wanted.offset => format!("already at {}", found.offset),
                    _ => continue,
                };
                let text =
                    format!("is at offset {} of {topic}/{partition} in the source, but {how} in Walrus", wanted.offset);
                findings.push(different(text).in_partition(topic, partition));
            }
            if group.offsets.keys().any(|topic| promoted.contains(topic.as_str())) {
                findings.extend(group.settings_unlike(copy).map(|(setting, value)| {
                    let text = format!("has {setting}={value} in the source, but {} in Walrus", copy.settings[setting]);
                    different(text).of_setting(setting)
                }));
            }
        }
        findings
    }
}

/// Returns the names that have group settings, whether or not such a group exists. Returns `None` if the user may not
/// list them.
fn names_with_settings(cluster: &mut Cluster) -> Result<Option<Vec<String>>, KafkaError> {
    // Kafka has share groups, and lists these names (KIP-1142), from 4.1 on.
    if !cluster.supports::<ListConfigResourcesRequest>(1) {
        return Ok(Some(share_groups::subscriptions(cluster)?.unwrap_or_default().into_keys().collect()));
    }
    let request = ListConfigResourcesRequest::default().with_resource_types(vec![GROUP_RESOURCE]);
    let response = cluster.call(To::Any, &request)?;
    if response.error_code == ResponseError::ClusterAuthorizationFailed.code() {
        return Ok(None);
    }
    check(response.error_code, Some("failed to list the groups that have settings"))?;
    Ok(Some(response.config_resources.iter().map(|it| it.resource_name.to_string()).collect()))
}

/// Returns false for the settings of the other kinds of group, which Kafka accepts on any name.
fn is_share_setting(name: &str) -> bool {
    !["consumer.", "streams."].iter().any(|prefix| name.starts_with(prefix))
}

/// Returns true if Walrus has settings under this name. They are not listed as a group, but keep a consumer group from
/// committing. Copying a consumer group needs only Read on it, so a user who may not see them gets false.
fn has_share_settings(cluster: &mut Cluster, name: &str) -> Result<bool, KafkaError> {
    match describe_group_with_sources(cluster, name) {
        Err(error) if error.code() == Some(ResponseError::GroupAuthorizationFailed) => Ok(false),
        described => Ok(described?.iter().any(|setting| setting.config_source == SOURCE_GROUP)),
    }
}

/// Turns a broker's refusal of one group into a reason, so that the others are still read. Returns other failures.
fn tolerate(result: Result<Group, Failure>) -> Result<Result<Group, String>, Failure> {
    match result {
        Err(failure @ (Failure::Kafka(KafkaError::Broker { .. }) | Failure::Source(KafkaError::Broker { .. }))) => {
            Ok(Err(failure.to_string()))
        }
        result => result.map(Ok),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_limit(value: &str, is_set: bool) -> Group {
        let mut group = Group::new(Kind::Share);
        group.settings.insert(DELIVERY_LIMIT.to_owned(), value.to_owned());
        group.overrides.extend(is_set.then(|| DELIVERY_LIMIT.to_owned()));
        group
    }

    #[test]
    fn a_delivery_limit_is_copied_only_if_a_user_has_set_it() {
        let unlimited = with_limit("2147483647", false);
        let is_copied = |(value, is_set)| with_limit(value, is_set).settings_unlike(&unlimited).next().is_some();
        assert_eq!([("5", false), ("5", true), ("7", false)].map(is_copied), [false, true, true]);
    }
}
