//! `mirror promote`: checks that the applications can go on as before, and turns the copies into ordinary topics.
//!
//! No group and no topic is touched until the [`Review`] has found no obstacle. A topic is promoted only after its
//! records, settings and groups have been copied, and those steps can be repeated. After an interruption, the command
//! therefore skips the promoted topics and starts again with the others.

mod review;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::time::Duration;

use kafka_protocol::ResponseError;
use serde_json::json;
use walrus_common::collections::CollectOrdered;

pub(super) use self::review::Review;
use super::compare::Depth;
use super::groups::{Groups, Transfer};
use super::layout::{Layout, Layouts};
use super::notices::Notices;
use super::pool::Pool;
use super::settings::BothSettings;
use super::source::SourceArgs;
use super::survey::{Pair, Survey};
use super::topics::{self, Selection, Stage};
use super::{run, tombstones};
use crate::failure::Failure;
use crate::kafka::KafkaError;
use crate::output::count;
use crate::output::table::cell;
use crate::records::destination::Destination;
use crate::records::offsets;
use crate::security::{acl, user};
use crate::session::Session;
use crate::units;

#[derive(Debug, clap::Args)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent flags")]
pub(crate) struct PromoteArgs {
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    selection: Selection,
    /// Change nothing, and print all that would stop the promotion
    #[arg(long)]
    dry_run: bool,
    /// How long the source's topics and groups must stay unchanged
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = units::duration)]
    idle_for: Duration,
    /// Compare every record as `mirror verify` does, instead of the last ones of each partition
    #[arg(long)]
    compare_all: bool,
    /// Promote even if this setting of a topic or a share group cannot be carried over. Can be repeated
    #[arg(long, value_name = "NAME")]
    ignore_setting: Vec<String>,
    /// Promote even if retention will at once delete records that a group has not read
    #[arg(long)]
    allow_expiry: bool,
    /// Promote the copies as they are, without the remaining records and the groups, for when the source is lost
    #[arg(
        long,
        conflicts_with_all = [
            "from", "from_config", "dry_run", "idle_for", "compare_all", "ignore_setting", "allow_expiry"
        ]
    )]
    without_source: bool,
}

/// The groups and the offsets of the topics that have yet to be promoted, at one time.
struct Snapshot {
    groups: Groups,
    layouts: BTreeMap<String, Layouts>,
}

impl Snapshot {
    fn take(pool: &mut Pool<'_>, pairs: &[&Pair]) -> Result<Self, Failure> {
        // The groups are read first, so that all records that were committed with their offsets lie before the ends.
        let groups = Groups::in_source(pool, pairs)?;
        Ok(Snapshot { groups, layouts: Layouts::read(pool, pairs)? })
    }
}

impl PromoteArgs {
    pub(super) fn run(&self, session: &Session) -> Result<(), Failure> {
        if self.without_source {
            return self.promote_without_source(session);
        }
        let mut pool = Pool::connect(session, self.source.connect(session)?)?;
        let survey = Survey::load(&self.selection, &mut pool)?;
        let pairs = survey.at(&[Stage::Mirror]);
        let mut review = Review::new(&survey, &self.ignore_setting);
        let reviewed = if pairs.is_empty() { None } else { Some(self.review(&mut pool, &survey, &mut review)?) };
        let (obstacles, warnings) = review.finish();
        if !(self.dry_run || obstacles.is_empty()) {
            let reasons = obstacles.summary().join("\n- ");
            return Err(Failure::Refused(format!("nothing was promoted (--dry-run lists all reasons):\n- {reasons}")));
        }
        // These are printed first, because a second run no longer looks at the promoted topics.
        let shown = if self.dry_run { warnings.lines() } else { warnings.short_lines() };
        shown.iter().for_each(|warning| session.output.note(warning));
        match &reviewed {
            Some((snapshot, transfer)) if !self.dry_run => promote(&mut pool, &pairs, snapshot, transfer)?,
            None if obstacles.is_empty() => session.output.note("all these topics have already been promoted"),
            _ => {}
        }
        let groups = reviewed.as_ref().map_or_default(|(snapshot, _)| snapshot.groups.names());
        self.report(&mut pool, &pairs, &groups, &obstacles, &warnings)
    }

    /// Watches the source, copies its last records, and adds all that stands against the promotion to `review`.
    fn review(
        &self,
        pool: &mut Pool<'_>,
        survey: &Survey,
        review: &mut Review<'_>,
    ) -> Result<(Snapshot, Transfer), Failure> {
        let session = pool.session();
        let pairs = survey.at(&[Stage::Mirror]);
        let before = Snapshot::take(pool, &pairs)?;
        review.check_idle(&before, &before);
        if !self.dry_run && review.obstacles().is_empty() {
            let what = count(pairs.len() as u64, "topic");
            let copies = pairs.iter().map(|pair| (pair.name(), pair.topic().identity.as_str()));
            let expiry = describe_expiry(session, pool.destination(), copies);
            session.confirm(&format!("Promote {what}? Mirroring cannot be resumed afterwards.{expiry}"))?;
        }
        if self.dry_run || review.obstacles().is_empty() {
            std::thread::sleep(self.idle_for);
        }
        let settings = BothSettings::read(pool, &pairs)?;
        let outdated = review.check_settings(pool, &pairs, &before.layouts, &settings)?;
        let catches_up = !self.dry_run && review.obstacles().is_empty();
        let behind = pairs.iter().filter(|it| outdated.contains(it.name()) || before.layouts[it.name()].is_behind());
        let behind: topics::Topics =
            behind.map(|pair| (pair.name().to_owned(), pair.topic().clone())).collect_ordered();
        if catches_up && !behind.is_empty() {
            run::catch_up(session, pool.source(), &self.selection, &behind)?;
        }
        let after = Snapshot::take(pool, &pairs)?;
        review.check_topics(survey, &self.selection.in_source(pool.source())?);
        review.check_idle(&before, &after);
        review.check_lag(&after, catches_up);
        // A copy that is still behind would only be reported again.
        let depth = if self.compare_all && (catches_up || behind.is_empty()) { Depth::All } else { Depth::Tail };
        review.check_records(pool, &pairs, &after, &settings, depth)?;
        review.check_copies(pool, &pairs, &after, self.allow_expiry)?;
        let transfer = Transfer::plan(pool, &after.groups, &after.layouts, &settings, review)?;
        Ok((after, transfer))
    }

    fn report(
        &self,
        pool: &mut Pool<'_>,
        pairs: &[&Pair],
        groups: &[&str],
        obstacles: &Notices,
        warnings: &Notices,
    ) -> Result<(), Failure> {
        let session = pool.session();
        let users = pool.source().query(|cluster| Ok(user::load(cluster)?.into_keys().collect()));
        let users = not_copied(session, "user", users);
        let acls = not_copied(session, "ACL", pool.source().query(acl::describe_foreign));
        let obstacles = obstacles.lines();
        let fields = json!({
            "ok": obstacles.is_empty(),
            "dry_run": self.dry_run,
            "topics": pairs.iter().map(|pair| pair.name()).collect::<Vec<_>>(),
            "groups": groups,
            "obstacles": obstacles,
            "warnings": warnings.lines(),
            "not_copied": { "users": users, "acls": acls },
        });
        if obstacles.is_empty() {
            let verb = if self.dry_run { "would promote" } else { "promoted" };
            let what = format!("{} with {}", count(pairs.len() as u64, "topic"), count(groups.len() as u64, "group"));
            return Ok(session.output.done(fields, &format!("{verb} {what}"))?);
        }
        // A closed pipe counts as success elsewhere. Here it must not replace the result.
        let _ = if session.output.is_json() {
            session.output.json(&fields)
        } else {
            obstacles.iter().try_for_each(|obstacle| writeln!(io::stdout(), "- {obstacle}"))
        };
        Err(Failure::Refused(format!("the promotion would be refused for {}", count(obstacles.len() as u64, "reason"))))
    }

    fn promote_without_source(&self, session: &Session) -> Result<(), Failure> {
        let mut destination = Destination::connect(&session.config)?;
        let mut copies = BTreeMap::new();
        for name in self.selection.in_walrus(&mut destination)? {
            if let Some(identity) = topics::mirrored_source(&destination.state(&name)?) {
                copies.insert(name, identity.to_owned());
            }
        }
        if copies.is_empty() {
            return Err(Failure::Refused("no unpromoted mirror matches; `topic list` lists the topics".into()));
        }
        let what = count(copies.len() as u64, "topic");
        let expiry = describe_expiry(session, &mut destination, copies.iter().map(|(name, id)| (&**name, &**id)));
        session.confirm(&format!("Promote {what} without the source's remaining records and its groups?{expiry}"))?;
        for (name, identity) in &copies {
            let ends = Layout::read(destination.cluster(), &[name])?[0].ends();
            tombstones::delete_group(destination.cluster(), name)?;
            destination.promote_at(name, identity, ends)?;
        }
        let fields = json!({ "topics": copies.keys().collect::<Vec<_>>() });
        Ok(session.output.done(fields, &format!("promoted {what}"))?)
    }
}

/// Says how many records retention deletes once the `copies`, each a name and the identity of its source, are promoted.
fn describe_expiry<'a>(
    session: &Session,
    destination: &mut Destination,
    copies: impl Iterator<Item = (&'a str, &'a str)>,
) -> String {
    if !session.needs_confirmation {
        return String::new();
    }
    let expired = copies.map(|(name, identity)| {
        let layout = Layout::read(destination.cluster(), &[name])?.remove(0);
        let ends = destination.expired_ends(name, identity, layout.partitions().len())?;
        Ok(layout.partitions().iter().zip(ends).map(|(it, end)| (end - it.log_start).max(0) as u64).sum::<u64>())
    });
    match expired.sum::<Result<u64, Failure>>() {
        Ok(0) => String::new(),
        Ok(records) => format!(" Retention then deletes up to {}.", count(records, "record")),
        Err(failure) => format!(" The records that retention then deletes cannot be counted: {failure}."),
    }
}

/// Copies the groups, and promotes the topics at the ends that `snapshot` has.
fn promote(pool: &mut Pool<'_>, pairs: &[&Pair], snapshot: &Snapshot, transfer: &Transfer) -> Result<(), Failure> {
    let groups = offsets::list_groups(pool.destination().cluster())?;
    let groups: BTreeSet<&str> = groups.iter().map(|group| group.group_id.as_str()).collect_ordered();
    let promote_all = |pool: &mut Pool<'_>, pairs: &[&Pair]| {
        pool.map(pairs, |_, destination, pair| {
            if groups.contains(tombstones::group_of(pair.name()).as_str()) {
                tombstones::delete_group(destination.cluster(), pair.name())?;
            }
            destination.promote_at(pair.name(), &pair.topic().identity, snapshot.layouts[pair.name()].source().ends())
        })
    };
    transfer.copy_groups(pool)?;
    // The queues go last. A second run would skip a promoted one, even if its group had no dead-letter topic yet.
    let dead_letter_topics = transfer.dead_letter_topics();
    let (first, last): (Vec<&Pair>, Vec<&Pair>) = pairs.iter().partition(|it| dead_letter_topics.contains(it.name()));
    promote_all(pool, &first)?;
    transfer.name_dead_letter_topics(pool.destination().cluster())?;
    promote_all(pool, &last)?;
    require_unchanged(pool, pairs, snapshot)
}

/// Fails if the source was written to while the topics were being promoted.
fn require_unchanged(pool: &mut Pool<'_>, pairs: &[&Pair], snapshot: &Snapshot) -> Result<(), Failure> {
    let names: Vec<&str> = pairs.iter().map(|pair| pair.name()).collect();
    let current = pool.map_shares(&names, |source, _, share| source.query(|cluster| Layout::read(cluster, share)));
    let current = current.map_err(|failure| {
        Failure::Refused(format!(
            "the topics were promoted; check with `mirror status` that the source stayed idle: {failure}"
        ))
    })?;
    let mut late = Notices::default();
    for (name, layout) in names.into_iter().zip(current) {
        if layout.ends() != snapshot.layouts[name].source().ends() {
            let cause = "the topics were promoted, but meanwhile the source was written to";
            late.add_name(cause, name, "`mirror status` shows the offsets that Walrus lacks");
        }
    }
    late.short_lines().pop().map_or(Ok(()), |text| Err(Failure::Refused(text)))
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
