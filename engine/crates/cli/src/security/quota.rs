//! `walrus-cli quota`. The doc comments on the clap types are the `--help` text.

use std::collections::BTreeMap;

use clap::{ArgGroup, Subcommand};
use kafka_protocol::messages::alter_client_quotas_request::{EntityData, EntryData, OpData};
use kafka_protocol::messages::{AlterClientQuotasRequest, DescribeClientQuotasRequest};
use serde_json::{Value, json};
use walrus_security::quota::QuotaKind;

use super::bare_name;
use crate::failure::Failure;
use crate::kafka::{Cluster, KafkaError, To, check, text};
use crate::output::table::{Table, or_dash};
use crate::session::Session;
use crate::units::{self, show_size};

#[derive(Debug, Subcommand)]
pub(crate) enum QuotaCommand {
    /// List the quotas
    List,
    /// Limit the bytes per second that a user may send to or receive from each node
    #[command(group = ArgGroup::new("rate").required(true).multiple(true))]
    Set {
        #[command(flatten)]
        owner: Owner,
        /// Bytes per second for producing, such as 10MiB
        #[arg(long, value_name = "SIZE", value_parser = rate, group = "rate")]
        produce: Option<u64>,
        /// Bytes per second for consuming
        #[arg(long, value_name = "SIZE", value_parser = rate, group = "rate")]
        consume: Option<u64>,
    },
    /// Remove both limits of a user, or one of them
    Delete {
        #[command(flatten)]
        owner: Owner,
        /// Remove the limit for producing
        #[arg(long)]
        produce: bool,
        /// Remove the limit for consuming
        #[arg(long)]
        consume: bool,
    },
}

#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
pub(crate) struct Owner {
    /// The user whose quota this is
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// The quota of each user who has none
    #[arg(long)]
    default: bool,
}

fn rate(text: &str) -> Result<u64, String> {
    match units::size(text.trim_end_matches("/s"))? {
        0 => Err("expected at least one byte per second; `quota delete` removes a limit".into()),
        bytes => Ok(bytes),
    }
}

/// Bytes per second by kind.
type Rates = BTreeMap<QuotaKind, u64>;

impl QuotaCommand {
    pub(crate) fn run(&self, session: &Session) -> Result<(), Failure> {
        let mut cluster = Cluster::connect(&session.config)?;
        let (owner, changes): (_, Vec<_>) = match self {
            QuotaCommand::List => return list(&mut cluster, session),
            QuotaCommand::Set { owner, produce, consume } => {
                let rates = [(QuotaKind::Produce, *produce), (QuotaKind::Consume, *consume)];
                (owner, rates.into_iter().filter(|(_, rate)| rate.is_some()).collect())
            }
            QuotaCommand::Delete { owner, produce, consume } => {
                let kinds = [(QuotaKind::Produce, *produce || !consume), (QuotaKind::Consume, *consume || !produce)];
                (owner, kinds.into_iter().filter_map(|(kind, is_chosen)| is_chosen.then_some((kind, None))).collect())
            }
        };
        let user = owner.user.as_deref().map(bare_name);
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
            shown
                .push(rate.map_or_else(|| format!("no {}", kind.name()), |it| format!("{}={}", kind.name(), show(it))));
        }
        let owner = user.map_or_else(|| "the default quota".into(), |user| format!("`{user}`"));
        Ok(session.output.done(fields, &format!("{owner} has {}", shown.join(", ")))?)
    }
}

fn show(rate: u64) -> String {
    format!("{}/s", show_size(rate))
}

/// Returns the quotas by user. The default one has no name.
#[expect(clippy::cast_sign_loss, reason = "a rate is positive")]
fn load(cluster: &mut Cluster) -> Result<BTreeMap<Option<String>, Rates>, KafkaError> {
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
        session.output.note("no quotas yet; in secure mode, `quota set` sets one");
        return Ok(());
    }
    let mut table = Table::new(&["USER", ">PRODUCE", ">CONSUME"]);
    for (user, rates) in quotas {
        let cell = |kind| or_dash(rates.get(&kind).copied().map(show));
        table.row(&[user.unwrap_or_else(|| "(default)".into()), cell(QuotaKind::Produce), cell(QuotaKind::Consume)]);
    }
    Ok(table.print(&session.output)?)
}
