//! `walrus-cli quota`. The doc comments on the clap types are the `--help` text.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::num::NonZeroU64;

use clap::{Arg, ArgAction, ArgGroup, ArgMatches, Args, Command, FromArgMatches, Subcommand};
use kafka_protocol::messages::alter_client_quotas_request::{EntityData, EntryData, OpData};
use kafka_protocol::messages::{AlterClientQuotasRequest, DescribeClientQuotasRequest};
use serde_json::{Value, json};
use walrus_common::collections::CollectOrdered;
use walrus_security::quota::{Entity, QuotaKind, Unit};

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
    /// Remove all limits of a user, client id or address, or those that are named
    Delete {
        #[command(flatten)]
        owner: Owner,
        #[command(flatten)]
        limits: Flags<false>,
    },
}

#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub(crate) struct Owner {
    /// The user whose quota this is
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// The quota of each user who has none
    #[arg(long, conflicts_with = "user")]
    default: bool,
    /// The Kafka client id whose quota this is, alone or with a user
    #[arg(long, value_name = "ID")]
    client_id: Option<String>,
    /// The quota of each client id that has none, alone or with a user
    #[arg(long, conflicts_with = "client_id")]
    default_client_id: bool,
    /// The address whose connection rate this is
    #[arg(long, value_name = "ADDRESS", conflicts_with_all = NAMES)]
    ip: Option<IpAddr>,
    /// The connection rate of each address that has none
    #[arg(long, conflicts_with = "ip", conflicts_with_all = NAMES)]
    default_ip: bool,
}

/// The arguments of [`Owner`] that do not go with an address.
const NAMES: [&str; 4] = ["user", "default", "client_id", "default_client_id"];

impl Owner {
    fn entity(&self) -> Entity {
        let address = self.ip.map(|address| address.to_string());
        let parts = [
            (Entity::USER, self.user.as_deref().map(bare_name), self.default),
            (Entity::CLIENT_ID, self.client_id.as_deref(), self.default_client_id),
            (Entity::IP, address.as_deref(), self.default_ip),
        ];
        let given = parts.into_iter().filter(|(_, name, is_default)| name.is_some() || *is_default);
        Entity::from_parts(given.map(|(entity_type, name, _)| (entity_type, name))).expect("clap has checked the flags")
    }
}

/// Returns an object with the types of the entity, and a field for each. The name of a default is null.
fn entity_json(entity: &Entity) -> Value {
    let parts = entity.parts();
    let types: Vec<_> = parts.iter().map(|(entity_type, _)| *entity_type).collect();
    let mut fields = json!({ "entity": types });
    for (entity_type, name) in parts {
        fields[entity_type.replace('-', "_")] = name.into();
    }
    fields
}

fn limit_json(kind: QuotaKind, limit: Option<u64>) -> Value {
    let unit = kind.key().unit;
    if unit.has_fractions() { limit.map(|limit| unit.encode(limit)).into() } else { limit.into() }
}

/// One flag for each [`QuotaKind`]. Holds those that were given, with their values if `SETS`.
#[derive(Debug)]
pub(crate) struct Flags<const SETS: bool>(Vec<(QuotaKind, Option<u64>)>);

impl<const SETS: bool> Args for Flags<SETS> {
    fn augment_args(command: Command) -> Command {
        let flags = QuotaKind::ALL.map(QuotaKind::key).map(|key| {
            let flag = Arg::new(key.name).long(key.flag).help(key.help).group("limit");
            if SETS {
                let value_name = if matches!(key.unit, Unit::Bytes | Unit::BytesPerSecond) { "SIZE" } else { "N" };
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
        Unit::Percent | Unit::PerSecond => {
            let suffix = if unit == Unit::Percent { "%" } else { "/s" };
            let value = text.trim_end_matches(suffix).parse().unwrap_or(f64::NAN);
            unit.decode(value).map(NonZeroU64::get).map_err(|expected| format!("expected {expected}"))?
        }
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

        let entity = owner.entity();
        if changes.is_empty() {
            // Name only the limits that exist, because not every kind is valid for every entity.
            let existing = cluster.retry(load)?.remove(&entity).unwrap_or_default();
            changes = existing.into_keys().map(|kind| (kind, None)).collect();
        }

        let operation = |&(kind, rate): &(QuotaKind, Option<u64>)| {
            OpData::default()
                .with_key(text(kind.name()))
                .with_value(kind.key().unit.encode(rate.unwrap_or(0)))
                .with_remove(rate.is_none())
        };
        let parts = entity.parts().into_iter().map(|(entity_type, name)| {
            EntityData::default().with_entity_type(text(entity_type)).with_entity_name(name.map(text))
        });
        let entry = EntryData::default().with_entity(parts.collect()).with_ops(changes.iter().map(operation).collect());
        let request = AlterClientQuotasRequest::default().with_entries(vec![entry]);
        cluster.retry(|cluster| {
            let response = cluster.call(To::Any, &request)?;
            response.entries.iter().try_for_each(|it| check(it.error_code, it.error_message.as_deref()))
        })?;

        let mut fields = entity_json(&entity);
        let mut shown = Vec::new();
        for (kind, rate) in changes {
            fields[kind.name()] = limit_json(kind, rate);
            shown.push(
                rate.map_or_else(|| format!("no {}", kind.name()), |it| format!("{}={}", kind.name(), show(kind, it))),
            );
        }
        if shown.is_empty() {
            shown.push("no limits".into());
        }
        Ok(session.output.done(fields, &format!("{entity} has {}", shown.join(", ")))?)
    }
}

fn show(kind: QuotaKind, value: u64) -> String {
    match kind.key().unit {
        Unit::BytesPerSecond => format!("{}/s", show_size(value)),
        Unit::Bytes => show_size(value),
        Unit::Count => value.to_string(),
        Unit::Percent => format!("{}%", Unit::Percent.encode(value)),
        Unit::PerSecond => format!("{}/s", Unit::PerSecond.encode(value)),
    }
}

fn load(cluster: &mut Cluster) -> Result<BTreeMap<Entity, Limits>, KafkaError> {
    let response = cluster.call(To::Any, &DescribeClientQuotasRequest::default())?;
    check(response.error_code, response.error_message.as_deref())?;
    let quotas = response.entries.iter().flatten().filter_map(|entry| {
        let parts = entry.entity.iter().map(|part| (&*part.entity_type, part.entity_name.as_deref()));
        let rates = entry.values.iter().filter_map(|it| {
            let kind = QuotaKind::from_name(&it.key)?;
            Some((kind, kind.key().unit.decode(it.value).ok()?.get()))
        });
        Some((Entity::from_parts(parts)?, rates.collect_ordered()))
    });
    Ok(quotas.collect_ordered())
}

fn list(cluster: &mut Cluster, session: &Session) -> Result<(), Failure> {
    let quotas = cluster.retry(load)?;
    if session.output.is_json() {
        let rows = quotas.iter().map(|(entity, rates)| {
            let mut row = entity_json(entity);
            QuotaKind::ALL.iter().for_each(|kind| row[kind.name()] = limit_json(*kind, rates.get(kind).copied()));
            row
        });
        return Ok(session.output.json(&rows.collect::<Value>())?);
    }
    if quotas.is_empty() {
        session.output.note("no quotas yet; in secure mode, `quota set` sets one");
        return Ok(());
    }
    let mut table = Table::new(&["FOR", "QUOTA", ">LIMIT"]);
    for (entity, limits) in quotas {
        for (kind, limit) in limits {
            table.row(&[entity.to_string(), kind.key().flag.to_owned(), show(kind, limit)]);
        }
    }
    Ok(table.print(&session.output)?)
}
