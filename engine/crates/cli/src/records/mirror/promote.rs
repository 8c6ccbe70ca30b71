//! `mirror promote`: checks that the source is idle, and turns the copies into ordinary topics.
//!
//! A topic is promoted only after its records, settings and groups have been copied, and those steps can be repeated.
//! After an interruption, the command therefore skips the promoted topics and starts again with the others.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kafka_protocol::ResponseError;
use serde_json::json;

use super::groups::Groups;
use super::source::{Source, SourceArgs};
use super::status::{self, PartitionStatus};
use super::topics::{Selection, Stage, Topics};
use super::{run, tombstones};
use crate::failure::Failure;
use crate::kafka::KafkaError;
use crate::output::count;
use crate::output::table::cell;
use crate::records::destination::Destination;
use crate::security::{acl, user};
use crate::session::Session;
use crate::units;

/// Maximum number of partitions or groups that a refusal names for each reason.
const NAMED_MAX: usize = 10;

#[derive(Debug, clap::Args)]
pub(crate) struct PromoteArgs {
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    selection: Selection,
    /// How long the source's topics and groups must stay unchanged
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = units::duration)]
    idle_for: Duration,
    /// Promote even if retention will at once delete records that a group has not read
    #[arg(long)]
    allow_expiry: bool,
    /// Promote the copies as they are, without the remaining records and the groups, for when the source is lost
    #[arg(long, conflicts_with_all = ["from", "from_config", "idle_for", "allow_expiry"])]
    without_source: bool,
}

impl PromoteArgs {
    pub(super) fn run(&self, session: &Session) -> Result<(), Failure> {
        let mut destination = Destination::connect(&session.config)?;
        let copies = self.selection.copies(&mut destination)?;
        if self.without_source {
            if copies.is_empty() {
                return Err(Failure::Refused("no unpromoted mirror matches; `topic list` lists the topics".into()));
            }
            let what = count(copies.len() as u64, "topic");
            session.confirm(&format!("Promote {what} without the source's remaining records and its groups?"))?;
            copies.iter().try_for_each(|(name, identity)| promote(&mut destination, name, identity))?;
            return Ok(session
                .output
                .done(json!({ "topics": copies.keys().collect::<Vec<_>>() }), &format!("promoted {what}"))?);
        }
        let mut source = self.source.connect(session)?;
        let before = Snapshot::take(&self.selection, &mut source, &mut destination)?;
        if let Some(name) = copies.keys().find(|name| !before.topics.contains_key(*name)) {
            return Err(Failure::Refused(status::orphaned(name)));
        }
        let what = count(before.topics.len() as u64, "topic");
        let mut warnings = Vec::new();
        if before.topics.is_empty() {
            session.output.note("all these topics have already been promoted");
        } else {
            before.require_idle_since(&before)?;
            session.confirm(&format!("Promote {what}? Mirroring cannot be resumed afterwards."))?;
            std::thread::sleep(self.idle_for);
            run::catch_up(session, &mut source, &self.selection, &before.topics)?;
            let after = Snapshot::take(&self.selection, &mut source, &mut destination)?;
            after.require_idle_since(&before)?;
            after.require_complete()?;
            if !self.allow_expiry {
                after.require_unread_retained(&mut destination)?;
            }
            if session.interrupted.load(Ordering::Relaxed) {
                return Err(Failure::Refused("interrupted; nothing was promoted".into()));
            }
            warnings = after.groups.commit(destination.cluster(), &after.topics)?;
            // These are printed now, because a second run no longer looks at the promoted topics.
            warnings.iter().for_each(|warning| session.output.note(warning));
            after.topics.values().try_for_each(|topic| promote(&mut destination, &topic.name, &topic.identity))?;
        }
        let users = not_copied(session, "user", source.query(|cluster| Ok(user::load(cluster)?.into_keys().collect())));
        let acls = not_copied(session, "ACL", source.query(acl::describe_foreign));
        let groups = before.groups.names();
        let fields = json!({
            "topics": before.topics.keys().collect::<Vec<_>>(),
            "groups": groups,
            "warnings": warnings,
            "not_copied": { "users": users, "acls": acls },
        });
        Ok(session.output.done(fields, &format!("promoted {what} with {}", count(groups.len() as u64, "group")))?)
    }
}

fn promote(destination: &mut Destination, topic: &str, identity: &str) -> Result<(), Failure> {
    tombstones::delete_group(destination.cluster(), topic)?;
    destination.promote(topic, identity)
}

/// Prints the source's users or ACLs, and returns them unless the source refuses to list them.
fn not_copied(session: &Session, noun: &str, listed: Result<Vec<String>, Failure>) -> Option<Vec<String>> {
    match listed {
        Ok(items) => {
            if !session.output.is_json() {
                items.iter().for_each(|item| session.output.note(&format!("not copied: {noun} {}", cell(item))));
            }
            Some(items)
        }
        Err(Failure::Source(KafkaError::Broker { code: ResponseError::SecurityDisabled, .. })) => Some(Vec::new()),
        Err(_) => {
            session.output.note(&format!(
                "{noun}s are not copied, and the source did not list them; that needs Describe on its cluster"
            ));
            None
        }
    }
}

/// The state of the topics that have yet to be promoted.
struct Snapshot {
    topics: Topics,
    /// By `topic/partition`.
    partitions: BTreeMap<String, PartitionStatus>,
    groups: Groups,
}

impl Snapshot {
    fn take(selection: &Selection, source: &mut Source, destination: &mut Destination) -> Result<Self, Failure> {
        let mut topics = Topics::new();
        for (name, topic) in selection.require_in_source(source)? {
            match topic.stage(destination)? {
                Stage::Mirror => drop(topics.insert(name, topic)),
                Stage::Promoted => {}
                Stage::Missing => {
                    return Err(Failure::Refused(format!(
                        "`{name}` has not been mirrored; copy it with `mirror run`, or leave it out with --exclude"
                    )));
                }
            }
        }
        // The groups are read first, so that all records that were committed with their offsets lie before the ends.
        let groups = Groups::load(source, &topics)?;
        let mut partitions = BTreeMap::new();
        for (name, topic) in &topics {
            let compared = status::partitions(topic, source, destination)?;
            partitions.extend(compared.into_iter().map(|it| (format!("{name}/{}", it.partition), it)));
        }
        Ok(Snapshot { topics, partitions, groups })
    }

    fn partitions_where(&self, test: impl Fn(&str, &PartitionStatus) -> bool) -> Option<String> {
        list(self.partitions.iter().filter(|(name, it)| test(name, it)).map(|(name, _)| name))
    }

    /// Fails with all the reasons for which the source is not idle.
    fn require_idle_since(&self, earlier: &Snapshot) -> Result<(), Failure> {
        let grown = self.partitions_where(|name, it| {
            earlier.partitions.get(name).is_none_or(|earlier| earlier.source_next_offset != it.source_next_offset)
        });
        let unstable = self.partitions_where(|_, it| it.source_last_stable_offset < it.source_next_offset);
        let active = list(self.groups.active_since(&earlier.groups));
        let reasons = [
            grown.map(|names| format!("Records are still being written to {names}; stop the producers")),
            unstable.map(|names| format!("There are open transactions or new writes in {names}; stop the producers, and let their transactions end")),
            active.map(|names| format!("These groups are active: {names}; stop their consumers")),
        ];
        let reasons = reasons.into_iter().flatten().collect::<Vec<_>>().join(". ");
        if reasons.is_empty() {
            Ok(())
        } else {
            Err(Failure::Refused(format!("the source is in use, so nothing was promoted. {reasons}")))
        }
    }

    /// Fails if the promotion would cost a group records. Both clusters delete whole segments, but Kafka's are usually
    /// larger, so it can hold far more than the topic's limits.
    fn require_unread_retained(&self, destination: &mut Destination) -> Result<(), Failure> {
        let mut behind = Vec::new();
        for (name, topic) in &self.topics {
            let mirror = topic.open(destination, None)?;
            let groups = self.groups.with_offset(name, |partition, offset| mirror.would_expire(partition, offset));
            behind.extend(groups.into_iter().map(|group| format!("{group} in {name}")));
        }
        let Some(names) = list(&behind) else { return Ok(()) };
        Err(Failure::Refused(format!(
            "nothing was promoted, because retention would at once delete records that these groups have not read: \
             {names}; raise retention.ms or retention.bytes in the source, let them catch up, or add --allow-expiry"
        )))
    }

    fn require_complete(&self) -> Result<(), Failure> {
        self.partitions_where(|_, it| it.next_offset != it.source_next_offset).map_or(Ok(()), |names| {
            Err(Failure::Refused(format!("the copies of {names} are still behind; run the command again")))
        })
    }
}

/// Lists the first few names, if there are any.
fn list<'a>(names: impl IntoIterator<Item = &'a String>) -> Option<String> {
    let mut names: Vec<String> = names.into_iter().map(|name| cell(name)).collect();
    if names.len() > NAMED_MAX {
        let rest = names.split_off(NAMED_MAX);
        names.push(format!("and {}", count(rest.len() as u64, "other")));
    }
    (!names.is_empty()).then(|| names.join(", "))
}
