//! Finds all that would keep the applications from going on as before a promotion. Nothing here changes a cluster.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use walrus_common::collections::CollectOrdered;

use super::Snapshot;
use crate::failure::Failure;
use crate::kafka::KafkaError;
use crate::records::mirror::compare::Depth;
use crate::records::mirror::finding::Outcome;
use crate::records::mirror::layout::Layouts;
use crate::records::mirror::notices::Notices;
use crate::records::mirror::pool::Pool;
use crate::records::mirror::replicas::FACTOR;
use crate::records::mirror::settings::{BothSettings, Rejection};
use crate::records::mirror::survey::{Pair, Survey, compare_records};
use crate::records::mirror::topics::{Stage, Topics};

pub(in crate::records::mirror) struct Review<'a> {
    /// The settings that the operator has agreed to do without.
    ignored: &'a [String],
    obstacles: Notices,
    warnings: Notices,
}

impl<'a> Review<'a> {
    /// Begins with the selected topics that have no copy.
    pub(super) fn new(survey: &Survey, ignored: &'a [String]) -> Self {
        let mut review = Review { ignored, obstacles: Notices::default(), warnings: Notices::default() };
        survey.conflicts().values().for_each(|conflict| review.obstacles.add(conflict.clone()));
        survey.at(&[Stage::Missing]).iter().for_each(|pair| review.add_missing(pair.name()));
        review
    }

    pub(in crate::records::mirror) fn obstacles(&mut self) -> &mut Notices {
        &mut self.obstacles
    }

    pub(in crate::records::mirror) fn warnings(&mut self) -> &mut Notices {
        &mut self.warnings
    }

    /// Returns the obstacles and the warnings.
    pub(super) fn finish(self) -> (Notices, Notices) {
        (self.obstacles, self.warnings)
    }

    fn add_missing(&mut self, topic: &str) {
        let remedy = "copy them with `mirror run`, or leave them out with --exclude";
        self.obstacles.add_name("these topics have not been mirrored", topic, remedy);
    }

    /// Records that `subject`, a topic or a group, does not get one of its settings.
    pub(in crate::records::mirror) fn reject(&mut self, rejection: &Rejection, subject: &str) {
        self.add_unless_ignored(rejection.name(), &rejection.to_string(), subject, "resolve that in either cluster");
    }

    fn add_unless_ignored(&mut self, setting: &str, cause: &str, subject: &str, remedy: &str) {
        if self.ignored.iter().any(|name| name == setting) {
            self.warnings.add_name(cause, subject, "");
        } else {
            self.obstacles.add_name(cause, subject, &format!("{remedy}, or add --ignore-setting {setting}"));
        }
    }

    /// Checks that the source still has the topics of `survey`, and no others that are selected.
    pub(super) fn check_topics(&mut self, survey: &Survey, current: &Topics) {
        let pairs = survey.at(&[Stage::Missing, Stage::Mirror, Stage::Promoted]);
        let known: HashMap<&str, &Pair> = pairs.into_iter().map(|pair| (pair.name(), pair)).collect();
        for (name, topic) in current.iter().filter(|(name, _)| !survey.conflicts().contains_key(*name)) {
            match known.get(name.as_str()).map(|pair| topic.require_identity(&pair.topic().identity)) {
                None => self.add_missing(name),
                Some(Err(failure)) => self.obstacles.add(failure.to_string()),
                Some(Ok(())) => {}
            }
        }
    }

    /// Checks that the source is idle, and has not changed between the snapshots.
    pub(super) fn check_idle(&mut self, earlier: &Snapshot, later: &Snapshot) {
        for (name, layouts) in &later.layouts {
            let earlier = earlier.layouts[name].source().partitions();
            for (index, source, _) in layouts.partitions() {
                if earlier.get(index as usize).is_none_or(|earlier| earlier.end != source.end) {
                    let cause = "records are still being written to the source";
                    self.obstacles.add_name(cause, &format!("{name}/{index}"), "stop the producers");
                }
                if source.last_stable < source.end {
                    let cause = "the source has open transactions or new writes";
                    let remedy = "stop the producers, and let their transactions end";
                    self.obstacles.add_name(cause, &format!("{name}/{index}"), remedy);
                }
            }
        }
        for group in later.groups.active_since(&earlier.groups) {
            self.obstacles.add_name("these groups of the source are active", group, "stop their consumers");
        }
    }

    /// Checks that the copies can get the source's settings. Returns the topics that do not have them yet.
    pub(super) fn check_settings(
        &mut self,
        pool: &mut Pool<'_>,
        pairs: &[&Pair],
        layouts: &BTreeMap<String, Layouts>,
        settings: &BTreeMap<String, BothSettings>,
    ) -> Result<BTreeSet<String>, Failure> {
        let nodes = pool.destination().cluster().metadata(Some(&[]))?.brokers.len();
        let mut outdated = Vec::new();
        for name in pairs.iter().map(|pair| pair.name()) {
            let source = settings[name].source();
            let replication = source.replication(layouts[name].source().replicas(), layouts[name].copy().replicas());
            if !settings[name].differences(replication).is_empty() {
                outdated.push((name, source.for_copy(replication)));
            }
            source.unknown().for_each(|rejection| self.reject(&rejection, name));
            source.omission().inspect(|omission| self.warnings.add_name(omission, name, ""));
            match (replication.warning(), replication.better_factor(nodes)) {
                (Some(cause), Some(replicas)) => {
                    self.add_unless_ignored(FACTOR, &cause, name, &format!("run `topic alter --replicas {replicas}`"));
                }
                (Some(cause), None) => self.warnings.add_name(&cause, name, ""),
                (None, _) => {}
            }
        }
        let results =
            pool.map(&outdated, |_, destination, (name, wanted)| Ok(wanted.apply(destination.cluster(), name, true)))?;
        for ((name, _), result) in outdated.iter().zip(results) {
            match result {
                Ok(rejections) => rejections.iter().for_each(|rejection| self.reject(rejection, name)),
                Err(error) => self.obstacles.add(format!("the settings of `{name}` cannot be set: {error}")),
            }
        }
        Ok(outdated.into_iter().map(|(name, _)| name.to_owned()).collect_ordered())
    }

    /// Checks that the copies end where the source does, if the promotion `has_caught_up`.
    pub(super) fn check_lag(&mut self, snapshot: &Snapshot, has_caught_up: bool) {
        for (name, layouts) in &snapshot.layouts {
            let [wanted, found] = [layouts.source(), layouts.copy()].map(|layout| layout.partitions().len());
            if found > wanted {
                let remedy = "delete them, and mirror them again";
                self.obstacles.add_name("these copies have more partitions than their sources", name, remedy);
            }
            if found == wanted && layouts.partitions().all(|(_, source, copy)| copy.end >= source.end) {
                continue;
            }
            if has_caught_up {
                self.obstacles.add_name("these copies are still behind", name, "run the command again");
            } else if found <= wanted {
                let cause = "the last records of these topics have yet to be copied, and were not checked";
                self.warnings.add_name(cause, name, "`mirror run --once` copies them");
            }
        }
    }

    /// Checks that the copies have the source's records.
    pub(super) fn check_records(
        &mut self,
        pool: &mut Pool<'_>,
        pairs: &[&Pair],
        snapshot: &Snapshot,
        settings: &BTreeMap<String, BothSettings>,
        depth: Depth,
    ) -> Result<(), Failure> {
        let reports = compare_records(pool, pairs, &snapshot.layouts, settings, depth)?;
        for finding in reports.into_values().flat_map(|report| report.findings) {
            let is_limited = finding.result() == Outcome::CannotTell && depth != Depth::All;
            let hint = if is_limited { "; --compare-all may settle it" } else { "" };
            self.obstacles.add(format!("{}{hint}", finding.reason()));
        }
        Ok(())
    }

    /// Checks that Walrus would promote each copy, and that this would cost no group its unread records. Both clusters
    /// delete whole segments, but Kafka's are usually larger, so it can hold far more than the topic's limits.
    pub(super) fn check_copies(
        &mut self,
        pool: &mut Pool<'_>,
        pairs: &[&Pair],
        snapshot: &Snapshot,
        allows_expiry: bool,
    ) -> Result<(), Failure> {
        let results = pool.map(pairs, |_, destination, pair| {
            let partitions = snapshot.layouts[pair.name()].copy().partitions().len();
            match destination.expired_ends(pair.name(), &pair.topic().identity, partitions) {
                Err(Failure::Kafka(error @ KafkaError::Broker { .. })) => Ok(Err(error)),
                result => result.map(Ok),
            }
        })?;
        let mut expired_ends = HashMap::new();
        for (pair, result) in pairs.iter().zip(results) {
            match result {
                Ok(ends) => drop(expired_ends.insert(pair.name(), ends)),
                Err(error) => self.obstacles.add(format!("`{}` cannot be promoted: {error}", pair.name())),
            }
        }
        for (group, topic, partition, offset) in snapshot.groups.positions().filter(|_| !allows_expiry) {
            let Some(&expired_end) = expired_ends.get(topic).and_then(|ends| ends.get(partition as usize)) else {
                continue;
            };
            if (snapshot.layouts[topic].source().bounds(partition).log_start..expired_end).contains(&offset) {
                self.obstacles.add_name(
                    "retention would at once delete records that these groups have not read",
                    &format!("{group} in {topic}"),
                    "raise retention.ms or retention.bytes in the source, let them catch up, or add --allow-expiry",
                );
            }
        }
        Ok(())
    }
}
