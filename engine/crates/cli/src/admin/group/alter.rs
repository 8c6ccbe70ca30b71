//! `group alter`. The doc comments on the clap type are the `--help` text.

use std::collections::BTreeMap;

use serde_json::json;

use super::share::{self, DEAD_LETTER_TOPIC};
use crate::admin::topic::setting_pair;
use crate::admin::{count, did_you_mean};
use crate::failure::Failure;
use crate::kafka::{Cluster, settings};
use crate::output::table;
use crate::session::Session;

const DELIVERY_LIMIT: &str = "share.delivery.count.limit";

const EXAMPLES: &str = "\
Examples:
  walrus-cli group alter workers --config share.auto.offset.reset=earliest
  walrus-cli group alter workers --config share.record.lock.duration.ms=5m
  walrus-cli group alter workers --config errors.deadletterqueue.topic.name=dlq.jobs";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct AlterArgs {
    /// Name of the share group, which need not exist yet
    group: String,
    /// A setting under its Kafka name, such as share.delivery.count.limit=3; may be repeated
    #[arg(long, short, value_name = "KEY=VALUE", value_parser = setting_pair, required_unless_present = "reset")]
    config: Vec<(String, String)>,
    /// Restore the default of a setting; may be repeated
    #[arg(long, value_name = "KEY")]
    reset: Vec<String>,
}

pub(super) fn alter(session: &mut Session, args: &AlterArgs) -> Result<(), Failure> {
    let mut cluster = Cluster::connect(&session.config)?;
    let known = settings::describe_group(&mut cluster, &args.group)?;
    let set = args.config.iter().map(|(name, value)| (name, Some(value.as_str())));
    let mut changes = BTreeMap::new();
    for (name, value) in set.chain(args.reset.iter().map(|name| (name, None))) {
        if !known.contains_key(name) {
            let hint = did_you_mean(name, known.keys().map(String::as_str));
            let all = table::list(known.keys());
            return Err(Failure::Usage(format!("there is no setting `{name}`; {hint}the settings are {all}")));
        }
        if changes.insert(name.as_str(), value).is_some() {
            return Err(Failure::Usage(format!("two flags change {name}; remove one of them")));
        }
    }
    if session.needs_confirmation {
        settings::alter_group(&mut cluster, &args.group, &changes, true)?;
        confirm_discarding(session, &mut cluster, &args.group, &changes)?;
    }
    settings::alter_group(&mut cluster, &args.group, &changes, false)?;
    let shown = changes.iter().map(|(name, value)| format!("{name}={}", value.unwrap_or("(default)")));
    let message = format!("`{}` has {}", args.group, shown.collect::<Vec<_>>().join(", "));
    Ok(session.output.done(json!({ "group": args.group, "settings": changes }), &message)?)
}

/// Asks for confirmation if `changes` would discard records that the group has delivered and not finished.
fn confirm_discarding(
    session: &mut Session,
    cluster: &mut Cluster,
    group: &str,
    changes: &BTreeMap<&str, Option<&str>>,
) -> Result<(), Failure> {
    let own = settings::group_overrides(cluster, group)?;
    let old = |name: &str| own.get(name).map(String::as_str);
    let new = |name: &str| changes.get(name).copied().unwrap_or_else(|| old(name));
    let has_letters = |topic: Option<&str>| topic.is_some_and(|topic| !topic.trim().is_empty());
    if has_letters(new(DEAD_LETTER_TOPIC)) {
        return Ok(());
    }

    let limit = |value: Option<&str>| value.and_then(|it| it.trim().parse().ok()).unwrap_or(u64::MAX);
    let loses_letters = has_letters(old(DEAD_LETTER_TOPIC));
    let lowers_limit = limit(new(DELIVERY_LIMIT)) < limit(old(DELIVERY_LIMIT));
    if !loses_letters && !lowers_limit {
        return Ok(());
    }
    let partitions = share::describe(session, group)?.map_or_default(|described| described.partitions);
    let at_risk = partitions.iter().map(|it| {
        let retried = if lowers_limit { it.unfinished.available + it.unfinished.locked } else { 0 };
        it.unfinished.dead + retried
    });
    match at_risk.sum() {
        0 => Ok(()),
        records => session.confirm(&format!(
            "Without a dead-letter topic, this discards up to {} of `{group}`. Continue?",
            count(records, "unfinished record")
        )),
    }
}
