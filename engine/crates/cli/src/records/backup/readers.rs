//! Reads how far the consumer groups, share groups and cursors of a cluster have come.
//!
//! A position in a backup is never ahead of its reader, so a restored reader may repeat records, but skips none.

use std::collections::BTreeMap;
use std::time::Duration;

use kafka_protocol::ResponseError;
use walrus_common::collections::CollectOrdered;
use walrus_common::types::Offset;

use super::manifest::{GroupSettings, Positions};
use crate::admin::group::share::{self, is_share_group};
use crate::admin::partitions::Partitions;
use crate::failure::Failure;
use crate::kafka::{Cluster, KafkaError, settings};
use crate::output::count;
use crate::output::table::cell;
use crate::records::offsets::{self, Offsets};
use crate::records::share_groups;
use crate::session::Session;

/// Time within which a leader saves a cursor that has moved. `TOPICS` shows only the saved ones.
const CURSOR_DELAY: Duration = Duration::from_millis(500);

/// The readers of one topic, by name.
#[derive(Debug, Default)]
pub(super) struct TopicReaders {
    pub(super) groups: BTreeMap<String, Offsets>,
    pub(super) start_offsets: BTreeMap<String, Positions>,
    pub(super) cursors: BTreeMap<String, Positions>,
}

#[derive(Debug, Default)]
pub(super) struct Readers {
    pub(super) by_topic: BTreeMap<String, TopicReaders>,
    /// The share groups that read a selected topic, or none at all.
    pub(super) share_groups: BTreeMap<String, GroupSettings>,
    /// What could not be read.
    pub(super) warnings: Vec<String>,
}

impl Readers {
    /// Reads the readers of the topics in `selection`, or of all if it is empty.
    pub(super) fn load(session: &mut Session, cluster: &mut Cluster, selection: &[String]) -> Result<Self, Failure> {
        let mut readers = Readers::default();
        if !offsets::sees_all_groups(cluster)? {
            readers.warn("any groups and cursors that its user may not describe; that takes Describe on the cluster");
        }

        std::thread::sleep(CURSOR_DELAY);
        let partitions = Partitions::load(session)?;
        for (topic, index, partition) in partitions.iter() {
            for (name, offset) in &partition.cursors {
                readers.of(topic).cursors.entry(name.clone()).or_default().insert(index, offset.0);
            }
        }

        let mut queues = BTreeMap::new();
        for group in offsets::list_groups(cluster)? {
            let name = group.group_id.to_string();
            if is_share_group(&group) {
                queues.insert(name, Vec::new());
                continue;
            }
            for (topic, offsets) in readers.if_allowed(offsets::fetch(cluster, &name), "offsets", &name)? {
                readers.of(&topic).groups.insert(name.clone(), offsets);
            }
        }

        match share_groups::subscriptions(cluster)? {
            Some(listed) => queues.extend(listed),
            None => readers.warn("any share groups that have only settings, which this release of Walrus cannot list"),
        }
        let is_selected = |topic: &str| selection.is_empty() || selection.iter().any(|name| name == topic);
        for (name, subscribed) in queues {
            if readers.add_share_group(cluster, &partitions, &name, subscribed, is_selected)? {
                note_repeats(session, &partitions, &name, is_selected);
            }
        }
        Ok(readers)
    }

    /// Returns true if the group has start offsets in a selected topic.
    fn add_share_group(
        &mut self,
        cluster: &mut Cluster,
        partitions: &Partitions,
        name: &str,
        subscribed: Vec<String>,
        is_selected: impl Fn(&str) -> bool,
    ) -> Result<bool, Failure> {
        let mut starts = self.if_allowed(share_groups::start_offsets(cluster, name), "start offsets", name)?;
        for topic in subscribed.into_iter().filter(|topic| partitions.get(topic, 0).is_some()) {
            starts.entry(topic).or_default();
        }
        let has_read = !starts.is_empty();
        starts.retain(|topic, _| is_selected(topic));
        if has_read && starts.is_empty() {
            return Ok(false);
        }

        let own = self.if_allowed(settings::group_overrides(cluster, name), "settings", name)?;
        self.share_groups.insert(name.to_owned(), own);
        for (topic, offsets) in starts {
            let positions = offsets.into_iter().map(|(index, start)| (index, start.offset as u64));
            self.of(&topic).start_offsets.insert(name.to_owned(), positions.collect_ordered());
        }
        Ok(has_read)
    }

    fn of(&mut self, topic: &str) -> &mut TopicReaders {
        self.by_topic.entry(topic.to_owned()).or_default()
    }

    fn warn(&mut self, omission: &str) {
        self.warnings.push(format!("warning: the backup omits {omission}"));
    }

    /// Turns the lack of a permission on a group into a warning.
    fn if_allowed<T: Default>(&mut self, result: Result<T, KafkaError>, what: &str, group: &str) -> Result<T, Failure> {
        match result {
            Err(error) if error.code() == Some(ResponseError::GroupAuthorizationFailed) => {
                self.warn(&format!("the {what} of group `{}`, which its user may not read", cell(group)));
                Ok(T::default())
            }
            result => Ok(result?),
        }
    }
}

/// Says how many records a share group has finished beyond its start offsets, if that can be found out.
fn note_repeats(session: &mut Session, partitions: &Partitions, name: &str, is_selected: impl Fn(&str) -> bool) {
    let Ok(Some(group)) = share::describe(session, name) else { return };
    let finished = group.partitions.iter().filter(|it| is_selected(&it.topic)).filter_map(|it| {
        Some(partitions.get(&it.topic, it.partition)?.records_from(Offset(it.start_offset)).saturating_sub(it.lag?))
    });
    let finished: u64 = finished.sum();
    if finished > 0 {
        session.output.note(&format!(
            "after a restore, share group `{}` gets {} again, because an earlier one is unfinished",
            cell(name),
            count(finished, "finished record")
        ));
    }
}
