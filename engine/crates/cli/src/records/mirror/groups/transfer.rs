//! Plans and makes the changes that give Walrus the source's groups. A group never moves back.
//!
//! Planning changes nothing, and finds the reasons for which Walrus would reject a change halfway through.

use std::collections::{BTreeMap, BTreeSet};

use walrus_common::collections::CollectOrdered;

use super::{Group, Groups, Kind, is_share_setting};
use crate::admin::group::share::{self, DEAD_LETTER_TOPIC};
use crate::failure::Failure;
use crate::kafka::settings::alter_group;
use crate::kafka::{Cluster, KafkaError};
use crate::output::table::cell;
use crate::records::mirror::layout::Layouts;
use crate::records::mirror::pool::Pool;
use crate::records::mirror::promote::Review;
use crate::records::mirror::settings::{BothSettings, Rejection, alter_each};
use crate::records::offsets::{self, Offsets};

/// Walrus's limit on the metadata of an offset. Kafka's is the same unless `offset.metadata.max.bytes` is raised.
const METADATA_BYTES_MAX: usize = 4096;

/// What one group lacks in Walrus.
#[derive(Debug)]
struct Change {
    group: String,
    kind: Kind,
    /// By topic.
    offsets: BTreeMap<String, Offsets>,
    settings: BTreeMap<String, String>,
    /// A dead-letter topic that is about to be promoted. Walrus does not accept it while it is a mirror.
    dead_letter_topic: Option<String>,
}

#[derive(Debug)]
pub(in crate::records::mirror) struct Transfer {
    changes: Vec<Change>,
}

impl Transfer {
    /// Plans to copy the source's `groups`, and adds its obstacles and warnings to `review`. `layouts` and `settings`
    /// have the topics that are about to be promoted.
    pub(in crate::records::mirror) fn plan(
        pool: &mut Pool<'_>,
        groups: &Groups,
        layouts: &BTreeMap<String, Layouts>,
        settings: &BTreeMap<String, BothSettings>,
        review: &mut Review<'_>,
    ) -> Result<Self, Failure> {
        let copies = groups.in_walrus(pool)?;
        groups.unreadable().chain(copies.unreadable()).for_each(|it| review.obstacles().add(it.reason().to_owned()));

        let mut changes = Vec::new();
        for (name, group) in &groups.by_name {
            let Some(copy) = copies.by_name.get(name).filter(|_| group.is_copied()) else { continue };
            // An earlier promotion has copied its settings, and it has been at work in Walrus since.
            if group.is_unread && copy.kind == Kind::Share && !copy.is_unread {
                continue;
            }
            if copy.kind != group.kind {
                let cause = format!("these {}s are {}s in Walrus", group.kind.name(), copy.kind.name());
                let remedy = "delete them there with `group delete`, and any settings with `group alter --reset`";
                review.obstacles().add_name(&cause, name, remedy);
                continue;
            }

            let offsets = missing_offsets(name, group, copy, layouts, review);
            if copy.has_members && !offsets.is_empty() {
                review.obstacles().add_name("these groups have members in Walrus", name, "stop their consumers");
            }

            let is_unknown = |setting: &&String| !copy.settings.contains_key(*setting) && is_share_setting(setting);
            for setting in group.overrides.iter().filter(is_unknown) {
                review.reject(&Rejection::unknown(setting), &format!("share group {name}"));
            }

            let mut values: BTreeMap<String, String> =
                group.settings_unlike(copy).map(|(name, value)| (name.to_owned(), value.to_owned())).collect_ordered();
            let is_promoted = |topic: &String| settings.get(topic).is_some_and(|it| it.source().takes_dead_letters());
            let dead_letter_topic = values.get(DEAD_LETTER_TOPIC).filter(|topic| is_promoted(topic)).cloned();
            if dead_letter_topic.is_some() {
                values.remove(DEAD_LETTER_TOPIC);
            }
            changes.push(Change {
                group: name.clone(),
                kind: group.kind,
                offsets,
                settings: values,
                dead_letter_topic,
            });
        }

        let mut transfer = Transfer { changes };
        transfer.check_permissions(pool, review)?;
        transfer.validate_settings(pool, review)?;
        Ok(transfer)
    }

    fn check_permissions(&self, pool: &mut Pool<'_>, review: &mut Review<'_>) -> Result<(), Failure> {
        let moved: Vec<&str> = self.changes.iter().filter(|it| !it.offsets.is_empty()).map(|it| &*it.group).collect();
        let allowed =
            pool.map(&moved, |_, destination, group| Ok(offsets::may_commit(destination.cluster(), group)?))?;
        for (group, _) in moved.into_iter().zip(allowed).filter(|(_, is_allowed)| !is_allowed) {
            let cause = "in Walrus, the user may not set the offsets of these groups";
            review.obstacles().add_name(cause, group, "allow Read on them with `acl add`");
        }
        Ok(())
    }

    /// Reports and leaves out the settings that Walrus rejects.
    fn validate_settings(&mut self, pool: &mut Pool<'_>, review: &mut Review<'_>) -> Result<(), Failure> {
        let results = pool.map(&self.changes, |_, destination, change| {
            let validate = |changes: &BTreeMap<&str, Option<&str>>| {
                alter_group(destination.cluster(), &change.group, changes, true)
            };
            Ok(alter_each(&change.setting_changes(), validate))
        })?;
        for (change, result) in self.changes.iter_mut().zip(results) {
            let subject = format!("share group {}", change.group);
            match result {
                Ok(rejections) => rejections.iter().for_each(|rejection| {
                    change.settings.remove(rejection.name());
                    review.reject(rejection, &subject);
                }),
                Err(error) => {
                    review.obstacles().add(format!("the settings of {} cannot be set: {error}", cell(&subject)));
                }
            }
        }
        Ok(())
    }

    /// Copies everything but the names of the [dead-letter topics](Transfer::dead_letter_topics).
    pub(in crate::records::mirror) fn copy_groups(&self, pool: &mut Pool<'_>) -> Result<(), Failure> {
        let copied = pool.map(&self.changes, |_, destination, change| change.make(destination.cluster()));
        copied.map(drop).map_err(|failure| match failure {
            Failure::Refused(text) => Failure::Refused(format!("in Walrus, {text}")),
            other => other,
        })
    }

    /// Returns the topics that must be promoted before [`Transfer::name_dead_letter_topics`].
    pub(in crate::records::mirror) fn dead_letter_topics(&self) -> BTreeSet<&str> {
        self.changes.iter().filter_map(|change| change.dead_letter_topic.as_deref()).collect_ordered()
    }

    pub(in crate::records::mirror) fn name_dead_letter_topics(&self, cluster: &mut Cluster) -> Result<(), KafkaError> {
        for Change { group, dead_letter_topic, .. } in self.changes.iter().filter(|it| it.dead_letter_topic.is_some()) {
            alter_group(cluster, group, &[(DEAD_LETTER_TOPIC, dead_letter_topic.as_deref())].collect_ordered(), false)?;
        }
        Ok(())
    }
}

impl Change {
    fn setting_changes(&self) -> BTreeMap<&str, Option<&str>> {
        self.settings.iter().map(|(name, value)| (name.as_str(), Some(value.as_str()))).collect_ordered()
    }

    fn make(&self, cluster: &mut Cluster) -> Result<(), Failure> {
        if self.kind == Kind::Consumer {
            let topics = self.offsets.iter().map(|(topic, offsets)| (topic.as_str(), offsets));
            return offsets::commit_topics(cluster, &self.group, topics);
        }
        if !self.settings.is_empty() {
            alter_group(cluster, &self.group, &self.setting_changes(), false)?;
        }
        let starts = |offsets: &Offsets| offsets.iter().map(|(&index, it)| (index, it.offset as u64)).collect_ordered();
        let moves = self.offsets.iter().map(|(topic, offsets)| (topic.clone(), starts(offsets))).collect_ordered();
        if !self.offsets.is_empty() {
            cluster.retry(|cluster| share::seek(cluster, &self.group, &moves))?;
        }
        Ok(())
    }
}

/// Returns the offsets of `group` that `copy` lacks, by topic.
fn missing_offsets(
    name: &str,
    group: &Group,
    copy: &Group,
    layouts: &BTreeMap<String, Layouts>,
    review: &mut Review<'_>,
) -> BTreeMap<String, Offsets> {
    let mut missing = BTreeMap::<String, Offsets>::new();
    for (topic, partition, wanted) in group.positions() {
        let Some(log) = layouts[topic].source().partitions().get(partition as usize) else { continue };
        let place =
            || format!("{} `{}` is at offset {} of {topic}/{partition}", group.kind.name(), cell(name), wanted.offset);

        let present = copy.position(topic, partition);
        match present.map(|present| present.offset).filter(|offset| *offset > wanted.offset.max(log.log_start)) {
            // A share group starts at the end, so a trial run alone would make it skip all waiting records.
            Some(ahead) if group.kind == Kind::Share => review.obstacles().add(format!(
                "{} in the source, but at {ahead} in Walrus, so it would skip records; delete it in one of the \
                 clusters",
                place()
            )),
            Some(ahead) => {
                review.warnings().add(format!("{} in the source, but keeps its offset {ahead} in Walrus", place()));
            }
            None if present.is_some_and(|present| present == wanted || present.offset > wanted.offset) => {}
            None => drop(missing.entry(topic.to_owned()).or_default().insert(partition, wanted.clone())),
        }

        if wanted.metadata.len() > METADATA_BYTES_MAX {
            let cause = format!("these groups have committed more than {METADATA_BYTES_MAX} bytes of metadata");
            review.obstacles().add_name(&cause, name, "commit their offsets with less");
        }
        if group.kind == Kind::Consumer && !(log.log_start..=log.end).contains(&wanted.offset) {
            let log = format!("{} to {}", log.log_start, log.end);
            review.warnings().add(format!("{}, outside the log ({log}), so its auto.offset.reset applies", place()));
        }
    }

    for (topic, offsets) in group.offsets.iter().filter(|_| group.kind == Kind::Share) {
        if offsets.len() < layouts[topic].source().partitions().len() {
            let cause = "share.auto.offset.reset applies, as in the source, where these groups have no start offset";
            review.warnings().add_name(cause, &format!("{name} in {topic}"), "");
        }
    }
    missing
}
