//! `walrus-cli quota`. The doc comments on the clap types are the `--help` text.

use std::collections::BTreeMap;

use clap::{Arg, ArgAction, ArgGroup, ArgMatches, Args, Command, FromArgMatches, Subcommand};
use kafka_protocol::messages::alter_client_quotas_request::{EntityData, EntryData, OpData};
use kafka_protocol::messages::{AlterClientQuotasRequest, DescribeClientQuotasRequest};
use serde_json::{Value, json};
use walrus_security::quota::{QuotaKind, Unit};

use super::bare_name;
use crate::admin::cluster::usage;
use crate::failure::Failure;
use crate::kafka::{Cluster, KafkaError, To, check, text};
use crate::output::table::Table;
use crate::session::Session;
use crate::units::{self, show_size};

#[derive(Debug, Subcommand)]
pub(crate) enum QuotaCommand {
    /// List the quotas
    List,
    /// Show what each user holds, in the cluster or on the node where it holds the most
    Usage,
    /// Limit how fast a user may work, or how much it may hold
    Set {
        #[command(flatten)]
        owner: Owner,
        #[command(flatten)]
        limits: Flags<true>,
    },
    /// Remove all limits of a user, or those that are named
    Delete {
        #[command(flatten)]
        owner: Owner,
        #[command(flatten)]
        limits: Flags<false>,
    },
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub(crate) struct Owner {
    /// The user whose quota this is
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// The quota of each user who has none
    #[arg(long)]
    default: bool,
}

/// One flag for each [`QuotaKind`]. Holds those that were given, with their values if `SETS`.
#[derive(Debug)]
pub(crate) struct Flags<const SETS: bool>(Vec<(QuotaKind, Option<u64>)>);

impl<const SETS: bool> Args for Flags<SETS> {
    fn augment_args(command: Command) -> Command {
        let flags = QuotaKind::ALL.map(QuotaKind::key).map(|key| {
            let flag = Arg::new(key.name).long(key.flag).help(key.help).group("limit");
            if SETS {
                let value_name = if key.unit == Unit::Count { "N" } else { "SIZE" };
                flag.action(ArgAction::Set).value_name(value_name).value_parser(move |text: &str| parse(key.unit, text))
            } else {
                flag.action(ArgAction::SetTrue)
            }
        });
        command.group(ArgGroup::new("limit").required(SETS).multiple(true)).args(flags)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<const SETS: bool> FromArgMatches for Flags<SETS> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let given = QuotaKind::ALL.into_iter().filter_map(|kind| {
            if SETS {
                matches.get_one::<u64>(kind.name()).map(|limit| (kind, Some(*limit)))
            } else {
                matches.get_flag(kind.name()).then_some((kind, None))
            }
        });
        Ok(Flags(given.collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

fn parse(unit: Unit, text: &str) -> Result<u64, String> {
    let limit = match unit {
        Unit::BytesPerSecond => units::size(text.trim_end_matches("/s"))?,
        Unit::Bytes => units::size(text)?,
        Unit::Count => text.parse().map_err(|_| "expected a whole number".to_owned())?,
    };
    if limit == 0 { Err("expected at least 1; `quota delete` removes a limit".into()) } else { Ok(limit) }
}

type Limits = BTreeMap<QuotaKind, u64>;

impl QuotaCommand {
    pub(crate) fn run(&self, session: &Session) -> Result<(), Failure> {
        let mut cluster = Cluster::connect(&session.config)?;
        let (owner, mut changes) = match self {
            QuotaCommand::List => return list(&mut cluster, session),
            QuotaCommand::Usage => return usage::show(&mut cluster, session),
            QuotaCommand::Set { owner, limits } => (owner, limits.0.clone()),
            QuotaCommand::Delete { owner, limits } => (owner, limits.0.clone()),
        };
        let user = owner.user.as_deref().map(bare_name);
        if changes.is_empty() {
            // Name only the limits that exist. A cluster at a lower feature level would reject some of the others.
            let existing = cluster.retry(load)?.remove(&user.map(str::to_owned)).unwrap_or_default();
            changes = existing.into_keys().map(|kind| (kind, None)).collect();
        }
        let operation = |&(kind, rate): &(QuotaKind, Option<u64>)| {
            OpData::default()
                .with_key(text(kind.name()))
                .with_value(rate.unwrap_or(0) as f64)
                .with_remove(rate.is_none())
        };
        let entry = EntryData::default()
            .with_entity(vec![EntityData::default().with_entity_type(text("user")).with_entity_name(user.map(text))])
            .with_ops(changes.iter().map(operation).collect());
        let request = AlterClientQuotasRequest::default().with_entries(vec![entry]);
        cluster.retry(|cluster| {
            let response = cluster.call(To::Any, &request)?;
            response.entries.iter().try_for_each(|it| check(it.error_code, it.error_message.as_deref()))
        })?;
        let (mut fields, mut shown) = (json!({ "user": user }), Vec::new());
        for (kind, rate) in changes {
            fields[kind.name()] = rate.into();
            shown.push(
                rate.map_or_else(|| format!("no {}", kind.name()), |it| format!("{}={}", kind.name(), show(kind, it))),
            );
        }
        if shown.is_empty() {
            shown.push("no limits".into());
        }
        let owner = user.map_or_else(|| "the default quota".into(), |user| format!("`{user}`"));
        Ok(session.output.done(fields, &format!("{owner} has {}", shown.join(", ")))?)
    }
}

fn show(kind: QuotaKind, value: u64) -> String {
    match kind.key().unit {
        Unit::BytesPerSecond => format!("{}/s", show_size(value)),
        Unit::Bytes => show_size(value),
        Unit::Count => value.to_string(),
    }
}

/// Returns the quotas by user. The default one has no name.
#[expect(clippy::cast_sign_loss, reason = "a limit is positive")]
fn load(cluster: &mut Cluster) -> Result<BTreeMap<Option<String>, Limits>, KafkaError> {
    let response = cluster.call(To::Any, &DescribeClientQuotasRequest::default())?;
    check(response.error_code, response.error_message.as_deref())?;
    let quotas = response.entries.iter().flatten().map(|entry| {
        let user = entry.entity.first().and_then(|entity| entity.entity_name.as_deref()).map(str::to_owned);
        let rates = entry.values.iter().filter_map(|it| Some((QuotaKind::from_name(&it.key)?, it.value as u64)));
        (user, rates.collect())
    });
    Ok(quotas.collect())
}

fn list(cluster: &mut Cluster, session: &Session) -> Result<(), Failure> {
    let quotas = cluster.retry(load)?;
    if session.output.is_json() {
        let rows = quotas.iter().map(|(user, rates)| {
            let mut row = json!({ "user": user });
            QuotaKind::ALL.iter().for_each(|kind| row[kind.name()] = rates.get(kind).copied().into());
            row
        });
        return Ok(session.output.json(&rows.collect::<Value>())?);
    }
    if quotas.is_empty() {
        session.output.note("no quotas yet; `quota set` sets one");
        return Ok(());
    }
    let mut table = Table::new(&["USER", "QUOTA", ">LIMIT"]);
    for (user, limits) in quotas {
        let user = user.unwrap_or_else(|| "(default)".into());
        for (kind, limit) in limits {
            table.row(&[user.clone(), kind.key().flag.to_owned(), show(kind, limit)]);
        }
    }
    Ok(table.print(&session.output)?)
}
