//! Checks that a cluster can take the groups of a backup, and restores the settings of its share groups.
//!
//! A setting that a group already has is never replaced, so a restore can be repeated.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::messages::list_groups_response::ListedGroup;
use walrus_common::collections::CollectOrdered;

use super::manifest::{GroupSettings, Manifest, Topic};
use crate::admin::group::share::{DEAD_LETTER_TOPIC, is_share_group};
use crate::failure::Failure;
use crate::kafka::{Cluster, KafkaError, settings};
use crate::output::Output;
use crate::output::table::cell;
use crate::records::offsets;

/// The settings that the share groups lack in the cluster.
#[derive(Debug, Default)]
pub(super) struct MissingSettings {
    by_group: BTreeMap<String, GroupSettings>,
    /// By group, the dead-letter topics that the restore creates. A group accepts one only once it is complete.
    dead_letter_topics: BTreeMap<String, String>,
}

impl MissingSettings {
    /// Fails if a group of `topics` cannot be restored. `rename` is the name under which the only topic is restored.
    pub(super) fn plan(
        cluster: &mut Cluster,
        manifest: &Manifest,
        topics: &[&Topic],
        rename: Option<&str>,
        output: &Output,
    ) -> Result<Self, Failure> {
        let mut missing = MissingSettings::default();
        let names =
            topics.iter().flat_map(|it| it.groups.keys().chain(it.start_offsets.keys()).chain(it.cursors.keys()));
        let names: BTreeSet<&String> = names.collect_ordered();
        if names.is_empty() && manifest.share_groups.is_empty() {
            return Ok(missing);
        }

        let refusal = |text: String| Failure::Refused(format!("{text}, or add --no-groups"));
        let listed = offsets::list_groups(cluster)?;
        let is_consumer_group = |name: &str| topics.iter().any(|topic| topic.groups.contains_key(name));
        if let Some(taken) = listed.iter().find(|it| is_share_group(it) && is_consumer_group(&it.group_id)) {
            let group = cell(&taken.group_id);
            return Err(refusal(format!("the backup's consumer group `{group}` is a share group here; delete it")));
        }
        for group in names {
            if !offsets::may_commit(cluster, group)? {
                return Err(refusal(format!("you may not set the offsets of group `{}`; get Read on it", cell(group))));
            }
        }

        let created: BTreeSet<&str> = topics.iter().map(|topic| rename.unwrap_or(&topic.name)).collect_ordered();
        for (name, saved) in &manifest.share_groups {
            let is_reader = |topic: &Topic| topic.start_offsets.contains_key(name);
            let is_needed = topics.iter().any(|topic| is_reader(topic));
            if !is_needed && (rename.is_some() || manifest.topics.iter().any(is_reader)) {
                continue;
            }
            let present = listed.iter().find(|it| it.group_id.as_str() == name);
            let shown = cell(name);
            match missing.add(cluster, name, saved, present, &created, output) {
                Ok(()) => {}
                Err(problem) if is_needed => {
                    return Err(refusal(format!("share group `{shown}` cannot be restored: {problem}")));
                }
                // It has read nothing, and may have nothing to do with these topics.
                Err(problem) => output.note(&format!("warning: share group `{shown}` is not restored: {problem}")),
            }
        }
        Ok(missing)
    }

    fn add(
        &mut self,
        cluster: &mut Cluster,
        name: &str,
        saved: &GroupSettings,
        present: Option<&ListedGroup>,
        created: &BTreeSet<&str>,
        output: &Output,
    ) -> Result<(), Failure> {
        if present.is_some_and(|group| !is_share_group(group)) {
            return Err(Failure::Refused("it is a consumer group here; delete it".into()));
        }
        if present.is_some_and(|group| group.group_state.as_str() != "Empty") {
            return Err(Failure::Refused("it has active members; stop them".into()));
        }
        if saved.is_empty() {
            return Ok(());
        }

        let own = settings::group_overrides(cluster, name)?;
        let mut values = saved.clone();
        for (setting, value) in &own {
            if let Some(other) = values.remove(setting).filter(|other| other != value) {
                output.note(&format!("share group `{}` keeps {setting}={value}; the backup has {other}", cell(name)));
            }
        }
        let is_late = values.get(DEAD_LETTER_TOPIC).is_some_and(|topic| created.contains(topic.as_str()));
        let dead_letter_topic = if is_late { values.remove(DEAD_LETTER_TOPIC) } else { None };
        set(cluster, name, &values, true)?;
        self.by_group.insert(name.to_owned(), values);
        self.dead_letter_topics.extend(dead_letter_topic.map(|topic| (name.to_owned(), topic)));
        Ok(())
    }

    /// Returns true if this topic must be complete before [`MissingSettings::restore`].
    pub(super) fn waits_for(&self, topic: &str) -> bool {
        self.dead_letter_topics.values().any(|name| name == topic)
    }

    pub(super) fn restore(&self, cluster: &mut Cluster) -> Result<(), Failure> {
        for (name, values) in &self.by_group {
            let mut values = values.clone();
            values.extend(self.dead_letter_topics.get(name).map(|topic| (DEAD_LETTER_TOPIC.into(), topic.clone())));
            set(cluster, name, &values, false)?;
        }
        Ok(())
    }
}

fn set(cluster: &mut Cluster, group: &str, values: &GroupSettings, validate_only: bool) -> Result<(), KafkaError> {
    if values.is_empty() {
        return Ok(());
    }
    let changes = values.iter().map(|(name, value)| (name.as_str(), Some(value.as_str()))).collect_ordered();
    settings::alter_group(cluster, group, &changes, validate_only)
}
