//! `group alter`. The doc comments on the clap type are the `--help` text.

use std::collections::BTreeMap;

use serde_json::json;

use crate::admin::did_you_mean;
use crate::admin::topic::setting_pair;
use crate::failure::Failure;
use crate::kafka::{Cluster, settings};
use crate::output::table;
use crate::session::Session;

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

pub(super) fn alter(session: &Session, args: &AlterArgs) -> Result<(), Failure> {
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
    settings::alter_group(&mut cluster, &args.group, &changes, false)?;
    let shown = changes.iter().map(|(name, value)| format!("{name}={}", value.unwrap_or("(default)")));
    let message = format!("`{}` has {}", args.group, shown.collect::<Vec<_>>().join(", "));
    Ok(session.output.done(json!({ "group": args.group, "settings": changes }), &message)?)
}
